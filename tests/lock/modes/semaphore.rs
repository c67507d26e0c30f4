//! Semaphores: `permits = N` admits at most N holders (guarantee 1).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{
    LockError, LockErrorKind, LockManager, OptionFault, ReleaseOutcome, redis_lock,
};
use tests::PATIENCE;
use tests::locks::{
    Backend, TTL, backends, expect_busy, hold, lock_exclusive, lock_permit, lock_shared,
};

use crate::rwlock::read;

#[redis_lock(key = "gpu:<id>", ttl = "10s", permits = limit, manager = locks)]
async fn compute(
    locks: &LockManager,
    id: u64,
    limit: u32,
    holders: &AtomicUsize,
) -> Result<usize, LockError> {
    let others = holders.fetch_add(1, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(30)).await;
    holders.fetch_sub(1, Ordering::SeqCst);
    Ok(others)
}

#[tokio::test]
async fn semaphore_admits_at_most_n_holders() {
    for backend in backends().await {
        let holders = AtomicUsize::new(0);
        let call = |n: usize| {
            compute(
                [&backend.locks, &backend.other_process][n % 2],
                1,
                3,
                &holders,
            )
        };
        let calls = tokio::join!(call(0), call(1), call(2), call(3), call(4), call(5));
        let calls = [calls.0, calls.1, calls.2, calls.3, calls.4, calls.5];
        let admitted: Vec<_> = calls.into_iter().filter_map(Result::ok).collect();
        assert_eq!(admitted.len(), 3);
        assert!(admitted.iter().all(|others| *others < 3));
        let error = compute(&backend.locks, 1, 0, &holders).await.unwrap_err();
        let Some(fault) = error.option_fault() else {
            panic!("{error}")
        };
        assert_eq!(fault, OptionFault::NoPermits);
    }
}

/// Each caller compares the number of holders with its own `permits`. A reader counts as one
/// holder.
#[tokio::test]
async fn each_caller_applies_its_own_permit_limit() {
    for backend in backends().await {
        let _one = lock_permit(&backend.locks, "gpu", 5).await.unwrap();
        let _two = lock_shared(&backend.locks, "gpu").await.unwrap();
        expect_busy(lock_permit(&backend.other_process, "gpu", 2).await);
        let _three = lock_permit(&backend.other_process, "gpu", 3).await.unwrap();
        expect_busy(lock_exclusive(&backend.other_process, "gpu").await);
    }
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn permit_of_a_crashed_holder_expires_after_its_own_ttl() {
    let check_expiry = async |backend: Backend| {
        let short = hold(backend.locks.lock("doc", Duration::from_secs(2)).permits(2)).await;
        let long = hold(backend.locks.lock("doc", TTL).permits(2)).await;
        expect_busy(lock_permit(&backend.other_process, "doc", 2).await);
        // `short` is not released before it expires, as if its process had been killed.
        let lost = short.lost();
        let started = Instant::now();
        let next = hold(
            backend
                .other_process
                .lock("doc", TTL)
                .permits(2)
                .wait(PATIENCE),
        )
        .await;
        assert!(started.elapsed() < PATIENCE / 2, "{:?}", started.elapsed());
        lost.await;
        if let Some(server) = &backend.server {
            let pttl = server.pttl("lock:doc").await;
            assert!(
                pttl > 25_000,
                "the key must last as long as its longest lease, but has {pttl} ms left"
            );
        }
        assert_eq!(short.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(long.release().await, ReleaseOutcome::Released);
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    };
    let [redis, memory] = backends().await;
    tokio::join!(check_expiry(redis), check_expiry(memory));
}

#[redis_lock(key = "doc:<id>", ttl = "10s", permits = 2, manager = locks)]
async fn read_under_permit(locks: &LockManager, id: u64) -> Result<(), LockError> {
    let error = read(locks, id).await.unwrap_err();
    assert!(
        error.kind() == LockErrorKind::Reentrant,
        "a permit cannot be re-entered: {error}"
    );
    Ok(())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_call_cannot_reenter_a_permit() {
    for backend in backends().await {
        read_under_permit(&backend.locks, 1).await.unwrap();
    }
}
