//! The span of a locked call: its fields, and the time that it covers.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::poll::poll_once;
use tokio::time::Instant;
use tracing::span::Id;
use tracing::{Instrument as _, Level, Subscriber, field};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{Layer, registry};

use super::work;

/// The span includes the wait and records its duration, so that the trace has no gap.
#[tokio::test(start_paused = true)]
async fn span_includes_the_time_spent_waiting_for_the_lock() {
    #[redis_lock(key = "order:<id>", ttl = "10s", wait = "5s", manager = locks)]
    async fn waits(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let held = hold(locks.lock("order:7", Duration::from_mins(1))).await;
    let release = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        held.release().await;
    };
    tokio::join!(release, async { waits(&locks, 7).await.unwrap() });

    let granted = |event: &tests::events::Event| {
        event.message == "lock acquired" && event.field("function").ends_with("waits")
    };
    assert_eq!(
        events
            .wait_for(granted)
            .await
            .span()
            .expect("the event should be inside a span")
            .name,
        "redis_lock"
    );
    let span = events.spans().remove(0);
    assert_eq!(span.fields["outcome"], "granted");
    assert!(
        (2_000..2_010).contains(&span.fields["wait_ms"].parse::<u64>().unwrap()),
        "{span:?}"
    );

    // A call that never acquires the lock also has a span.
    let _held = hold(locks.lock("order:8", Duration::from_mins(1))).await;
    assert!(waits(&locks, 8).await.unwrap_err().is_busy());
    let timeout_after = Duration::from_secs(1);
    assert!(
        tokio::time::timeout(timeout_after, waits(&locks, 8))
            .await
            .is_err()
    );
    let spans = events.for_key("order:8").spans();
    let waits: Vec<_> = spans
        .iter()
        .map(|span| (&*span.fields["outcome"], &*span.fields["wait_ms"]))
        .collect();
    assert_eq!(waits, [("busy", "5000"), ("cancelled", "1000")]);
    assert!(events.spans().iter().all(|span| span.closed));
}

/// A waiter normally keeps its token in a hand-off, but gets a new token if the previous holder's
/// release future is dropped while the release is in flight. In both cases, the span must show the
/// token that the waiter ends up with.
#[tokio::test]
async fn span_records_the_token_stored_in_redis() {
    #[redis_lock(key = "order:<id>", ttl = "10s", wait = "60s", manager = locks, lease = lock)]
    async fn waits(locks: &LockManager, id: u64) -> Result<String, LockError> {
        Ok(lock.token().to_owned())
    }
    let server = tests::server::RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for is_dropped in [false, true] {
        let (events, _installed) = Recorder::install();
        let held = hold(locks.lock("order:7", Duration::from_mins(1))).await;
        let mut call = pin!(waits(&locks, 7));
        assert!(poll_once(call.as_mut()).is_pending());
        let waited_with = events.spans().remove(0).fields["token"].clone();
        if is_dropped {
            assert!(poll_once(pin!(held.release())).is_pending());
        } else {
            held.release().await;
        }
        let token = call.await.unwrap();
        assert_eq!(token != waited_with, is_dropped);
        assert_eq!(events.spans()[0].fields["token"], token);
    }
}

/// A key can contain personal data, which must not reach every log line of the body.
#[tokio::test(start_paused = true)]
async fn span_describes_the_lock_and_contains_no_event_of_the_body() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    work(&locks, 7, 2).await.unwrap();

    let span = events.spans().remove(0);
    assert_eq!((&*span.name, span.level), ("redis_lock", Level::INFO));
    assert_eq!(span.fields["key"], "lock:order:7");
    assert_eq!(span.fields["template"], "order:<id>");
    assert_eq!(span.fields["function"], "integration::reporting::work");
    assert!(span.fields["token"].ends_with(":trace-9"));
    assert!(span.closed);
    for message in ["in the body", "lock released"] {
        let event = events.wait_for(|event| event.message == message).await;
        assert!(event.span().is_none(), "{event:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn body_records_a_field_on_the_span_of_its_caller() {
    #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
    async fn handler(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tracing::Span::current().record("user_id", id);
        tokio::time::sleep(Duration::from_secs(11)).await;
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let span = tracing::info_span!("request", user_id = field::Empty);
    handler(&locks, 7).instrument(span).await.unwrap();
    let fields = events.spans().remove(0).fields;
    assert_eq!(fields.get("user_id").map(String::as_str), Some("7"));
    let overrun = events.wait_for(|event| event.level == Level::WARN).await;
    assert_eq!(overrun.field("key"), "lock:order:7");
    assert_ne!(overrun.field("token"), "");
}

/// Records when a span was last exited, which is its end for `tracing-opentelemetry`.
#[derive(Clone, Default)]
struct LastExit(Arc<Mutex<Option<Instant>>>);

impl<S: Subscriber> Layer<S> for LastExit {
    fn on_exit(&self, _: &Id, _: Context<'_, S>) {
        *self.0.lock().unwrap() = Some(Instant::now());
    }
}

#[tokio::test(start_paused = true)]
async fn span_is_last_exited_when_the_body_ends() {
    const BODY: Duration = Duration::from_secs(2);
    tests::events::enable_callsites();
    let exit = LastExit::default();
    let _installed = tracing::subscriber::set_default(registry().with(exit.clone()));
    let locks = LockManager::in_memory();
    for (key, limit) in [("returns", 2 * BODY), ("dropped", BODY / 2)] {
        let began = Instant::now();
        let lock = locks.lock(key, 10 * BODY);
        let call = lock.run_with_lease(async |_| tokio::time::sleep(BODY).await);
        tokio::time::timeout(limit, call).await.ok();
        assert_eq!(*exit.0.lock().unwrap(), Some(began + BODY.min(limit)));
    }
}
