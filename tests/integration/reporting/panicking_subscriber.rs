//! A panic in a `tracing` subscriber or metrics recorder loses only the event or metric that was
//! being reported, and never affects a lock (guarantee 8).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tests::locks::hold;
use tests::poll::drop_after;
use tests::process::{is_alone, ran_in_separate_process};
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tracing::Subscriber;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

const TTL: Duration = Duration::from_secs(30);

/// A subscriber that panics on demand. For a lock with the key `boom:<place>`, it panics on the
/// event whose outcome is `<place>`, or in the span callback of that name.
struct Panicking;

#[derive(Default)]
struct Fields {
    outcome: String,
    place: Option<String>,
}

impl Fields {
    fn record(&mut self, field: &Field, value: String) {
        match field.name() {
            "key" => self.place = value.strip_prefix("lock:boom:").map(str::to_owned),
            "outcome" => self.outcome = value,
            _ => {}
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record(field, format!("{value:?}"));
    }
}

/// The name of the span callback in which the subscriber panics, such as `enter` or `close`.
struct Place(String);

fn panic_at<S>(place: &str, id: &Id, context: &Context<'_, S>)
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let span = context.span(id).expect("the span should be registered");
    let panics = span
        .extensions()
        .get::<Place>()
        .is_some_and(|of_span| of_span.0 == place);
    drop(span);
    assert!(!panics, "the subscriber panics at {place}");
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Panicking {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let panics = fields.place.is_some_and(|place| place == fields.outcome);
        assert!(!panics, "the subscriber panics at {}", fields.outcome);
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        if let (Some(place), Some(span)) = (fields.place, context.span(id)) {
            span.extensions_mut().insert(Place(place));
        }
        panic_at("new_span", id, &context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        panic_at("enter", id, &context);
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        panic_at("exit", id, &context);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        panic_at("close", &id, &context);
    }
}

/// As a metrics recorder, `Panicking` panics when a counter is registered for a key template
/// that starts with `counted:`.
impl Recorder for Panicking {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let panics = key
            .labels()
            .any(|label| label.key() == "template" && label.value().starts_with("counted:"));
        assert!(!panics, "the recorder panics");
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Installs the subscriber and the recorder globally, because the library's background thread
/// also emits events and metrics. Each test in this module therefore runs in a separate
/// process.
fn install() {
    static INSTALLED: OnceLock<()> = OnceLock::new();
    INSTALLED.get_or_init(|| {
        assert!(
            is_alone(),
            "the test must start with ran_in_separate_process()"
        );
        // On a busy machine, a backtrace can block the renewal thread for longer than a lease.
        std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
        tests::events::enable_callsites();
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Panicking))
            .expect("a global subscriber is already set");
        metrics::set_global_recorder(Panicking).expect("a global recorder is already set");
    });
}

async fn connect(proxy: &Proxy) -> LockManager {
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(PATIENCE / 2);
    builder.connect(&proxy.url()).await.unwrap()
}

async fn setup() -> (RedisServer, Proxy, [LockManager; 2]) {
    install();
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let redis = connect(&proxy).await;
    (server, proxy, [redis, LockManager::in_memory()])
}

macro_rules! call {
    ($name:ident, $template:literal, $($option:tt)*) => {
        #[redis_lock(key = $template, ttl = "30s", manager = locks, $($option)*)]
        async fn $name(locks: &LockManager, place: &str) -> Result<u64, LockError> {
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
            Ok(42)
        }
    };
}

call!(awaited, "boom:<place>", release = wait);

call!(releases, "boom:<place>", on_cancel = release);

call!(unawaited, "boom:<place>", release = background);

call!(watched, "boom:<place>", on_lost = cancel);

call!(renewed, "boom:<place>", renew);

call!(counted, "counted:<place>", release = wait);

async fn assert_free(locks: &LockManager, key: &str) {
    let guard = locks
        .lock(lock_runtime::Key::verbatim(key), TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release)
        .await;
    assert_eq!(
        guard.unwrap().release().await,
        ReleaseOutcome::Released,
        "{key}"
    );
}

/// The caller receives the body's result, and the key is deleted.
#[tokio::test]
async fn call_returns_its_value_and_releases_the_lock_despite_subscriber_panics() {
    if ran_in_separate_process().await {
        return;
    }
    let (server, _proxy, managers) = setup().await;
    for locks in &managers {
        for place in ["granted", "released", "new_span", "enter", "exit", "close"] {
            assert_eq!(awaited(locks, place).await.unwrap(), 42, "{place}");
            assert_eq!(unawaited(locks, place).await.unwrap(), 42, "{place}");
            assert_eq!(watched(locks, place).await.unwrap(), 42, "{place}");
            assert_eq!(renewed(locks, place).await.unwrap(), 42, "{place}");
            assert_free(locks, &format!("boom:{place}")).await;
        }
        assert_eq!(
            counted(locks, "1").await.unwrap(),
            42,
            "with a panicking recorder"
        );
        assert_free(locks, "counted:1").await;
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
}

/// The body's panic propagates. A second panic in a span callback does not abort the process.
#[tokio::test]
async fn body_panic_propagates_even_if_the_subscriber_also_panics() {
    #[redis_lock(key = "boom:<place>", ttl = "30s", manager = locks)]
    async fn fails(locks: LockManager, place: &'static str) -> Result<u64, LockError> {
        tokio::task::yield_now().await;
        panic!("the body's own")
    }
    if ran_in_separate_process().await {
        return;
    }
    let (_server, _proxy, managers) = setup().await;
    for locks in managers {
        for place in ["enter", "exit", "close", "released"] {
            let panic = tokio::spawn(fails(locks.clone(), place))
                .await
                .unwrap_err()
                .into_panic();
            assert_eq!(
                panic.downcast_ref::<&str>(),
                Some(&"the body's own"),
                "{place}"
            );
            assert_free(&locks, &format!("boom:{place}")).await;
        }
    }
}

#[tokio::test]
async fn lock_errors_keep_their_kind_when_the_subscriber_panics() {
    if ran_in_separate_process().await {
        return;
    }
    let (server, proxy, [locks, memory]) = setup().await;
    let held = hold(memory.lock("boom:busy", TTL)).await;
    assert!(awaited(&memory, "busy").await.unwrap_err().is_busy());
    drop(held);
    server
        .set_px("lock:boom:busy", "another holder", 60_000)
        .await;
    assert!(awaited(&locks, "busy").await.unwrap_err().is_busy());
    proxy.next("SET", Fault::error("OOM no"));
    assert!(
        awaited(&locks, "unavailable")
            .await
            .unwrap_err()
            .is_unavailable()
    );
    assert_free(&locks, "boom:unavailable").await;
}

/// A call that is cancelled while its request is in flight leaves no key (guarantee 3).
#[tokio::test]
async fn cancelled_call_leaves_no_key_when_the_subscriber_panics() {
    if ran_in_separate_process().await {
        return;
    }
    let (server, proxy, [locks, _]) = setup().await;
    proxy.next("SET", Fault::HoldReply);
    let mut call = Box::pin(awaited(&locks, "cancelled"));
    let executed = eventually("the request is executed", PATIENCE, async || {
        server.exists("lock:boom:cancelled").await
    });
    tokio::select! {
        _ = &mut call => panic!("the call returned although its reply is held"),
        () = executed => {}
    }
    let dropped = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(call)));
    assert!(dropped.is_ok(), "dropping the call panicked");
    proxy.release();
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists("lock:boom:cancelled").await
    })
    .await;
    for polls in 1..=6 {
        let _ = drop_after(releases(&locks, "cancelled"), polls).await;
        assert_free(&locks, "boom:cancelled").await;
    }
    // The warning about a kept key panics too.
    let lock = locks.lock("boom:kept", Duration::from_secs(30));
    let (start, started) = tokio::sync::oneshot::channel();
    let body = async {
        start.send(()).unwrap();
        std::future::pending::<Result<(), LockError>>().await
    };
    tokio::select! {
        result = lock.run(body) => panic!("{result:?}"),
        _ = started => {}
    }
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("lock:*").await, ["lock:boom:kept"]);
}

#[tokio::test]
async fn release_of_a_lost_lock_leaves_the_key_unchanged_despite_subscriber_panics() {
    if ran_in_separate_process().await {
        return;
    }
    let (server, proxy, _) = setup().await;
    for (place, foreign) in [("expired", None), ("held_by_other", Some("another holder"))] {
        let key = format!("lock:boom:{place}");
        for unawaited in [false, true] {
            let locks = connect(&proxy).await;
            let guard =
                hold(locks.lock(lock_runtime::Key::verbatim(format!("boom:{place}")), TTL)).await;
            server.del(&key).await;
            if let Some(foreign) = foreign {
                server.set_px(&key, foreign, 60_000).await;
            }
            if unawaited {
                drop(guard);
            } else {
                assert_eq!(guard.release().await, ReleaseOutcome::NotHeld, "{place}");
            }
            locks
                .shutdown(PATIENCE)
                .await
                .expect("every release should complete");
            assert_eq!(server.get(&key).await.as_deref(), foreign);
            server.del(&key).await;
        }
    }
}

/// A panic while reporting one lease does not stop the renewal of the other leases in the same
/// pipeline (guarantee 1).
#[tokio::test]
async fn panic_while_reporting_one_lease_does_not_stop_other_renewals() {
    #[redis_lock(key = "counted:<n>", ttl = "3s", renew, lease = lock, manager = locks)]
    async fn loses(
        locks: LockManager,
        n: u64,
        counted: Arc<tokio::sync::Notify>,
    ) -> Result<(), LockError> {
        counted.notify_one();
        lock.lost().await;
        Ok(())
    }
    if ran_in_separate_process().await {
        return;
    }
    let (server, _proxy, [locks, _]) = setup().await;
    let ttl = Duration::from_secs(3);
    let renewed = |key: String| {
        locks
            .lock(lock_runtime::Key::verbatim(key), ttl)
            .renew()
            .acquire(OnDrop::Release)
    };
    let mut guards = Vec::new();
    for n in 0..20 {
        guards.push(renewed(format!("n:{n}")).await.unwrap());
    }
    let gone = renewed("boom:gone".to_owned()).await.unwrap();
    let held = hold(locks.lock("boom:max_hold", ttl).max_hold(ttl * 2)).await;
    let counted = Arc::new(tokio::sync::Notify::new());
    let loses = tokio::spawn(loses(locks.clone(), 1, Arc::clone(&counted)));
    counted.notified().await;
    server.del("lock:boom:gone").await;
    server.del("lock:counted:1").await;
    loses.await.unwrap().unwrap();
    eventually("both losses are noticed", PATIENCE, async || {
        gone.is_lost() && held.is_lost()
    })
    .await;
    // By now, each lease has been renewed several times.
    for guard in &guards {
        assert!(!guard.is_lost(), "{}", guard.key());
        assert_eq!(
            server.get(guard.key()).await.as_deref(),
            Some(guard.token())
        );
    }
}
