//! Which calls re-enter their caller's lease, and which do not.

use std::time::{Duration, Instant};

use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, redis_lock,
};
use tests::locks::hold;
use tests::server::RedisServer;

use super::{OverlapCheck, TTL, both, inner, outer};

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_call_reenters_without_a_redis_command() {
    let (_server, proxy, managers) = both().await;
    for locks in &managers {
        drop(proxy.take_commands());
        let (outer_token, nested_token) = outer(locks, 1, &OverlapCheck::default()).await.unwrap();
        assert_eq!(
            outer_token, nested_token,
            "the nested call must see the outer token"
        );
    }
    let (_server, proxy, [locks, _]) = both().await;
    drop(proxy.take_commands());
    outer(&locks, 1, &OverlapCheck::default()).await.unwrap();
    assert_eq!(
        proxy.take_commands().len(),
        2,
        "SET and EVALSHA of the outer call"
    );
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
async fn recurse(locks: &LockManager, id: u64, depth: u32) -> Result<u32, LockError> {
    if depth == 0 {
        return Ok(0);
    }
    Ok(1 + Box::pin(recurse(locks, id, depth - 1)).await?)
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn recursive_calls_reenter_at_every_depth() {
    let (server, _proxy, managers) = both().await;
    for locks in &managers {
        assert_eq!(recurse(locks, 1, 10).await.unwrap(), 10);
        assert!(!server.exists("lock:order:1").await);
    }
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
async fn spawns(locks: &LockManager, id: u64) -> Result<bool, LockError> {
    let task = tokio::spawn({
        let locks = locks.clone();
        async move { inner(&locks, id, &OverlapCheck::default()).await }
    });
    Ok(task.await.unwrap().unwrap_err().is_busy())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn spawned_task_does_not_reenter() {
    let (_server, _proxy, managers) = both().await;
    for locks in &managers {
        assert!(spawns(locks, 1).await.unwrap());
    }
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
async fn acquire_guard_in_body(locks: &LockManager, id: u64) -> Result<bool, LockError> {
    let again = locks
        .lock(Key::verbatim(format!("order:{id}")), Duration::from_secs(1))
        .acquire(OnDrop::Release)
        .await;
    Ok(again.unwrap_err().is_busy())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn guard_acquired_in_a_body_does_not_reenter() {
    let (_server, _proxy, managers) = both().await;
    for locks in &managers {
        assert!(acquire_guard_in_body(locks, 1).await.unwrap());
    }
}

#[redis_lock(key = "order:<id>", ttl = "3s", manager = locks)]
async fn nest_after_expiry(locks: &LockManager, id: u64) -> Result<(), LockError> {
    tokio::time::sleep(Duration::from_millis(3_100)).await;
    let started = Instant::now();
    let error = inner(locks, id, &OverlapCheck::default())
        .await
        .unwrap_err();
    assert!(error.kind() == LockErrorKind::Reentrant, "{error}");
    assert!(error.to_string().contains("lock:order:"), "{error}");
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
    Ok(())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn lost_lease_cannot_be_reentered() {
    let (_server, _proxy, [redis, memory]) = both().await;
    let (one, other) = tokio::join!(nest_after_expiry(&redis, 1), nest_after_expiry(&memory, 1));
    one.and(other).unwrap();
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
async fn nested(
    locks: &LockManager,
    id: u64,
    server: Option<&RedisServer>,
) -> Result<(), LockError> {
    #[redis_lock(key = "stock:<id>", ttl = "60s", manager = locks)]
    async fn other(
        locks: &LockManager,
        id: u64,
        server: Option<&RedisServer>,
    ) -> Result<(), LockError> {
        if let Some(server) = server {
            assert_eq!(server.keys("lock:*").await.len(), 2);
        }
        // The outer lock can still be re-entered from inside a different lock.
        inner(locks, id, &OverlapCheck::default()).await.map(drop)
    }
    other(locks, id, server).await
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_locks_on_different_keys_are_both_released() {
    let (server, _proxy, [redis, memory]) = both().await;
    nested(&redis, 1, Some(&server)).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
    nested(&memory, 1, None).await.unwrap();
    for key in ["order:1", "stock:1"] {
        assert_eq!(
            hold(memory.lock(key, TTL)).await.release().await,
            ReleaseOutcome::Released
        );
    }
}

/// If a nested call cannot re-enter, the error names that call and not the holder (guarantee 4).
#[tokio::test]
async fn reentry_error_names_the_nested_function() {
    #[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
    async fn pay(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks)]
    async fn checkout(locks: &LockManager, id: u64) -> Result<(), LockError> {
        assert!(locks.faults().unwrap().take_away("order:7"));
        pay(locks, id).await
    }
    let error = checkout(&LockManager::in_memory(), 7).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Lost, "{error}");
    assert!(error.function().unwrap().ends_with("::pay"), "{error}");
}

/// Locks the same key on two managers. The managers have separate backends, so the two locks are
/// independent.
#[redis_lock(key = "order:<id>", ttl = "60s", manager = one)]
async fn lock_on_two_managers(
    one: &LockManager,
    other: &LockManager,
    id: u64,
) -> Result<(), LockError> {
    inner(other, id, &OverlapCheck::default()).await.map(drop)
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn call_on_another_manager_does_not_reenter() {
    let (_server, proxy, [redis, memory]) = both().await;
    drop(proxy.take_commands());
    lock_on_two_managers(&memory, &redis, 1).await.unwrap();
    assert_eq!(proxy.take_commands().len(), 2);
}
