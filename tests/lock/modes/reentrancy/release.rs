//! When the lock is released if a nested call outlives the outer body.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::locks::hold;
use tests::poll::poll_once;
use tests::{PATIENCE, eventually};
use tokio::sync::oneshot;

use super::{OverlapCheck, TTL, both, inner};

/// Polls a nested call once and then moves it to another task. The lock must remain held for that
/// call.
#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks, returns_future)]
async fn spawn_pending_nested_call(
    locks: &LockManager,
    id: u64,
    spawned: oneshot::Sender<()>,
    finish: oneshot::Receiver<()>,
) -> Result<tokio::task::JoinHandle<Result<(), LockError>>, LockError> {
    #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
    async fn late(
        locks: LockManager,
        id: u64,
        finish: oneshot::Receiver<()>,
    ) -> Result<(), LockError> {
        finish.await.ok();
        Ok(())
    }
    let mut callee = Box::pin(late(locks.clone(), id, finish));
    assert!(poll_once(callee.as_mut()).is_pending());
    spawned.send(()).unwrap();
    Ok(tokio::spawn(callee))
}

/// Asserts that the outer call is still pending after its body has spawned the nested call.
async fn assert_still_pending(call: &mut (impl Future + Unpin), spawned: oneshot::Receiver<()>) {
    tokio::select! {
        _ = &mut *call => panic!("the outer call returned before its nested call"),
        spawned = spawned => spawned.unwrap(),
    }
    assert!(
        tokio::time::timeout(Duration::from_millis(100), call)
            .await
            .is_err(),
        "the outer call returned before its nested call"
    );
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn release_waits_for_the_last_nested_call() {
    let (_server, _proxy, managers) = both().await;
    for locks in &managers {
        let (notify_spawned, spawned) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let mut call = Box::pin(spawn_pending_nested_call(locks, 1, notify_spawned, ended));
        assert_still_pending(&mut call, spawned).await;
        assert!(
            locks
                .lock("order:1", Duration::from_secs(1))
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_busy()
        );
        end.send(()).unwrap();
        call.await.unwrap().await.unwrap().unwrap();
        let next = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(next.release().await, ReleaseOutcome::Released);

        // If the outer call is dropped, the remaining nested call releases the lock.
        let (notify_spawned, spawned) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let mut call = Box::pin(spawn_pending_nested_call(locks, 1, notify_spawned, ended));
        assert_still_pending(&mut call, spawned).await;
        drop(call);
        end.send(()).ok();
        let next = hold(locks.lock("order:1", TTL).wait(PATIENCE)).await;
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    }
}

/// The body returns a pending nested call. If the outer call waited for that call without a limit,
/// it would never return (guarantee 7).
mod returned_nested_call {
    use std::pin::Pin;

    use lock_runtime::OnDrop;
    use tests::managers::both;

    use super::*;

    /// A pending nested call that a body returns.
    type NestedCall = Pin<Box<dyn Future<Output = Result<(), LockError>> + Send>>;

    #[redis_lock(key = "order:<id>", ttl = "3s", manager = locks, on_cancel = release)]
    async fn nested(locks: LockManager, id: u64) -> Result<(), LockError> {
        std::future::pending().await
    }

    fn start_nested_call(locks: &LockManager, id: u64) -> NestedCall {
        let mut nested: NestedCall = Box::pin(nested(locks.clone(), id));
        assert!(poll_once(nested.as_mut()).is_pending());
        nested
    }

    #[redis_lock(key = "order:<id>", ttl = "3s", manager = locks, returns_future)]
    async fn plain(locks: &LockManager, id: u64) -> Result<NestedCall, LockError> {
        Ok(start_nested_call(locks, id))
    }

    #[redis_lock(key = "order:<id>", ttl = "3s", renew, manager = locks, returns_future)]
    async fn renewed(locks: &LockManager, id: u64) -> Result<NestedCall, LockError> {
        Ok(start_nested_call(locks, id))
    }

    async fn returns_within_a_ttl(
        call: impl Future<Output = Result<NestedCall, LockError>>,
    ) -> NestedCall {
        let called = tokio::time::Instant::now();
        let output = tokio::time::timeout(PATIENCE, call)
            .await
            .expect("the outer call returns")
            .unwrap();
        assert!(
            called.elapsed() < Duration::from_secs(8),
            "{:?} with a ttl of 3 s",
            called.elapsed()
        );
        output
    }

    async fn is_free(locks: &LockManager) -> bool {
        match locks.lock("order:1", TTL).acquire(OnDrop::Release).await {
            Ok(guard) => guard.release().await == ReleaseOutcome::Released,
            Err(error) => {
                assert!(error.is_busy(), "{error}");
                false
            }
        }
    }

    #[tokio::test]
    async fn outer_call_returns_within_about_one_ttl() {
        let check = async |locks: &LockManager| {
            let output = returns_within_a_ttl(plain(locks, 1)).await;
            eventually("the lease expires", PATIENCE, async || is_free(locks).await).await;
            drop(output);
        };
        let (_server, [redis, memory]) = both().await;
        tokio::join!(check(&redis), check(&memory));
    }

    #[tokio::test]
    async fn nested_call_returned_by_the_body_keeps_the_lock_until_dropped() {
        let check = async |locks: &LockManager| {
            let output = returns_within_a_ttl(renewed(locks, 1)).await;
            assert!(
                !is_free(locks).await,
                "the lock was released while a nested call was pending"
            );
            drop(output);
            eventually("the key is released", PATIENCE, async || {
                is_free(locks).await
            })
            .await;
        };
        let (server, [redis, memory]) = both().await;
        tokio::join!(check(&redis), check(&memory));
        eventually("the key is gone", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn outer_call_returns_after_exactly_one_ttl() {
        let locks = LockManager::in_memory();
        let called = tokio::time::Instant::now();
        let output = tokio::time::timeout(PATIENCE, renewed(&locks, 1))
            .await
            .expect("the outer call returns");
        drop(output.unwrap());
        assert!(
            (2_990..3_010).contains(&called.elapsed().as_millis()),
            "{:?}",
            called.elapsed()
        );
        assert!(is_free(&locks).await);
    }
}

/// Covers guarantee 7 (re-entrancy) and guarantee 5 (bounded time and memory).
#[tokio::test(start_paused = true)]
async fn release_immediately_follows_the_last_nested_call() {
    #[redis_lock(key = "order:1", ttl = "60s", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        let locks = locks.clone();
        let mut callee = Box::pin(async move { inner(&locks, 1, &OverlapCheck::default()).await });
        assert!(poll_once(callee.as_mut()).is_pending());
        tokio::spawn(callee);
        Ok(())
    }

    let began = tokio::time::Instant::now();
    outer(&LockManager::in_memory()).await.unwrap();
    assert_eq!(began.elapsed(), Duration::from_millis(5));
}
