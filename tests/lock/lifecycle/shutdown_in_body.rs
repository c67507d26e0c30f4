//! A shutdown lets a running body acquire more locks during the first half of its timeout.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, StoreError, StoreErrorKind, redis_lock};
use tests::PATIENCE;
use tests::locks::{TTL, backends, lock_exclusive};
use tests::poll::poll_once;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Ledger {
    settled: AtomicU64,
    third_is_settled: Notify,
}

#[redis_lock(key = "wallet:<id>", ttl = "30s", wait = "20s", manager = locks)]
async fn settle(locks: &LockManager, id: u64, ledger: &Ledger) -> Result<(), LockError> {
    if ledger.settled.fetch_add(1, SeqCst) == 2 {
        ledger.third_is_settled.notify_one();
    }
    Ok(())
}

#[redis_lock(key = "job:nightly", ttl = "10m", hold_at_least = "5m", or_else = lock_runtime::skip, manager = locks)]
async fn nightly(locks: &LockManager, pause: Duration, ledger: &Ledger) -> Result<(), LockError> {
    for id in 0..8 {
        settle(locks, id, ledger).await?;
        sleep(pause).await;
    }
    Ok(())
}

#[track_caller]
fn assert_shut_down<T: std::fmt::Debug>(result: Result<T, LockError>) {
    let error = result.unwrap_err();
    let cause = error.store_error().map(StoreError::kind);
    assert_eq!(cause, Some(StoreErrorKind::ShutDown), "{error}");
}

#[tokio::test]
async fn running_job_settles_every_wallet() {
    for backend in backends().await {
        let (locks, ledger) = (&backend.locks, Ledger::default());
        let shutdown = async {
            ledger.third_is_settled.notified().await;
            locks.shutdown(2 * PATIENCE).await
        };
        let (job, shutdown) = tokio::join!(nightly(locks, Duration::ZERO, &ledger), shutdown);
        job.unwrap();
        shutdown.unwrap();
        assert_eq!(ledger.settled.load(SeqCst), 8);
    }
}

#[tokio::test(start_paused = true)]
async fn long_job_stops_between_two_steps_and_the_shutdown_reports_it() {
    let (locks, ledger) = (LockManager::in_memory(), Ledger::default());
    let shutdown = async {
        ledger.third_is_settled.notified().await;
        let began = Instant::now();
        (locks.shutdown(TIMEOUT).await, began.elapsed())
    };
    let (job, (shutdown, took)) = tokio::join!(nightly(&locks, TIMEOUT / 5, &ledger), shutdown);
    assert_shut_down(job);
    assert_eq!(ledger.settled.load(SeqCst), 5);
    assert_eq!(took, TIMEOUT * 3 / 5);
    let unfinished = shutdown.unwrap_err();
    assert_eq!((unfinished.held.len(), unfinished.rejected), (0, 1));
    assert!(unfinished.to_string().contains("1 call"), "{unfinished}");
    // A loop that waits for `Ok` must end.
    locks.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_call_of_a_body_fails_after_half_of_the_timeout() {
    let (locks, ledger) = (LockManager::in_memory(), Ledger::default());
    let guard = lock_exclusive(&locks, "wallet:3").await.unwrap();
    let job = async {
        let job = nightly(&locks, Duration::ZERO, &ledger).await;
        guard.release().await;
        job
    };
    let shutdown = async {
        sleep(Duration::from_secs(1)).await;
        let began = Instant::now();
        (locks.shutdown(TIMEOUT).await, began.elapsed())
    };
    let (job, (shutdown, took)) = tokio::join!(job, shutdown);
    assert_shut_down(job);
    assert_eq!(took, TIMEOUT / 2);
    shutdown.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn body_that_needs_no_further_lock_may_use_the_whole_timeout() {
    let locks = LockManager::in_memory();
    let mut body = pin!(locks.lock("job", TTL).run_with_lease(async |_| {
        sleep(TIMEOUT * 9 / 10).await;
    }));
    assert!(poll_once(body.as_mut()).is_pending());
    let (body, shutdown) = tokio::join!(body, locks.shutdown(TIMEOUT));
    body.unwrap();
    shutdown.unwrap();
}

/// The shutdown does not wait for the body of another manager, so that body could leave a key.
#[tokio::test(start_paused = true)]
async fn calls_outside_a_body_of_the_manager_fail_immediately() {
    let (locks, other) = (LockManager::in_memory(), LockManager::in_memory());
    let guard = lock_exclusive(&locks, "a").await.unwrap();
    let mut shutdown = pin!(locks.shutdown(TIMEOUT));
    assert!(poll_once(shutdown.as_mut()).is_pending());
    let acquire = async |_: &_| locks.lock("b", TTL).acquire(OnDrop::Release).await;
    assert_shut_down(lock_exclusive(&locks, "b").await);
    assert_shut_down(other.lock("c", TTL).run_with_lease(acquire).await.unwrap());
    guard.release().await;
    shutdown.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropped_shutdown_stops_a_running_job() {
    let (locks, ledger) = (LockManager::in_memory(), Ledger::default());
    let shutdown = async {
        ledger.third_is_settled.notified().await;
        assert!(poll_once(pin!(locks.shutdown(TIMEOUT))).is_pending());
    };
    let (job, ()) = tokio::join!(nightly(&locks, TIMEOUT / 100, &ledger), shutdown);
    assert_shut_down(job);
    locks.shutdown(TIMEOUT).await.unwrap_err();
}
