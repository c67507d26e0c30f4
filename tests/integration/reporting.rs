//! Events, spans and metrics have the documented names and fields.
//!
//! These tests cover guarantee 4 unless they name another one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, ReleaseOutcome, redis_lock};
use metrics_util::CompositeKey;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tests::events::Recorder;
use tests::managers::patient;
use tests::poll::poll_once;
use tracing::Level;

#[redis_lock(key = "order:<id>", ttl = "10s", manager = locks, tag = "trace-9")]
async fn work(locks: &LockManager, id: u64, seconds: u64) -> Result<(), LockError> {
    tracing::info!("in the body");
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn release_logs_a_debug_event_with_all_fields() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    work(&locks, 7, 2).await.unwrap();

    let event = events
        .wait_for(|event| event.message == "lock released")
        .await;
    assert_eq!(
        (event.level, &*event.target),
        (Level::DEBUG, "lock_runtime")
    );
    let fields: BTreeMap<_, _> = event
        .fields
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    let token = fields["token"];
    assert!(token.ends_with(":trace-9"));
    let share: f64 = fields["share"].parse().unwrap();
    assert!((0.2..0.201).contains(&share));
    assert_eq!(
        fields,
        BTreeMap::from([
            ("key", "lock:order:7"),
            ("template", "order:<id>"),
            ("function", "integration::reporting::work"),
            ("token", token),
            ("tag", "trace-9"),
            ("ttl_ms", "10000"),
            ("held_ms", fields["held_ms"]),
            ("share", fields["share"]),
            ("outcome", "released"),
        ])
    );
    assert!((2_000..2_010).contains(&fields["held_ms"].parse::<u64>().unwrap()));
}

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
        .lock("order:7", Duration::from_secs(60))
        .acquire()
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
        .lock("order:8", Duration::from_secs(60))
        .acquire()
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
            .lock("order:7", Duration::from_secs(60))
            .acquire()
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

/// A usage error recurs on every call. Each one is counted, but it is logged only the first time
/// and then once a minute.
#[tokio::test(start_paused = true)]
async fn usage_errors_are_logged_once_a_minute() {
    #[redis_lock(key = "name:<name>", ttl = "10s", manager = locks)]
    async fn named(locks: &LockManager, name: &str) -> Result<(), LockError> {
        unreachable!("{name}")
    }
    #[redis_lock(key = "a", ttl = ttl, manager = locks)]
    async fn with_ttl(locks: &LockManager, ttl: Duration) -> Result<(), LockError> {
        unreachable!()
    }
    #[redis_lock(key = "a", ttl = "10s")]
    async fn without_manager() -> Result<(), LockError> {
        unreachable!()
    }
    #[redis_lock(key = "a", ttl = "10s", shared, manager = locks)]
    async fn reads(locks: &LockManager) -> Result<(), LockError> {
        with_ttl(locks, Duration::from_secs(10)).await
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let logged = |outcome: &'static str| {
        let events = events
            .events()
            .into_iter()
            .filter(move |event| event.field("outcome") == outcome);
        let repeat_count = |event: tests::events::Event| {
            assert_eq!((event.level, &*event.target), (Level::WARN, "lock_runtime"));
            assert!(
                !event.field("function").is_empty() && !event.field("error").is_empty(),
                "{event}"
            );
            event.field("repeated").to_owned()
        };
        events.map(repeat_count).collect::<Vec<_>>()
    };
    for _ in 0..3 {
        assert!(named(&locks, "").await.is_err());
        assert!(with_ttl(&locks, Duration::ZERO).await.is_err());
        assert!(without_manager().await.is_err());
        assert!(reads(&locks).await.is_err());
    }
    for outcome in [
        "invalid_key",
        "invalid_option",
        "not_configured",
        "reentrant",
    ] {
        assert_eq!(logged(outcome), ["0"], "{outcome}");
    }
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(named(&locks, "").await.is_err());
    assert_eq!(logged("invalid_key"), ["0", "2"]);
}

/// If the application stores other data at a lock's key, every call fails with `Busy`, so operators
/// need a warning.
#[tokio::test]
async fn lock_key_that_holds_a_redis_hash_logs_a_warning() {
    let (events, _installed) = Recorder::install();
    let server = tests::server::RedisServer::start().await;
    server
        .call::<()>(&["HSET", "lock:order:7", "state", "paid"])
        .await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for _ in 0..3 {
        let request = locks
            .lock("order:7", Duration::from_secs(10))
            .wait(Duration::from_millis(10));
        assert!(request.await.unwrap_err().is_busy());
    }
    let logged = events
        .events()
        .into_iter()
        .filter(|event| event.field("outcome") == "no_lock");
    let [warning] = &logged.collect::<Vec<_>>()[..] else {
        panic!("expected exactly one warning within a minute")
    };
    assert_eq!(
        (warning.level, warning.field("key")),
        (Level::WARN, "lock:order:7")
    );
    assert!(warning.field("error").contains("holds a hash"), "{warning}");
}

/// Methods with the same name on different types are reported as different functions.
#[tokio::test]
async fn method_is_reported_with_its_type() {
    struct Orders;
    struct Refunds;

    macro_rules! pay {
        ($type:ident) => {
            impl $type {
                #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
                async fn pay(&self, locks: &LockManager, id: u64) -> Result<(), LockError> {
                    Ok(())
                }
            }
        };
    }
    pay!(Orders);
    pay!(Refunds);

    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    Orders.pay(&locks, 1).await.unwrap();
    Refunds.pay(&locks, 2).await.unwrap();
    let function_of = |key| events.for_key(key).events()[0].field("function").to_owned();
    let here = "integration::reporting::method_is_reported_with_its_type";
    assert_eq!(
        [function_of("order:1"), function_of("order:2")],
        ["Orders", "Refunds"].map(|name| format!("{here}::{name}::pay"))
    );
}

/// Without the `still_held` warning, a body that hangs under a renewed lock would never be
/// reported.
#[tokio::test]
async fn lock_renewed_for_many_ttls_logs_repeated_still_held_warnings() {
    if tests::process::ran_in_separate_process().await {
        return;
    }
    let events = tests::events::global();
    let server = tests::server::RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    // The warning comes after 10 ttls and again after 20. A shorter ttl would make the test faster,
    // but a busy machine could delay a renewal until the lease is lost.
    let ttl = Duration::from_secs(3);
    let limited = locks
        .lock("limited", ttl)
        .max_hold(ttl * 60)
        .acquire()
        .await
        .unwrap();
    let is_repeat = |event: &tests::events::Event| {
        event.field("outcome") == "still_held"
            && event.field("held_ms").parse::<u64>().unwrap() >= 60_000
    };
    let held = locks.lock("report:1", ttl).renew().acquire().await.unwrap();
    tokio::select! {
        _ = events.wait_for_within(ttl * 40, is_repeat) => {}
        () = held.lost() => panic!("the lease was lost before the second warning"),
    }
    let event = events
        .wait_for(|event| event.field("outcome") == "still_held")
        .await;
    assert_eq!(
        (event.level, event.field("key")),
        (Level::WARN, "lock:report:1")
    );
    assert!(
        event.field("held_ms").parse::<u64>().unwrap() >= 30_000,
        "{event}"
    );
    let limited_events = events.for_key("limited").events();
    assert!(
        limited_events
            .iter()
            .all(|event| event.field("outcome") != "still_held"),
        "a lock with `max_hold` should not log `still_held`"
    );
    drop(limited);
}

/// Two functions that nest locks in opposite orders are reported before they deadlock.
mod opposite_orders {
    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "10s", wait = "1s", manager = locks)]
    async fn order(locks: &LockManager, id: u64, then: bool) -> Result<(), LockError> {
        if then {
            Box::pin(stock(locks, id, false)).await
        } else {
            Ok(())
        }
    }

    #[redis_lock(key = "stock:<id>", ttl = "10s", wait = "1s", manager = locks)]
    async fn stock(locks: &LockManager, id: u64, then: bool) -> Result<(), LockError> {
        if then {
            Box::pin(order(locks, id, false)).await
        } else {
            Ok(())
        }
    }

    /// Locks the source account, and then the destination account.
    #[redis_lock(key = "account:<from>", ttl = "10s", wait = "1s", manager = locks)]
    async fn transfer(locks: &LockManager, from: u64, to: Option<u64>) -> Result<(), LockError> {
        match to {
            Some(to) => Box::pin(transfer(locks, to, None)).await,
            None => Ok(()),
        }
    }

    fn warnings(events: &Recorder) -> Vec<tests::events::Event> {
        events
            .events()
            .into_iter()
            .filter(|event| event.field("outcome") == "lock_order")
            .collect()
    }

    #[tokio::test]
    async fn opposite_lock_orders_log_one_warning() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        for id in 0..3 {
            order(&locks, id, true).await.unwrap();
        }
        assert!(
            warnings(&events).is_empty(),
            "a consistent order should not log a warning"
        );
        for id in 3..6 {
            stock(&locks, id, true).await.unwrap();
        }
        let [warning] = &warnings(&events)[..] else {
            panic!("expected exactly one warning")
        };
        assert_eq!(warning.level, Level::WARN);
        let fields = ["template", "function", "held_template", "held_function"]
            .map(|name| warning.field(name));
        let module = "integration::reporting::opposite_orders";
        let order = format!("{module}::order");
        let stock = format!("{module}::stock");
        assert_eq!(fields, ["order:<id>", &*order, "stock:<id>", &*stock]);
        let opposite = warning.field("opposite");
        for part in [
            &*order,
            &*stock,
            "reporting.rs:",
            "\"stock:<id>\" inside \"order:<id>\"",
        ] {
            assert!(opposite.contains(part), "{opposite}");
        }
    }

    #[tokio::test]
    async fn locking_keys_of_one_template_in_opposite_orders_logs_a_warning() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        for (from, to) in [(1, 2), (1, 3), (2, 3)] {
            transfer(&locks, from, Some(to)).await.unwrap();
        }
        assert!(
            warnings(&events).is_empty(),
            "ascending order should not log a warning"
        );
        transfer(&locks, 2, Some(1)).await.unwrap();
        assert_eq!(warnings(&events).len(), 1);
    }

    #[tokio::test]
    async fn lock_order_warning_can_be_disabled() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::builder()
            .watch_lock_order(false)
            .build_in_memory();
        order(&locks, 1, true).await.unwrap();
        stock(&locks, 1, true).await.unwrap();
        assert!(warnings(&events).is_empty());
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

/// A release that is not awaited is reported like any other release.
#[tokio::test(start_paused = true)]
async fn background_release_is_reported() {
    #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks, release = background)]
    async fn quick(locks: &LockManager, id: u64, seconds: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    quick(&locks, 1, 1).await.unwrap();
    quick(&locks, 2, 11).await.unwrap();
    let outcome = |key: &str| {
        events
            .for_key(key)
            .events()
            .last()
            .map(|event| event.field("outcome").to_owned())
    };
    assert_eq!(outcome("order:1").as_deref(), Some("released"));
    let overrun_events = events.for_key("order:2").events();
    assert!(
        overrun_events
            .iter()
            .any(|event| event.level == Level::WARN && event.field("outcome") == "expired")
    );
}

#[tokio::test(start_paused = true)]
async fn body_that_uses_most_of_its_ttl_is_reported() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let tight = |events: &Recorder| {
        events
            .events()
            .into_iter()
            .filter(|event| event.level == Level::INFO && event.target == "lock_runtime")
            .collect::<Vec<_>>()
    };
    work(&locks, 7, 8).await.unwrap();
    assert!(
        tight(&events).is_empty(),
        "80% of the ttl should not be reported"
    );
    work(&locks, 8, 9).await.unwrap();
    let logged = tight(&events);
    assert_eq!(logged.len(), 1);
    assert!(logged[0].field("share").starts_with("0.9"), "{}", logged[0]);
    assert_eq!(logged[0].field("key"), "lock:order:8");
}

#[tokio::test(start_paused = true)]
async fn acquisitions_are_reported_by_outcome() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let held = locks
        .lock("order:7", Duration::from_secs(60))
        .wait(Duration::ZERO)
        .acquire()
        .await
        .unwrap();
    let error = work(&locks, 7, 0).await.unwrap_err();
    for part in ["lock:order:7", "order:<id>", "integration::reporting::work"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    assert_eq!(
        (error.key(), error.template()),
        (Some("lock:order:7"), Some("order:<id>"))
    );
    assert_eq!(
        error.function().as_deref(),
        Some("integration::reporting::work")
    );
    drop(held);
    let outcomes: Vec<_> = events
        .events()
        .iter()
        .filter(|event| event.fields.contains_key("wait_ms"))
        .map(|event| (event.level, event.field("outcome").to_owned()))
        .collect();
    assert_eq!(
        outcomes,
        [
            (Level::DEBUG, "granted".to_owned()),
            (Level::DEBUG, "busy".to_owned())
        ]
    );
}

/// Metrics have no label for the key. The release counters, split by outcome, are enough to compute
/// how often a body outlives its lease.
#[test]
fn metrics_are_labelled_by_template_not_by_key() {
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    metrics::with_local_recorder(&recorder, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let locks = LockManager::in_memory();
            for id in 0..9 {
                work(&locks, id, 1).await.unwrap();
            }
            work(&locks, 9, 11).await.unwrap();
            let (_, busy) = tokio::join!(work(&locks, 1, 1), work(&locks, 1, 1));
            assert!(busy.unwrap_err().is_busy());
        });
    });
    let mut counters = BTreeMap::new();
    let mut histograms = BTreeMap::new();
    for (key, _, _, value) in snapshotter.snapshot().into_vec() {
        let (name, labels) = name_and_labels(&key);
        assert_eq!(
            (&*labels["template"], &*labels["function"]),
            ("order:<id>", "integration::reporting::work")
        );
        assert_eq!(
            labels.keys().collect::<Vec<_>>(),
            ["function", "outcome", "template"]
        );
        match value {
            DebugValue::Counter(count) => {
                counters.insert((name, labels["outcome"].clone()), count);
            }
            DebugValue::Histogram(values) => {
                drop(histograms.insert(
                    (name, labels["outcome"].clone()),
                    values.iter().map(|v| v.0).collect::<Vec<_>>(),
                ));
            }
            DebugValue::Gauge(_) => panic!("unexpected gauge {name}"),
        }
    }
    let count = |name: &str, outcome: &str| {
        counters
            .get(&(name.to_owned(), outcome.to_owned()))
            .copied()
    };
    assert_eq!(count("redis_lock_acquisitions_total", "granted"), Some(11));
    assert_eq!(count("redis_lock_acquisitions_total", "busy"), Some(1));
    assert_eq!(count("redis_lock_releases_total", "released"), Some(10));
    assert_eq!(
        count("redis_lock_releases_total", "expired"),
        Some(1),
        "one of the 11 bodies outlived its lease"
    );
    let values = |name: &str, outcome: &str| &histograms[&(name.to_owned(), outcome.to_owned())];
    assert_eq!(values("redis_lock_wait_seconds", "granted").len(), 11);
    let near = |value: f64, expected: f64| (value - expected).abs() < 0.01;
    assert!(
        values("redis_lock_hold_seconds", "released")
            .iter()
            .all(|held| near(*held, 1.0))
    );
    assert!(
        values("redis_lock_ttl_share", "released")
            .iter()
            .all(|share| near(*share, 0.1))
    );
    assert!(near(values("redis_lock_ttl_share", "expired")[0], 1.1));
}

/// The gauges show long-running holders and their waiters while the calls are still in progress.
#[test]
fn gauges_report_current_holders_and_waiters() {
    #[redis_lock(key = "report:<id>", ttl = "90s", wait = "60s", manager = locks)]
    async fn report(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(30)).await;
        Ok(())
    }
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let read = || {
        lock_runtime::record_gauges();
        let mut gauges = BTreeMap::new();
        for (key, _, _, value) in snapshotter.snapshot().into_vec() {
            let (name, labels) = name_and_labels(&key);
            if let DebugValue::Gauge(value) = value
                && labels["function"].ends_with("::report")
            {
                assert_eq!(labels.keys().collect::<Vec<_>>(), ["function", "template"]);
                gauges.insert(name, format!("{value:.0}"));
            }
        }
        [
            "held",
            "oldest_held_seconds",
            "waiting",
            "oldest_waiting_seconds",
        ]
        .map(|name| gauges[&format!("redis_lock_{name}")].clone())
    };
    metrics::with_local_recorder(&recorder, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            // Calls of one function on two different managers are combined in the same gauges.
            let [locks, others] = [LockManager::in_memory(), LockManager::in_memory()];
            let later = async {
                tokio::time::sleep(Duration::from_secs(10)).await;
                tokio::join!(report(&locks, 1), report(&others, 1))
            };
            let check = async {
                tokio::time::sleep(Duration::from_secs(15)).await;
                assert_eq!(read(), ["2", "15", "1", "5"]);
                tokio::time::sleep(Duration::from_secs(20)).await;
                assert_eq!(read(), ["2", "25", "0", "0"]);
            };
            let (first, (second, other), ()) = tokio::join!(report(&locks, 1), later, check);
            assert!(first.is_ok() && second.is_ok() && other.is_ok());
            assert_eq!(read(), ["0"; 4], "the gauges should return to zero");
        });
    });
}

fn name_and_labels(key: &CompositeKey) -> (String, BTreeMap<String, String>) {
    let labels = key
        .key()
        .labels()
        .map(|label| (label.key().to_owned(), label.value().to_owned()));
    (key.key().name().to_owned(), labels.collect())
}

/// A panic in a `tracing` subscriber or metrics recorder loses only the event or metric that was
/// being reported, and never affects a lock (guarantee 8).
mod panicking_subscriber {
    use std::sync::{Arc, OnceLock};

    use metrics::{
        Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    };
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

    use super::*;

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
    call!(unawaited, "boom:<place>", release = background);
    call!(watched, "boom:<place>", on_lost = cancel);
    call!(renewed, "boom:<place>", renew);
    call!(counted, "counted:<place>", release = wait);

    async fn assert_free(locks: &LockManager, key: &str) {
        let guard = locks.lock(key, TTL).wait(PATIENCE).acquire().await;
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
        let held = memory.lock("boom:busy", TTL).acquire().await.unwrap();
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
            let _ = drop_after(awaited(&locks, "cancelled"), polls).await;
            assert_free(&locks, "boom:cancelled").await;
        }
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
                let guard = locks
                    .lock(format!("boom:{place}"), TTL)
                    .acquire()
                    .await
                    .unwrap();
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
        let renewed = |key: String| locks.lock(key, ttl).renew().acquire();
        let mut guards = Vec::new();
        for n in 0..20 {
            guards.push(renewed(format!("n:{n}")).await.unwrap());
        }
        let gone = renewed("boom:gone".to_owned()).await.unwrap();
        let held = locks
            .lock("boom:max_hold", ttl)
            .max_hold(ttl * 2)
            .acquire()
            .await
            .unwrap();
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
}

#[tokio::test(start_paused = true)]
async fn snapshot_displays_one_line_per_holder_and_waiter() {
    #[redis_lock(key = "order:7", ttl = "10s", wait = "5s", manager = locks)]
    async fn waits(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let (_, _, now) = tokio::join!(work(&locks, 7, 2), waits(&locks), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        locks.snapshot()
    });
    let held = "held     lock:order:7 for 1000 ms, 8898 ms left, by integration::reporting::work";
    let waiting = format!(
        "waiting  lock:order:7 for 1000 ms, 0 ahead, by {}",
        now.waiting[0].function
    );
    assert_eq!(now.to_string(), format!("{held}\n{waiting}\n"));
}

#[tokio::test(start_paused = true)]
async fn debug_output_identifies_requests_futures_leases_and_faults() {
    let locks = LockManager::in_memory();
    let request = || locks.lock("order:7", Duration::from_secs(10));
    let guard = request().await.unwrap();
    for (shown, part) in [
        (format!("{:?}", request()), "ttl: 10s"),
        (format!("{:?}", request().into_future()), "Acquiring"),
        (format!("{:?}", *guard), guard.token()),
        (format!("{:?}", locks.faults()), "Faults"),
    ] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
}

/// A nested `hold_after_ok` call whose work has already run gets `Busy`. That is not a usage error,
/// so no warning is logged (guarantee 7).
#[tokio::test(start_paused = true)]
async fn nested_call_for_completed_work_logs_no_warning() {
    #[redis_lock(key = "order:7", ttl = "10s", hold_after_ok = "10m", manager = locks)]
    async fn pay(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "order:7", ttl = "60s", manager = locks)]
    async fn twice(locks: &LockManager) -> Result<(), LockError> {
        pay(locks).await?;
        pay(locks).await
    }
    let (events, _installed) = Recorder::install();
    assert!(
        twice(&LockManager::in_memory())
            .await
            .unwrap_err()
            .is_busy()
    );
    assert!(
        events
            .events()
            .iter()
            .all(|event| event.level != Level::WARN),
        "{:?}",
        events.events()
    );
}

/// The in-memory backend has no renewal task, so the holder itself logs the warning when `max_hold`
/// elapses.
#[tokio::test(start_paused = true)]
async fn max_hold_logs_one_warning_even_without_waiters() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let ttl = Duration::from_secs(10);
    let logged = || {
        events
            .events()
            .iter()
            .filter(|event| event.field("outcome") == "max_hold")
            .count()
    };
    let guard = locks.lock("order:7", ttl).max_hold(ttl * 2).await.unwrap();
    guard.lost().await;
    assert_eq!(logged(), 1);
    guard.release().await;
    assert_eq!(logged(), 1);
}

#[tokio::test(start_paused = true)]
async fn in_memory_lock_logs_the_max_hold_warning_by_the_time_it_is_released() {
    let (events, _installed) = Recorder::install();
    // The ttl is so short that the waiter has not yet started to watch the holder's key.
    let locks = LockManager::in_memory();
    let ttl = Duration::from_millis(20);
    let overdue = locks.lock("order:7", ttl).max_hold(ttl * 2).await.unwrap();
    let _next = locks.lock("order:7", ttl).wait(ttl * 100).await.unwrap();
    drop(overdue);
    assert_eq!(
        events
            .events()
            .iter()
            .filter(|event| event.field("outcome") == "max_hold")
            .count(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn usage_errors_and_losses_are_counted() {
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let locks = LockManager::in_memory();
    locks.lock("order:7", Duration::ZERO).await.unwrap_err();
    let guard = locks
        .lock("order:7", Duration::from_secs(10))
        .await
        .unwrap();
    assert!(locks.faults().unwrap().take_away("order:7"));
    guard.lost().await;
    let mut counted = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let (name, labels) = name_and_labels(&key);
        counted.insert(format!("{name} {}", labels["outcome"]), value);
    }
    for counter in [
        "redis_lock_acquisitions_total invalid_option",
        "redis_lock_losses_total gone",
    ] {
        assert_eq!(
            counted.get(counter),
            Some(&DebugValue::Counter(1)),
            "{counted:?}"
        );
    }
}

/// The key still exists at the local deadline, so the release reports nothing.
#[tokio::test(start_paused = true)]
async fn body_that_stops_when_its_lease_is_lost_logs_one_warning() {
    #[redis_lock(key = "export", ttl = "10s", manager = locks, lease = lock)]
    async fn export(locks: &LockManager) -> Result<(), LockError> {
        tokio::join!(lock.lost(), lock.lost());
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    export(&LockManager::in_memory()).await.unwrap();
    let mut warnings = events.events();
    warnings.retain(|event| event.level == Level::WARN);
    let outcomes: Vec<_> = warnings.iter().map(|it| it.field("outcome")).collect();
    assert_eq!(outcomes, ["deadline"]);
}
