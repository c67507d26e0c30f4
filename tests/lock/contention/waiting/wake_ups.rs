//! What wakes a waiter (guarantee 10).

use std::time::Duration;

use lock_runtime::{OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::poll::poll_once;
use tests::proxy::{Command, Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::slow_clock::{BEFORE_FALLBACK_POLL, SlowClock};
use super::{SLACK, TTL, held_elsewhere, spawn_waiter, take, wait_until_asleep};

/// Asserts that a sleeping waiter acquires the lock after the `free` callback has removed the
/// key, and does so before its next periodic retry (the fallback poll).
async fn assert_woken_by(free: impl AsyncFn(&RedisServer, &Proxy)) {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let clock = SlowClock::start();
    let waiter = spawn_waiter(&locks, Duration::from_secs(20));
    wait_until_asleep(&proxy, &locks).await;
    free(&server, &proxy).await;
    let (guard, _) = clock
        .within(BEFORE_FALLBACK_POLL, waiter)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some(guard.token())
    );
    assert!(
        guard.remaining() > Duration::from_secs(20),
        "the lease starts at the successful attempt"
    );
}

#[tokio::test]
async fn del_by_another_client_wakes_the_waiter() {
    assert_woken_by(async |server, _| assert!(server.del("lock:order:1").await)).await;
}

#[tokio::test]
async fn release_by_another_manager_wakes_the_waiter() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let elsewhere = patient().connect(&server.url()).await.unwrap();
    let guard = take(&elsewhere).await.unwrap();
    let clock = SlowClock::start();
    let waiter = spawn_waiter(&locks, Duration::from_secs(20));
    wait_until_asleep(&proxy, &locks).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let _granted = clock
        .within(BEFORE_FALLBACK_POLL, waiter)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn flushall_wakes_the_waiter() {
    assert_woken_by(async |server, _| server.flush().await).await;
}

#[tokio::test]
async fn closed_connection_wakes_the_waiter() {
    // The notification is lost with the connection, so the waiter must retry on a new one.
    assert_woken_by(async |server, proxy| {
        proxy.replies(tests::proxy::Flow::Swallow);
        server.del("lock:order:1").await;
        proxy.cut();
        proxy.pass();
    })
    .await;
}

/// Redis may report an expiry late, so the waiter relies on the PTTL in its last reply.
#[tokio::test]
async fn waiter_retries_when_the_key_expires() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    // The proxy confirms tracking without enabling it, so Redis never reports the expiry.
    let enables_tracking = |command: &Command| command.words().contains(&"TRACKING".into());
    proxy.every_where(enables_tracking, Fault::Reply(b"+OK\r\n".to_vec()));
    let clock = SlowClock::start();
    server.set_px("lock:order:1", "another holder", 250).await;
    let waiter = spawn_waiter(&locks, Duration::from_secs(20));
    let _granted = clock
        .within(Duration::from_millis(250) + SLACK, waiter)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn each_release_wakes_the_next_waiter() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let waiters: Vec<_> = (0..5)
        .map(|_| spawn_waiter(&locks, Duration::from_secs(20)))
        .collect();
    wait_until_asleep(&proxy, &locks).await;
    server.del("lock:order:1").await;
    for waiter in waiters {
        drop(waiter.await.unwrap().unwrap());
    }
    eventually(
        "the last waiter has released the lock",
        PATIENCE,
        async || !server.exists("lock:order:1").await,
    )
    .await;
}

/// A waiter is overtaken while it is not polled. When it is polled again, it must watch the new
/// holder's lock instead of the previous holder's, so that it notices when the key is deleted
/// (guarantee 10).
#[tokio::test]
async fn overtaken_waiter_watches_the_new_holder() {
    let server = RedisServer::start().await;
    let timeout = Duration::from_secs(2);
    let a_while = Duration::from_millis(200);
    let locks = patient()
        .response_timeout(timeout)
        .connect(&server.url())
        .await
        .unwrap();
    let first = take(&locks).await.unwrap();
    let mut late = Box::pin(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    // Poll the waiter for 200 ms, because a waiter starts to watch the key of a holder in its own
    // process only after 100 ms.
    let _ = tests::clock::timeout(a_while, late.as_mut()).await;
    first.release().await;
    // This call overtakes the unpolled waiter after the response timeout.
    let _second = hold(locks.lock("order:1", TTL).wait(TTL)).await;
    tests::clock::sleep(a_while).await;
    assert!(poll_once(late.as_mut()).is_pending());
    server.del("lock:order:1").await;
    let next = tests::clock::timeout(PATIENCE, late)
        .await
        .expect("the waiter is notified that the lock is free");
    assert_eq!(next.unwrap().release().await, ReleaseOutcome::Released);
}
