//! Which problems are logged, and how often.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tracing::Level;

use super::work;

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
    tokio::time::advance(Duration::from_secs(59)).await;
    assert!(named(&locks, "").await.is_err());
    assert_eq!(logged("invalid_key"), ["0"]);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(named(&locks, "").await.is_err());
    assert_eq!(logged("invalid_key"), ["0", "3"]);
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
        assert!(
            request
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_busy()
        );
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

/// Redis Software has a memory limit, but can omit `maxmemory` from `INFO`.
#[tokio::test]
async fn evicting_policy_logs_a_warning_unless_memory_is_unlimited() {
    let server = tests::server::RedisServer::start().await;
    for (info, warnings) in [
        ("maxmemory_policy:volatile-lru", 1),
        ("maxmemory:0\r\nmaxmemory_policy:volatile-lru", 0),
        ("maxmemory_policy:noeviction", 0),
    ] {
        let (events, _installed) = Recorder::install();
        let proxy = Proxy::start(server.port());
        let reply = format!("${}\r\n{info}\r\n", info.len());
        proxy.every("INFO", Fault::Reply(reply.into_bytes()));
        patient().connect(&proxy.url()).await.unwrap();
        let mut logged = events.events();
        logged.retain(|event| event.field("danger") == "evicts");
        assert_eq!(logged.len(), warnings, "{info}");
    }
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
    let limited = hold(locks.lock("limited", ttl).max_hold(ttl * 60)).await;
    let is_repeat = |event: &tests::events::Event| {
        event.field("outcome") == "still_held"
            && event.field("held_ms").parse::<u64>().unwrap() >= 60_000
    };
    let held = hold(locks.lock("report:1", ttl).renew()).await;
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
    let guard = hold(locks.lock("order:7", ttl).max_hold(ttl * 2)).await;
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
    let overdue = hold(locks.lock("order:7", ttl).max_hold(ttl * 2)).await;
    let _next = hold(locks.lock("order:7", ttl).wait(ttl * 100)).await;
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
