//! A nested call that is no longer polled does not block other nested calls forever.

use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock};
use tests::PATIENCE;
use tests::poll::poll_once;

use super::{OverlapCheck, TTL, both};

/// Leaves one nested call unpolled. That call may block the next nested call only until the lease
/// expires.
#[redis_lock(key = "order:<id>", ttl = "3s", manager = locks)]
async fn abandon_nested_call(
    locks: &LockManager,
    id: u64,
    overlap: &OverlapCheck,
) -> Result<(), LockError> {
    let mut parked = Box::pin(inner_short(locks, id, overlap));
    assert!(
        std::future::poll_fn(|cx| std::task::Poll::Ready(parked.as_mut().poll(cx)))
            .await
            .is_pending()
    );
    let second = inner_short(locks, id, overlap).await;
    assert!(
        second
            .as_ref()
            .is_err_and(|error| error.kind() == LockErrorKind::Reentrant),
        "{second:?}"
    );
    Ok(())
}

#[redis_lock(key = "order:<id>", ttl = "10ms", manager = locks)]
async fn inner_short(
    locks: &LockManager,
    id: u64,
    overlap: &OverlapCheck,
) -> Result<(), LockError> {
    overlap.run_briefly().await;
    Ok(())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn unpolled_nested_call_does_not_block_the_next_nested_call_forever() {
    let assert_returns = async |locks: &LockManager| {
        tokio::time::timeout(
            PATIENCE,
            abandon_nested_call(locks, 1, &OverlapCheck::default()),
        )
        .await
        .unwrap()
        .unwrap();
    };
    let (_server, _proxy, [redis, memory]) = both().await;
    tokio::join!(assert_returns(&redis), assert_returns(&memory));
}

/// A nested call that is polled once and then abandoned blocks other nested calls. A renewed lease
/// never expires, so the blocked calls need a time limit that does not depend on its expiry
/// (guarantee 7).
mod unpolled_nested_call_with_renewal {
    use lock_runtime::OnDrop;
    use tests::managers::both;

    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "10ms", manager = locks, on_cancel = release)]
    async fn callee(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_millis(5)).await;
        Ok(())
    }

    #[redis_lock(key = "order:<id>", ttl = "3s", renew, manager = locks)]
    async fn parks(locks: &LockManager, id: u64) -> Result<(), LockError> {
        let mut parked = Box::pin(callee(locks, id));
        assert!(poll_once(parked.as_mut()).is_pending());
        callee(locks, id).await
    }

    #[tokio::test]
    async fn second_nested_call_fails_within_about_one_ttl() {
        let assert_rejected = async |locks: &LockManager| {
            let called = Instant::now();
            let result = tokio::time::timeout(PATIENCE, parks(locks, 1))
                .await
                .expect("the outer call returns");
            assert!(
                result
                    .as_ref()
                    .is_err_and(|error| error.kind() == LockErrorKind::Reentrant),
                "{result:?}"
            );
            assert!(
                called.elapsed() < Duration::from_secs(8),
                "{:?}",
                called.elapsed()
            );
            drop(
                locks
                    .lock("order:1", TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .expect("the lock was released"),
            );
        };
        let (_server, [redis, memory]) = both().await;
        tokio::join!(assert_rejected(&redis), assert_rejected(&memory));
    }

    #[tokio::test(start_paused = true)]
    async fn second_nested_call_fails_after_exactly_one_ttl() {
        let locks = LockManager::in_memory();
        let called = tokio::time::Instant::now();
        let result = tokio::time::timeout(PATIENCE, parks(&locks, 1))
            .await
            .expect("the outer call returns");
        assert!(
            result
                .as_ref()
                .is_err_and(|error| error.kind() == LockErrorKind::Reentrant),
            "{result:?}"
        );
        assert!(
            (2_990..3_010).contains(&called.elapsed().as_millis()),
            "{:?}",
            called.elapsed()
        );
    }
}
