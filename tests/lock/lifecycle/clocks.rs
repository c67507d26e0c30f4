//! Redis expires keys by its wall clock. These tests change that clock while leases are held.

use std::time::Duration;

use lock_runtime::{LockErrorKind, OnDrop, ReleaseOutcome};
use tests::clock::timeout;
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);

/// If the clock is set back, the key lasts too long. That is safe, and a release still hands the
/// lock to the next waiter (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_the_server_clock_back_preserves_leases_and_hand_offs() {
    let server = RedisServer::start_aof_with_clock().await;
    let ours = patient().connect(&server.url()).await.unwrap();
    let theirs = patient().connect(&server.url()).await.unwrap();
    let guard = hold(ours.lock("order:1", TTL).renew()).await;
    let waiter = tokio::spawn(
        theirs
            .lock("order:1", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    eventually("the waiter is queued", PATIENCE, async || {
        server.exists("queue:{lock:order:1}").await
    })
    .await;
    server.set_clock(|_| HOUR);
    // Wait until the clock change takes effect, because some server versions cache the time for a
    // few commands.
    let is_set = async || server.pttl("lock:order:1").await > 3_600_000;
    eventually("the server's clock has changed", PATIENCE, is_set).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let next = waiter.await.unwrap().unwrap();
    assert!(
        next.remaining() <= TTL,
        "the lease is valid for longer than its ttl: {:?}",
        next.remaining()
    );
    assert_eq!(
        ours.lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .kind(),
        LockErrorKind::Busy
    );
    assert_eq!(next.release().await, ReleaseOutcome::Released);
}

/// If the clock is set forward, the key expires early, and the holder is notified as for any other
/// loss (guarantee 4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_the_server_clock_forward_expires_leases_and_notifies_holders() {
    let server = RedisServer::start_aof_with_clock().await;
    server.set_clock(|_| HOUR);
    let locks = patient().connect(&server.url()).await.unwrap();
    let guard = hold(locks.lock("order:1", TTL).renew()).await;
    server.set_clock(|_| Duration::ZERO);
    let next = hold(locks.lock("order:1", TTL).wait(PATIENCE)).await;
    assert!(
        timeout(PATIENCE, guard.lost()).await.is_some(),
        "the holder was not notified of the loss"
    );
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(next.release().await, ReleaseOutcome::Released);
}
