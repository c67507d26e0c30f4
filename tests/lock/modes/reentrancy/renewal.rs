//! Nested calls that extend or renew the lease.

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock};
use tests::managers::patient;
use tests::server::RedisServer;

use super::{OverlapCheck, TTL, both, inner};

#[redis_lock(key = "order:<id>", ttl = "3s", manager = locks, lease = lock)]
async fn short_outer(
    locks: &LockManager,
    id: u64,
    overlap: &OverlapCheck,
) -> Result<Duration, LockError> {
    inner(locks, id, overlap).await?;
    Ok(lock.remaining())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_call_with_longer_ttl_extends_the_lease() {
    let (_server, proxy, managers) = both().await;
    for locks in &managers {
        let remaining = short_outer(locks, 1, &OverlapCheck::default())
            .await
            .unwrap();
        assert!(remaining > Duration::from_secs(5), "{remaining:?}");
    }
    drop(proxy.take_commands());
    short_outer(&managers[0], 1, &OverlapCheck::default())
        .await
        .unwrap();
    assert_eq!(proxy.take_commands().len(), 3);
}

/// A body calls a function with `renew` twice. Both calls must renew the lease, not only the first
/// (guarantee 7).
mod repeated_nested_renewal {
    use lock_runtime::OnDrop;

    use super::*;

    const STEP: Duration = Duration::from_millis(3_500);

    #[redis_lock(key = "order:<id>", ttl = "3s", renew, manager = locks, lease = lock)]
    async fn step(locks: &LockManager, id: u64) -> Result<bool, LockError> {
        // Sleep for longer than the lease can last without a renewal by this call.
        tokio::time::sleep(STEP).await;
        Ok(lock.is_lost())
    }

    #[redis_lock(key = "order:<id>", ttl = "3s", manager = locks)]
    async fn two_steps(locks: &LockManager, id: u64) -> Result<[bool; 2], LockError> {
        Ok([step(locks, id).await?, step(locks, id).await?])
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn two_consecutive_nested_calls_both_renew_the_lease_on_redis() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        assert_eq!(
            two_steps(&locks, 1).await.unwrap(),
            [false, false],
            "the lease was lost despite `renew`"
        );
        assert!(!server.exists("lock:order:1").await);
    }

    #[tokio::test(start_paused = true)]
    async fn two_consecutive_nested_calls_both_renew_the_lease_in_memory() {
        let locks = LockManager::in_memory();
        assert_eq!(
            two_steps(&locks, 1).await.unwrap(),
            [false, false],
            "the lease was lost despite `renew`"
        );
        drop(
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .expect("the lock was released"),
        );
    }
}

/// A nested call with `renew` re-enters a lease that is close to its deadline (guarantee 7).
mod nested_renewal_near_deadline {
    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "1s", renew, manager = locks, lease = lock)]
    async fn last_step(locks: &LockManager, id: u64) -> Result<bool, LockError> {
        tokio::time::sleep(Duration::from_secs(5)).await;
        Ok(lock.is_lost())
    }

    #[redis_lock(key = "order:<id>", ttl = "12s", manager = locks, lease = lock)]
    async fn steps(locks: &LockManager, id: u64) -> Result<bool, LockError> {
        // Wait until less than a third of the ttl remains.
        tokio::time::sleep(
            lock.remaining()
                .saturating_sub(Duration::from_millis(3_900)),
        )
        .await;
        last_step(locks, id).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn nested_call_renews_before_the_deadline() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        assert!(
            !steps(&locks, 1).await.unwrap(),
            "the lease was lost despite `renew`"
        );
        assert!(!server.exists("lock:order:1").await);
    }
}

/// The in-memory backend calculates the effect of renewals instead of running them. After `extend`
/// and a nested call with `renew`, its key must still expire when the lease does (guarantee 7).
mod nested_renewal_after_extension {
    use lock_runtime::OnDrop;

    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "1s", renew, max_hold = "30s", manager = locks)]
    async fn renewed(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(5)).await;
        Ok(())
    }

    #[redis_lock(key = "order:<id>", ttl = "1s", manager = locks, lease = lock)]
    async fn extends_first(locks: &LockManager, id: u64) -> Result<(), LockError> {
        lock.extend(TTL).await?;
        renewed(locks, id).await?;
        // The local deadline is at 60 s minus 1% and 2 ms, and 5 s have already elapsed.
        tokio::time::sleep(Duration::from_secs(54)).await;
        assert!(
            !lock.is_lost(),
            "the lease was lost before its extended deadline"
        );
        let started = tokio::time::Instant::now();
        locks
            .lock("order:1", TTL)
            .wait(Duration::from_secs(10))
            .acquire(OnDrop::Release)
            .await?
            .release()
            .await;
        assert!(lock.is_lost());
        assert!(
            started.elapsed() < Duration::from_millis(1_100),
            "the lock became free after {:?}",
            started.elapsed()
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn in_memory_key_expires_with_the_extended_lease() {
        extends_first(&LockManager::in_memory(), 1).await.unwrap();
    }
}

/// A body that loops loses its lock when `max_hold` has elapsed, even if nested calls would extend
/// the lease (guarantee 10).
#[tokio::test(start_paused = true)]
async fn nested_calls_cannot_extend_past_max_hold() {
    #[redis_lock(key = "order:<id>", ttl = "1s", manager = locks)]
    async fn step(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(())
    }

    #[redis_lock(key = "order:<id>", ttl = "1s", renew, max_hold = "5s", manager = locks)]
    async fn loops(locks: &LockManager, id: u64) -> Result<(), LockError> {
        loop {
            step(locks, id).await?;
        }
    }

    let began = tokio::time::Instant::now();
    let error = loops(&LockManager::in_memory(), 7).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Reentrant, "{error}");
    assert!(began.elapsed() <= Duration::from_secs(6));
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test(start_paused = true)]
async fn nested_call_needs_no_extension_while_90_percent_of_its_ttl_remain() {
    #[redis_lock(key = "order:1", ttl = "60s", manager = locks, lease = lock)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        let (before, margin) = (lock.remaining(), Duration::from_millis(1));
        let limit = before * 10 / 9;
        for (ttl, extends) in [
            (limit.saturating_sub(margin), false),
            (limit + margin, true),
        ] {
            let step = locks.lock("order:1", ttl);
            let remaining = step.run_with_lease(async |it| it.remaining()).await?;
            assert_eq!(remaining > before, extends);
        }
        Ok(())
    }

    outer(&LockManager::in_memory()).await.unwrap();
}
