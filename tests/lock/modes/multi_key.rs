//! Multi-key locks: one call locks several keys atomically (guarantee 1).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{
    Key, KeyFault, LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, redis_lock,
};
use tests::locks::hold;
use tests::locks::{Backend, TTL, backends, behind_a_proxy, expect_busy, lock_all, lock_exclusive};
use tests::monitor::Monitor;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

mod each_key;
mod mixed_modes;
mod next_caller;

struct Line {
    sku: &'static str,
}

#[redis_lock(key = "stock:<line.sku>", for line in lines, ttl = "10s", manager = locks, lease = lock)]
async fn reserve(locks: &LockManager, lines: &[Line]) -> Result<Vec<String>, LockError> {
    Ok(lock.keys().map(str::to_owned).collect())
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn keys_are_sorted_and_deduplicated_and_an_empty_list_is_rejected() {
    for backend in backends().await {
        let lines = [Line { sku: "b" }, Line { sku: "a" }, Line { sku: "b" }];
        assert_eq!(
            reserve(&backend.locks, &lines).await.unwrap(),
            ["lock:stock:a", "lock:stock:b"]
        );
        let error = reserve(&backend.locks, &[]).await.unwrap_err();
        let Some(fault) = error.key_fault() else {
            panic!("{error}")
        };
        assert_eq!(fault, KeyFault::NoKeys, "{error}");
        assert_eq!(
            lock_exclusive(&backend.locks, "stock:a")
                .await
                .unwrap()
                .release()
                .await,
            ReleaseOutcome::Released
        );
    }
}

/// If one key is held, no key is acquired, and the `Busy` error names the held key (guarantees 1
/// and 4).
#[tokio::test]
async fn keys_are_acquired_all_or_none() {
    for backend in backends().await {
        let held = lock_exclusive(&backend.other_process, "stock:b")
            .await
            .unwrap();
        let error = expect_busy(lock_all(&backend.locks, &["stock:a", "stock:b", "stock:c"]).await);
        assert_eq!(error.key(), Some("lock:stock:b"));
        for free in ["stock:a", "stock:c"] {
            lock_exclusive(&backend.other_process, free)
                .await
                .expect("the rejected call must not hold any key")
                .release()
                .await;
        }
        held.release().await;
        let guard = lock_all(&backend.locks, &["stock:a", "stock:b", "stock:c"])
            .await
            .unwrap();
        for key in ["stock:a", "stock:b", "stock:c"] {
            expect_busy(lock_exclusive(&backend.other_process, key).await);
        }
        if let Some(server) = &backend.server {
            for key in guard.keys() {
                assert_eq!(server.get(key).await.as_deref(), Some(guard.token()));
            }
        }
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        lock_exclusive(&backend.other_process, "stock:c")
            .await
            .unwrap()
            .release()
            .await;
    }
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn acquire_and_release_cost_one_command_each() {
    let [backend, _] = backends().await;
    let monitor = Monitor::attach(backend.server.as_ref().unwrap());
    monitor.settled().await;
    drop(monitor.take());
    lock_all(&backend.locks, &["a", "b", "c"])
        .await
        .unwrap()
        .release()
        .await;
    let wire: Vec<_> = monitor
        .wire()
        .await
        .iter()
        .map(|command| command.args[0].clone())
        .collect();
    assert_eq!(wire, ["EVALSHA", "EVALSHA"]);
}

/// Two processes wait for the same keys in opposite orders. They do not deadlock, and no caller
/// holds only some of its keys (guarantee 10).
#[tokio::test]
async fn opposite_key_orders_do_not_deadlock() {
    for backend in backends().await {
        let holders = Arc::new(AtomicUsize::new(0));
        let tasks: Vec<_> = (0..12)
            .map(|n| {
                let locks = if n % 2 == 0 {
                    backend.locks.clone()
                } else {
                    backend.other_process.clone()
                };
                let holders = Arc::clone(&holders);
                tokio::spawn(async move {
                    for round in 0..4 {
                        let keys = if (n + round) % 3 == 0 {
                            ["x", "y"]
                        } else {
                            ["y", "x"]
                        };
                        let guard = hold(locks.lock_all(keys, TTL).wait(PATIENCE)).await;
                        assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0);
                        tokio::task::yield_now().await;
                        holders.fetch_sub(1, Ordering::SeqCst);
                        guard.release().await;
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
    }
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn call_is_limited_to_1000_distinct_keys() {
    for backend in backends().await {
        let keys: Vec<String> = (0..=1_000).map(|n| format!("n:{n}")).collect();
        let guard = hold(
            backend
                .locks
                .lock_all(keys[..1_000].iter().map(Key::verbatim), TTL),
        )
        .await;
        assert_eq!(guard.keys().len(), 1_000);
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        let error = backend
            .locks
            .lock_all(keys.iter().map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("more than 1000 keys"), "{error}");
        // Duplicates do not count towards the limit, and a key that follows them is still locked.
        let mut many = vec!["same"; 2_000];
        many.push("other");
        let guard = lock_all(&backend.locks, &many).await.unwrap();
        assert_eq!(
            guard.keys().collect::<Vec<_>>(),
            ["lock:other", "lock:same"]
        );
    }
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn release_deletes_the_remaining_keys_if_one_was_replaced_by_a_list() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let guard = lock_all(&backend.locks, &["a", "b", "c"]).await.unwrap();
    server.del("lock:b").await;
    let _: i64 = server.call(&["RPUSH", "lock:b", "a list"]).await;
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(server.keys("*").await, ["lock:b"]);
}

#[tokio::test]
async fn all_keys_are_renewed_and_extended_together() {
    let check_renewal = async |backend: Backend| {
        let request = backend
            .locks
            .lock_all(["a", "b"], Duration::from_secs(3))
            .renew();
        let guard = hold(request).await;
        tokio::time::sleep(Duration::from_millis(3_500)).await;
        assert!(!guard.is_lost());
        guard.extend(Duration::from_mins(1)).await.unwrap();
        let Some(server) = &backend.server else {
            return;
        };
        for key in ["lock:a", "lock:b"] {
            assert!(server.pttl(key).await > 50_000);
        }
        server.del("lock:b").await;
        let extended = guard.extend(Duration::from_secs(90)).await;
        assert!(
            extended
                .as_ref()
                .is_err_and(|error| error.kind() == LockErrorKind::Lost)
        );
        assert!(
            !server.exists("lock:b").await,
            "the extension recreated a deleted key"
        );
    };
    let [redis, memory] = backends().await;
    tokio::join!(check_renewal(redis), check_renewal(memory));
}

/// If the reply to the acquisition is lost, the cleanup deletes every key (guarantee 3).
#[tokio::test]
async fn lost_acquire_reply_leaves_no_keys() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = LockManager::builder()
        .connect_timeout(PATIENCE)
        .connect(&proxy.url())
        .await
        .unwrap();
    for name in ["EVALSHA", "EVAL"] {
        proxy.next(name, Fault::SwallowReply);
    }
    assert!(
        lock_all(&locks, &["a", "b"])
            .await
            .unwrap_err()
            .is_unavailable()
    );
    eventually("both keys are cleaned up", PATIENCE, async || {
        server.keys("*").await.is_empty()
    })
    .await;
}

#[redis_lock(key = "stock:<sku>", for sku in ["a", "b"], ttl = "10s", manager = locks)]
async fn lock_a_and_b(locks: &LockManager) -> Result<(), LockError> {
    lock_one(locks, "a").await?;
    // `lock_b_and_c` needs `b` and `c`. This function holds `b` but not `c`, so the nested call
    // cannot re-enter.
    let error = lock_b_and_c(locks).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Reentrant, "{error}");
    Ok(())
}

#[redis_lock(key = "stock:<sku>", ttl = "1s", manager = locks)]
async fn lock_one(locks: &LockManager, sku: &str) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "stock:<sku>", for sku in ["b", "c"], ttl = "1s", manager = locks)]
async fn lock_b_and_c(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_call_reenters_a_subset_of_the_keys() {
    for backend in backends().await {
        lock_a_and_b(&backend.locks).await.unwrap();
    }
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn rejected_multi_key_call_does_not_block_free_keys() {
    let (server, proxy, locks, _) = behind_a_proxy().await;
    server.set_px("lock:b", "another holder", 60_000).await;
    proxy.next("EVALSHA", Fault::DelayReply(Duration::from_millis(50)));
    let (several, one) = tokio::join!(lock_all(&locks, &["a", "b"]), lock_exclusive(&locks, "a"));
    assert_eq!(expect_busy(several).key(), Some("lock:b"));
    drop(one.expect("key `a` was never held"));
}

/// A multi-key call for `a` and `b` waits for another call's in-flight request for `b`. Meanwhile,
/// a call for the free key `a` must not get `Busy` (guarantee 4).
#[tokio::test]
async fn pending_multi_key_call_does_not_block_free_keys() {
    let (_server, proxy, locks, _) = behind_a_proxy().await;
    proxy.next("SET", Fault::DelayReply(Duration::from_millis(50)));
    let (other, several, one) = tokio::join!(
        lock_exclusive(&locks, "b"),
        lock_all(&locks, &["a", "b"]),
        lock_exclusive(&locks, "a")
    );
    assert_eq!(expect_busy(several).key(), Some("lock:b"));
    drop((
        other.expect("key `b` was free"),
        one.expect("key `a` was never held"),
    ));
}
