//! The span of a locked call: its fields, and the time that it covers.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::events::Recorder;
use tests::managers::patient;
use tests::poll::poll_once;
use tracing::{Instrument as _, Level, field};

use super::work;

/// The span includes the wait and records its duration, so that the trace has no gap.
#[tokio::test(start_paused = true)]
async fn span_includes_the_time_spent_waiting_for_the_lock() {
    #[redis_lock(key = "order:<id>", ttl = "10s", wait = "5s", manager = locks)]
    async fn waits(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tracing::info!("in the body");
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let held = locks
        .lock("order:7", Duration::from_mins(1))
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
    let span = events
        .wait_for(|event| event.message == "in the body")
        .await
        .spans
        .remove(0);
    assert_eq!(span.fields["outcome"], "granted");
    assert!(
        (2_000..2_010).contains(&span.fields["wait_ms"].parse::<u64>().unwrap()),
        "{span:?}"
    );

    // A call that never acquires the lock also has a span.
    let _held = locks
        .lock("order:8", Duration::from_mins(1))
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
        tracing::info!("in the body");
        Ok(lock.token().to_owned())
    }
    let server = tests::server::RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for is_dropped in [false, true] {
        let (events, _installed) = Recorder::install();
        let held = locks
            .lock("order:7", Duration::from_mins(1))
            .acquire(OnDrop::Release)
            .await
            .unwrap();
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
        let inside = events
            .wait_for(|event| event.message == "in the body")
            .await;
        assert_eq!(
            inside
                .span()
                .expect("the event should be inside a span")
                .fields["token"],
            token
        );
    }
}

#[tokio::test(start_paused = true)]
async fn span_covers_the_body_but_not_the_release_event() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    work(&locks, 7, 2).await.unwrap();

    let inside = events
        .wait_for(|event| event.message == "in the body")
        .await;
    let span = inside.span().expect("the body is in a span");
    assert_eq!((&*span.name, span.level), ("redis_lock", Level::INFO));
    assert_eq!(span.fields["key"], "lock:order:7");
    assert_eq!(span.fields["template"], "order:<id>");
    assert_eq!(span.fields["function"], "integration::reporting::work");
    assert!(span.fields["token"].ends_with(":trace-9"));
    assert!(events.spans().iter().all(|span| span.closed));
    let outside = events
        .wait_for(|event| event.message == "lock released")
        .await;
    assert!(outside.span().is_none());
}

/// Without the lock's span, the current span of a handler is that of its middleware.
#[tokio::test(start_paused = true)]
async fn filter_lets_a_locked_handler_record_a_field_on_the_span_of_its_middleware() {
    #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
    async fn handler(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tracing::Span::current().record("order", id);
        tokio::time::sleep(Duration::from_secs(11)).await;
        Ok(())
    }
    for (filter, recorded) in [("info", None), ("info,lock_runtime=warn", Some("7"))] {
        let (events, _installed) = Recorder::install_with_filter(filter);
        let locks = LockManager::in_memory();
        let span = tracing::info_span!("request", order = field::Empty);
        handler(&locks, 7).instrument(span).await.unwrap();
        let fields = events.spans().remove(0).fields;
        assert_eq!(fields.get("order").map(String::as_str), recorded);
        // The overrun is still logged.
        events.wait_for(|event| event.level == Level::WARN).await;
    }
}
