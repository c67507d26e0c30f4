//! The duration of `wait` (guarantee 5).

use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::PATIENCE;
use tests::managers::patient;

use super::slow_clock::SlowClock;
use super::{SLACK, held_elsewhere_for, spawn_waiter, take};

#[tokio::test]
async fn busy_call_waits_the_full_wait_duration_and_reports_the_time_waited() {
    let (_server, _proxy, locks) = held_elsewhere_for(patient(), 60_000).await;
    let clock = SlowClock::start();
    for ms in [1, 50, 300] {
        let wait = Duration::from_millis(ms);
        let requested = tokio::time::Instant::now();
        let error = clock
            .within(wait + SLACK, spawn_waiter(&locks, wait))
            .await
            .unwrap()
            .unwrap_err();
        let took = requested.elapsed();
        let Some(waited) = error.waited() else {
            panic!("{error}")
        };
        assert!(
            waited >= wait && waited <= took,
            "{waited:?} of {took:?} instead of {wait:?}"
        );
    }
}

#[tokio::test]
async fn wait_option_may_exceed_the_ttl() {
    let (server, _proxy, locks) = held_elsewhere_for(patient(), 3_500).await;
    let guard = locks
        .lock("order:1", Duration::from_secs(3))
        .wait(PATIENCE)
        .acquire(OnDrop::Release)
        .await
        .expect("a wait longer than the ttl");
    // The lease must be counted from the successful attempt. Counted from the start of the
    // call, it would already have expired.
    assert!(
        guard.remaining() > Duration::from_millis(500),
        "{:?}",
        guard.remaining()
    );
    assert!(server.pttl("lock:order:1").await > 500);
}

#[tokio::test(start_paused = true)]
async fn in_memory_backend_honours_the_wait_option() {
    let locks = LockManager::in_memory();
    let held = take(&locks).await.unwrap();
    let requested = tokio::time::Instant::now();
    assert!(
        spawn_waiter(&locks, Duration::from_secs(5))
            .await
            .unwrap()
            .unwrap_err()
            .is_busy()
    );
    assert!(
        (5_000..5_010).contains(&requested.elapsed().as_millis()),
        "{:?}",
        requested.elapsed()
    );
    let waiter = spawn_waiter(&locks, Duration::from_mins(1));
    tokio::task::yield_now().await;
    drop(held);
    let requested = tokio::time::Instant::now();
    drop(waiter.await.unwrap().unwrap());
    assert!(
        requested.elapsed() < Duration::from_millis(5),
        "{:?}",
        requested.elapsed()
    );
}
