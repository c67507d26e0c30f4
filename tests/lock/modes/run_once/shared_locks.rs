//! A retained read lock or permit still admits duplicates, so `hold_after_ok` needs an exclusive
//! lock.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{Key, LockError, LockErrorKind, LockManager, LockRequest, redis_lock};
use tests::locks::{TTL, backends};

const LONG: Duration = Duration::from_mins(5);
const MODES: [fn(LockRequest) -> LockRequest; 3] = [
    LockRequest::shared,
    |request| request.permits(1),
    |request| request.permits(2),
];

async fn count(runs: &AtomicUsize) -> Result<(), LockError> {
    tokio::task::yield_now().await;
    runs.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

#[tokio::test]
async fn hold_after_ok_is_rejected_with_shared_or_permits() {
    let runs = AtomicUsize::new(0);
    for backend in backends().await {
        let locks = &backend.locks;
        for mode in MODES {
            let call = |request: LockRequest| request.run(count(&runs));
            let single = || mode(locks.lock("job", TTL)).hold_after_ok(LONG);
            let several = mode(locks.lock_all(["a", "b"], TTL).hold_after_ok(LONG));
            let nested = async { call(single()).await };
            for result in [
                call(single()).await,
                call(several).await,
                call(single().hold_at_least(TTL)).await,
                locks.lock("job", TTL).run(nested).await,
            ] {
                let error = result.unwrap_err();
                assert_eq!(error.kind(), LockErrorKind::InvalidOption, "{error}");
                for advice in ["`hold_after_ok`", "exclusive", "`hold_at_least`"] {
                    assert!(error.to_string().contains(advice), "{error}");
                }
            }
        }
    }
    assert_eq!(runs.into_inner(), 0);
}

/// Follows the advice of the error.
#[tokio::test]
async fn outer_exclusive_lock_skips_duplicates_but_not_other_work() {
    #[redis_lock(key = "job:<id>", ttl = "30s", hold_after_ok = LONG, manager = locks)]
    async fn once(locks: &LockManager, id: u8, runs: &AtomicUsize) -> Result<(), LockError> {
        limited(locks, runs).await
    }

    #[redis_lock(key = "pool", ttl = "30s", wait = "5s", permits = 2, manager = locks)]
    async fn limited(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
        count(runs).await
    }

    for backend in backends().await {
        let runs = AtomicUsize::new(0);
        let reader = async |locks: &LockManager, id: u8| {
            let inner = locks.lock("prices", TTL).shared().wait(TTL / 6);
            let outer = locks
                .lock(Key::verbatim(format!("quote:{id}")), TTL)
                .hold_after_ok(LONG);
            outer.run(async { inner.run(count(&runs)).await }).await
        };
        for id in 0..3 {
            once(&backend.locks, id, &runs).await.unwrap();
            reader(&backend.locks, id).await.unwrap();
            for locks in [&backend.locks, &backend.other_process] {
                assert!(once(locks, id, &runs).await.unwrap_err().is_done());
                assert!(reader(locks, id).await.unwrap_err().is_done());
            }
        }
        assert_eq!(runs.into_inner(), 6);
    }
}

#[tokio::test]
async fn hold_at_least_limits_the_rate_of_permits_and_keeps_a_writer_out() {
    #[redis_lock(key = "api", ttl = LONG, permits = 2, hold_at_least = LONG, manager = locks)]
    async fn request(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = "doc", ttl = LONG, shared, hold_at_least = LONG, manager = locks)]
    async fn read(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    for backend in backends().await {
        let locks = &backend.locks;
        for _ in 0..2 {
            request(locks).await.unwrap();
            read(locks).await.unwrap();
        }
        assert!(request(locks).await.unwrap_err().is_busy());
        let writer = locks.lock("doc", TTL).run_with_lease(async |_| ());
        assert!(writer.await.unwrap_err().is_busy());
    }
}
