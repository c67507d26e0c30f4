//! Records `tracing` events and spans.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::Location;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, set_default, set_global_default};
use tracing::{Dispatch, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Scope};

use crate::feed::Feed;
use crate::{PATIENCE, lock, process};

/// The fields of an event or a span, as text.
pub type Fields = BTreeMap<String, String>;

/// One event.
#[derive(Clone, Debug)]
pub struct Event {
    /// When the event was emitted.
    pub at: Instant,
    /// The verbosity level.
    pub level: Level,
    /// The target, which defaults to the module path.
    pub target: String,
    /// The message, or an empty string.
    pub message: String,
    /// All fields except the message.
    pub fields: Fields,
    /// The enclosing spans, innermost last, with their fields at the time of the event.
    pub spans: Vec<Span>,
    /// The name of the thread that emitted the event.
    pub thread: String,
}

/// One span.
#[derive(Clone, Debug)]
pub struct Span {
    /// The name of the span.
    pub name: String,
    /// The verbosity level.
    pub level: Level,
    /// The target, which defaults to the module path.
    pub target: String,
    /// The fields, including those recorded after the span was created.
    pub fields: Fields,
    /// The number of times that the span was entered.
    pub entered: usize,
    /// Whether the span has been closed.
    pub closed: bool,
}

impl Event {
    /// Returns a field, or an empty string.
    #[must_use]
    pub fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or_default(String::as_str)
    }

    /// Returns the keys in the field `keys`, or else the field `key`. No key may need escaping.
    #[must_use]
    pub fn keys(&self) -> Vec<&str> {
        match self.fields.get("keys") {
            Some(list) => list.split('"').skip(1).step_by(2).collect(),
            None => vec![self.field("key")],
        }
    }

    /// Returns how long the message says that a key stays blocked, rounded to whole seconds.
    ///
    /// # Panics
    ///
    /// If the message gives no number of milliseconds.
    #[must_use]
    pub fn blocked_for(&self) -> Option<Duration> {
        let (_, rest) = self.message.split_once("stays blocked for ")?;
        let millis: u64 = rest.split(" ms").next()?.parse().expect("a number");
        Some(Duration::from_secs((millis + 500) / 1000))
    }

    /// Returns the innermost enclosing span.
    #[must_use]
    pub fn span(&self) -> Option<&Span> {
        self.spans.last()
    }

    // Returns whether the event or an enclosing span has this key.
    fn concerns_key(&self, key: &str) -> bool {
        std::iter::once(&self.fields)
            .chain(self.spans.iter().map(|span| &span.fields))
            .any(|f| has_key(f, key))
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.level, self.target, self.message)?;
        for (name, value) in &self.fields {
            write!(f, " {name}={value}")?;
        }
        for span in self.spans.iter().rev() {
            write!(f, " in {}{:?}", span.name, span.fields)?;
        }
        Ok(())
    }
}

fn has_key(fields: &Fields, key: &str) -> bool {
    fields.get("key").is_some_and(|value| {
        value
            .strip_suffix(key)
            .is_some_and(|prefix| prefix.is_empty() || prefix.ends_with(':'))
    })
}

/// Collects events and spans.
#[derive(Clone)]
pub struct Recorder {
    captured: Arc<Captured>,
    key: Option<String>,
}

#[derive(Default)]
struct Captured {
    events: Feed<Event>,
    spans: Mutex<Vec<Span>>,
}

/// Keeps every `tracing` callsite in this process enabled, whichever subscribers are installed.
///
/// `tracing` caches each callsite's interest. If a thread without a recorder first reaches a
/// callsite just as another thread installs a recorder, the callsite is cached as disabled and is
/// never checked again. A permanent subscriber prevents that race.
pub fn enable_callsites() {
    AWAKE.get_or_init(|| Some(Dispatch::new(tracing_subscriber::registry())));
}

/// Makes [`enable_callsites`] do nothing, so that a benchmark runs with `tracing` disabled.
///
/// `enable_callsites` registers a subscriber, which would slow down the measured lock calls.
///
/// # Panics
///
/// If [`enable_callsites`] has already been called.
pub fn disable_callsites() {
    assert!(
        AWAKE.get_or_init(|| None).is_none(),
        "enable_callsites() has already been called"
    );
}

static AWAKE: OnceLock<Option<Dispatch>> = OnceLock::new();

/// Returns the process-wide recorder, which also captures events from background threads.
///
/// The test must be the only one in its process (see
/// [`ran_in_separate_process`](crate::process::ran_in_separate_process)), or it would capture the
/// events of other tests. On a thread with an [installed](Recorder::install) recorder, only the
/// installed recorder receives events.
///
/// # Panics
///
/// If the test is not alone in its process, or if it has already set a global subscriber.
#[must_use]
pub fn global() -> Recorder {
    static GLOBAL: OnceLock<Recorder> = OnceLock::new();
    assert!(
        process::is_alone(),
        "a test that uses events::global() must begin with process::ran_in_separate_process()"
    );
    enable_callsites();
    GLOBAL
        .get_or_init(|| {
            let recorder = Recorder::new();
            set_global_default(recorder.subscriber())
                .expect("a test that uses events::global() must not set another global subscriber");
            recorder
        })
        .clone()
}

impl Recorder {
    fn new() -> Self {
        Self {
            captured: Arc::default(),
            key: None,
        }
    }

    /// Installs a recorder for the current thread until the guard is dropped.
    ///
    /// This captures everything in a `#[tokio::test]` with a current-thread runtime. For several
    /// threads, use [`global`].
    #[must_use]
    pub fn install() -> (Self, DefaultGuard) {
        enable_callsites();
        let recorder = Self::new();
        let guard = set_default(recorder.subscriber());
        (recorder, guard)
    }

    /// Like [`install`](Self::install), with a filter such as `info,lock_runtime=warn`.
    ///
    /// # Panics
    ///
    /// If the filter is invalid.
    #[must_use]
    pub fn install_with_filter(filter: &str) -> (Self, DefaultGuard) {
        enable_callsites();
        let recorder = Self::new();
        let filter: Targets = filter.parse().expect("the filter is valid");
        let guard = set_default(recorder.subscriber().with(filter));
        (recorder, guard)
    }

    /// Returns a recorder and its dispatcher, for use with `tracing::instrument::WithSubscriber`.
    #[must_use]
    pub fn detached() -> (Self, Dispatch) {
        enable_callsites();
        let recorder = Self::new();
        let dispatch = Dispatch::new(recorder.subscriber());
        (recorder, dispatch)
    }

    fn subscriber(&self) -> impl Subscriber + Send + Sync + use<> {
        tracing_subscriber::registry().with(Capture(Arc::clone(&self.captured)))
    }

    /// Returns a view of this recorder that shows only the events and spans for one key.
    ///
    /// An event matches if its `key` field, or that of an enclosing span, equals `key` or ends with
    /// `:` and `key`. The key prefix can therefore be omitted.
    #[must_use]
    pub fn for_key(&self, key: &str) -> Self {
        Self {
            captured: Arc::clone(&self.captured),
            key: Some(key.into()),
        }
    }

    /// Returns the events recorded so far.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        let mut events = self.captured.events.list();
        events.retain(|event| self.shows(event));
        events
    }

    /// Returns the open and closed spans recorded so far, in order of creation.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let mut spans = lock(&self.captured.spans).clone();
        spans.retain(|span| {
            self.key
                .as_ref()
                .is_none_or(|key| has_key(&span.fields, key))
        });
        spans
    }

    /// Waits for the first past or future event that matches `wanted`.
    ///
    /// # Panics
    ///
    /// If no event matches within [`PATIENCE`]. The message lists the recorded events.
    #[track_caller]
    pub fn wait_for(&self, wanted: impl Fn(&Event) -> bool) -> impl Future<Output = Event> {
        self.wait_for_within(PATIENCE, wanted)
    }

    /// Like [`wait_for`](Self::wait_for), with a custom timeout.
    ///
    /// # Panics
    ///
    /// Same as [`wait_for`](Self::wait_for).
    #[track_caller]
    pub fn wait_for_within(
        &self,
        within: Duration,
        wanted: impl Fn(&Event) -> bool,
    ) -> impl Future<Output = Event> {
        let caller = Location::caller();
        async move {
            let found = self
                .captured
                .events
                .find(within, |event| self.shows(event) && wanted(event))
                .await;
            found.unwrap_or_else(|| {
                let events: Vec<String> = self.events().iter().map(ToString::to_string).collect();
                panic!("{caller}: no matching event within {within:?}; recorded: {events:#?}")
            })
        }
    }

    fn shows(&self, event: &Event) -> bool {
        self.key.as_ref().is_none_or(|key| event.concerns_key(key))
    }
}

struct Capture(Arc<Captured>);

// The position of a span in `Captured::spans`.
struct Index(usize);

impl<S> Layer<S> for Capture
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let (name, level, target) = name_level_target(attributes.metadata());
        let mut fields = Fields::new();
        attributes.record(&mut FieldVisitor(&mut fields));
        let mut spans = lock(&self.0.spans);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(Index(spans.len()));
            spans.push(Span {
                name,
                level,
                target,
                fields,
                entered: 0,
                closed: false,
            });
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.change(id, &context, |span| {
            values.record(&mut FieldVisitor(&mut span.fields));
        });
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        self.change(id, &context, |span| span.entered += 1);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.change(&id, &context, |span| span.closed = true);
    }

    fn on_event(&self, event: &tracing::Event<'_>, context: Context<'_, S>) {
        let (_, level, target) = name_level_target(event.metadata());
        let mut fields = Fields::new();
        event.record(&mut FieldVisitor(&mut fields));
        let message = fields.remove("message").unwrap_or_default();
        let spans = {
            let all = lock(&self.0.spans);
            let scope = context
                .event_scope(event)
                .into_iter()
                .flat_map(Scope::from_root);
            scope
                .filter_map(|span| {
                    span.extensions()
                        .get::<Index>()
                        .map(|index| all[index.0].clone())
                })
                .collect()
        };
        let thread = thread::current().name().unwrap_or_default().to_owned();
        self.0.events.push(Event {
            at: Instant::now(),
            level,
            target,
            message,
            fields,
            spans,
            thread,
        });
    }
}

impl Capture {
    fn change<S>(&self, id: &Id, context: &Context<'_, S>, change: impl FnOnce(&mut Span))
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let index = context
            .span(id)
            .and_then(|span| span.extensions().get::<Index>().map(|index| index.0));
        if let Some(index) = index {
            change(&mut lock(&self.0.spans)[index]);
        }
    }
}

fn name_level_target(metadata: &Metadata<'_>) -> (String, Level, String) {
    (
        metadata.name().into(),
        *metadata.level(),
        metadata.target().into(),
    )
}

struct FieldVisitor<'a>(&'a mut Fields);

impl Visit for FieldVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name().into(), format!("{value:?}"));
    }
}
