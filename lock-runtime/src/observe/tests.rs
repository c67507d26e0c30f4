//! A recorder of log events for unit tests.

use std::fmt;
use std::sync::{Mutex, Once};

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::util::mutex::lock;

static RECORDED: Mutex<Vec<Fields>> = Mutex::new(Vec::new());

/// The events of one lock, from any thread. Each test must use its own key.
pub(crate) struct EventLog {
    key: String,
}

impl EventLog {
    /// Starts recording. `key` includes the manager's prefix.
    pub(crate) fn start(key: &str) -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| {
            let subscriber = tracing_subscriber::registry().with(Recorder);
            tracing::subscriber::set_global_default(subscriber).unwrap();
        });
        Self { key: key.into() }
    }

    /// Returns the `outcome` field of each event so far.
    pub(crate) fn outcomes(&self) -> Vec<String> {
        lock(&RECORDED)
            .iter()
            .filter(|event| event.key == self.key)
            .map(|event| event.outcome.clone())
            .collect()
    }
}

struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        lock(&RECORDED).push(fields);
    }
}

#[derive(Default)]
struct Fields {
    key: String,
    outcome: String,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "key" => self.key = value.into(),
            "outcome" => self.outcome = value.into(),
            _ => {}
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}
