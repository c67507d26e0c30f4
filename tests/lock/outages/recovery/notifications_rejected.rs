//! The server temporarily rejects `CLIENT TRACKING` or `SUBSCRIBE`.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient, patient_behind_a_proxy};
use tests::poll::poll_once;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, acquire_order, is_tracking};

const BUSY: &str =
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

/// If Redis rejects `CLIENT TRACKING` with `BUSY`, the manager retries it. The waiter is then
/// woken by a notification instead of polling (guarantee 9).
#[tokio::test]
async fn waiter_stops_polling_once_tracking_is_accepted() {
    let (server, proxy, locks) = behind_a_proxy().await;
    server.set_px(KEY, "someone else", 60_000).await;
    proxy.next_where(is_tracking, Fault::error(BUSY));
    let waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    proxy.wait_for_where(is_tracking).await;
    drop(proxy.take_commands());
    proxy.wait_for_where(is_tracking).await;
    proxy
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    drop(proxy.take_commands());
    // A polling waiter would send several requests in this time.
    tokio::time::sleep(Duration::from_millis(700)).await;
    let requests = proxy
        .commands()
        .iter()
        .filter(|command| command.is_script_on(KEY))
        .count();
    assert!(requests <= 1, "sent {requests} requests");
    server.del(KEY).await;
    waiter.await.unwrap().unwrap().release().await;
}

/// If Redis rejects the wait queue's `SUBSCRIBE` with `BUSY`, the manager retries it
/// (guarantee 9).
#[tokio::test]
async fn waiter_joins_the_queue_once_subscribe_is_accepted() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.next("SUBSCRIBE", Fault::error(BUSY));
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.wait_for("SUBSCRIBE").await;
    server.set_px(KEY, "someone else", 60_000).await;
    eventually("a caller waits in the queue", PATIENCE, async || {
        let waiter = tokio::spawn(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        proxy
            .wait_for_where(|command| command.is_script_on(KEY))
            .await;
        round_trip(&locks).await;
        let waits = server.exists("queue:{lock:order:1}").await;
        waiter.abort();
        drop(waiter.await);
        drop(proxy.take_commands());
        waits
    })
    .await;
}

/// Acquires and releases an unrelated lock. Redis replies in order, so all earlier requests on
/// the manager's connection have then received their replies.
async fn round_trip(locks: &LockManager) {
    hold(locks.lock("order:2", TTL)).await.release().await;
}

/// A holder detects that its key was deleted, even if Redis rejected the first `CLIENT
/// TRACKING` with `BUSY` (guarantee 4).
#[tokio::test]
async fn holder_detects_loss_once_tracking_is_accepted() {
    let (server, proxy, locks) = behind_a_proxy().await;
    let guard = acquire_order(&locks).await.unwrap();
    proxy.next_where(is_tracking, Fault::error(BUSY));
    let mut lost = pin!(guard.lost());
    assert!(poll_once(lost.as_mut()).is_pending());
    proxy.wait_for_where(is_tracking).await;
    server.del(KEY).await;
    tokio::time::timeout(PATIENCE, lost)
        .await
        .expect("the loss is detected before the ttl elapses");
    assert!(guard.is_lost());
}

/// `NOPERM` is a permanent error, so the manager does not send `CLIENT TRACKING` again
/// (guarantee 5).
#[tokio::test]
async fn tracking_is_not_retried_after_noperm() {
    // Use long timeouts, so that the manager opens no spare connection, which would send its
    // own `CLIENT TRACKING`.
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    server.set_px(KEY, "someone else", 60_000).await;
    proxy.every_where(
        is_tracking,
        Fault::error("NOPERM this user has no permissions to run 'client|tracking'"),
    );
    let waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    eventually("the waiter polls", PATIENCE, async || {
        proxy
            .commands()
            .iter()
            .filter(|command| command.is_script_on(KEY))
            .count()
            >= 4
    })
    .await;
    let requests = proxy
        .commands()
        .iter()
        .filter(|command| is_tracking(command))
        .count();
    assert!(requests <= 1, "requested tracking {requests} times");
    server.del(KEY).await;
    waiter.await.unwrap().unwrap().release().await;
}
