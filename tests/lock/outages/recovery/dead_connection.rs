//! A firewall or NAT has dropped a connection without notifying the client.

use std::time::{Duration, Instant};

use lock_runtime::{Key, LockError, LockManager, OnDrop, ReleaseOutcome};
use tests::managers::{behind_a_proxy, patient};
use tests::monitor::Monitor;
use tests::process::one_at_a_time;
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, acquire_order, is_tracking, lock_and_release};

/// A spare connection replaces the dead one well before the response timeout, and the request
/// is resent on it (guarantee 5).
#[tokio::test]
async fn calls_succeed_on_a_spare_connection() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    lock_and_release(&locks).await;
    proxy.black_hole_existing();
    let guard = acquire_order(&locks).await.expect("the server is healthy");
    proxy.black_hole_existing();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    proxy.black_hole_existing();
    // The background release of a dropped guard must also recover from a dead connection.
    drop(acquire_order(&locks).await.expect("the server is healthy"));
    proxy.black_hole_existing();
    lock_and_release(&locks).await;
    locks.shutdown(PATIENCE).await.unwrap();
}

/// If the connection is dead, `LockManager::list` resends its request on a spare connection
/// (guarantee 5).
#[tokio::test]
async fn listing_locks_succeeds_on_a_spare_connection() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    let _held = acquire_order(&locks).await.unwrap();
    proxy.black_hole_existing();
    assert_eq!(locks.list("*").await.unwrap().locks.len(), 1);
}

/// The replacement connection is not mistaken for another dead one (guarantee 5).
#[tokio::test]
async fn dead_connection_is_replaced_only_once() {
    // The manager opens a spare connection after a third of the response timeout without a
    // reply. Even a busy machine replies sooner.
    let timeout = Duration::from_secs(9);
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let locks = patient()
        .response_timeout(timeout)
        .connect(&proxy.url())
        .await
        .unwrap();
    lock_and_release(&locks).await;
    proxy.black_hole_existing();
    let before = proxy.accepted();
    let guard = acquire_order(&locks).await.expect("the server is healthy");
    guard.extend(TTL * 2).await.unwrap();
    // Count the connections before the release, because the cleanup after the release opens one
    // more on the background thread.
    assert_eq!(proxy.accepted() - before, 1);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Pipelined requests are all resent on one spare connection (guarantee 5).
#[tokio::test]
async fn concurrent_calls_share_one_spare_connection() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    lock_and_release(&locks).await;
    proxy.black_hole_existing();
    let before = proxy.accepted();
    let calls = (0..64).map(|n| {
        tokio::spawn(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release),
        )
    });
    for call in calls.collect::<Vec<_>>() {
        let guard = call.await.unwrap().expect("the server is healthy");
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    // At most two connections are opened: one for this runtime and one for the background
    // thread.
    assert!(
        proxy.accepted() - before <= 2,
        "{} connections",
        proxy.accepted() - before
    );
}

/// A sleeping waiter retries when the holder's key expires. It then detects that its connection
/// is dead, and still acquires the lock (guarantee 5).
#[tokio::test]
async fn waiters_acquire_despite_a_dead_connection() {
    let (server, proxy, locks) = behind_a_proxy().await;
    server.set_px(KEY, "someone else", 1_500).await;
    // Each waiter releases its own lock, because a busy machine may serve them in any order.
    let waiter = |locks: LockManager| async move {
        let guard = locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
            .await?;
        Ok::<_, LockError>(guard.release().await)
    };
    let waiters: Vec<_> = (0..3)
        .map(|_| tokio::spawn(waiter(locks.clone())))
        .collect();
    proxy.wait_for_where(is_tracking).await;
    proxy.black_hole_existing();
    for waiter in waiters {
        let released = waiter
            .await
            .unwrap()
            .expect("the key is free and the server healthy");
        assert_eq!(released, ReleaseOutcome::Released);
    }
}

/// A `SET` is delayed in the network, so the manager resends it on a spare connection and
/// acquires the lock. The original `SET` reaches Redis after the release, and the key that it
/// creates is deleted (guarantee 3).
#[tokio::test]
async fn resent_acquisition_leaves_no_key_if_the_original_arrives_late() {
    let (server, proxy, locks) = behind_a_proxy().await;
    proxy.next("SET", Fault::HoldRequest);
    let guard = acquire_order(&locks)
        .await
        .expect("the request is resent on a spare connection");
    let monitor = Monitor::attach(&server);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    proxy.release();
    monitor
        .wait_for(|command| command.is("SET") && !command.in_script())
        .await;
    eventually("the late key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
    locks.shutdown(PATIENCE).await.unwrap();
}

/// A connection that keeps delivering replies is busy, not dead. Spare connections would only
/// add load (guarantee 5).
#[tokio::test]
async fn heavy_load_opens_at_most_one_spare_connection_per_second() {
    let _busy = one_at_a_time().await;
    let (_server, proxy, locks) = behind_a_proxy().await;
    lock_and_release(&locks).await;
    let before = proxy.accepted();
    let began = Instant::now();
    let calls = (0..5_000).map(|n| {
        tokio::spawn(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release),
        )
    });
    let mut held = Vec::new();
    for call in calls.collect::<Vec<_>>() {
        // Some calls may time out on a busy machine.
        held.extend(call.await.unwrap());
    }
    assert!(!held.is_empty());
    // Allows one spare connection per second, for a runtime that was too busy to read the first
    // replies.
    let most = began.elapsed().as_millis() / 1_000 + 1;
    assert!(
        u128::from(proxy.accepted() - before) <= most,
        "{} connections",
        proxy.accepted() - before
    );
}

/// If a server replies slowly but within the response timeout, the manager does not keep
/// replacing its connection. The test's timeout is long enough for a busy machine
/// (guarantee 5).
#[tokio::test]
async fn manager_does_not_keep_reconnecting_to_a_slow_server() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let timeout = Duration::from_secs(7);
    let locks = LockManager::builder()
        .response_timeout(timeout)
        .connect(&proxy.url())
        .await
        .unwrap();
    lock_and_release(&locks).await;
    let before = proxy.accepted();
    // Delay replies by slightly more than a third of the response timeout, which is how long
    // the manager waits before it opens a spare connection.
    proxy.replies(Flow::Delay(Duration::from_millis(2_500)));
    for _ in 0..2 {
        lock_and_release(&locks).await;
    }
    assert!(
        proxy.accepted() - before <= 3,
        "{} connections",
        proxy.accepted() - before
    );
}
