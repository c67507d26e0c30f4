//! Guarantee 5: on a healthy server, no call leaves an entry in Redis's tracking table.
//!
//! Redis remembers each key that a connection with `CLIENT TRACKING` reads, until that key is
//! written. An absent key may never be written, so each case here has keys of its own.

mod blocked_runtime;
mod inspection;
mod scene;

use std::time::Duration;

use lock_runtime::{
    Key, LockError, LockErrorKind, LockGuard, OnDrop, OnLost, ReleaseOutcome, redis_lock,
};
use tests::locks::hold;
use tests::locks::{TTL, expect_busy, lock_exclusive, two_processes};
use tests::monitor::Monitor;
use tests::poll::drop_after;
use tests::{PATIENCE, eventually};

use self::scene::{Deployment, Scene};

#[redis_lock(key = Key::verbatim(&scene.key), ttl = "30s", manager = scene.locks, release = background)]
async fn released_in_background(scene: &Scene<'_>) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn calls_for_free_keys_leave_no_entry() {
    for on in Deployment::all().await {
        on.each_mode("release", async |scene| {
            release(scene.request().acquire(OnDrop::Release).await).await;
        })
        .await;
        on.each_mode("wait, renew and extend", async |scene| {
            let guard = hold(scene.request().wait(PATIENCE).renew()).await;
            guard.extend(TTL * 2).await.unwrap();
            release(Ok(guard)).await;
        })
        .await;
        on.each_mode("drop", async |scene| {
            drop(hold(scene.request()).await);
        })
        .await;
        on.each_mode("hold_at_least", async |scene| {
            release(
                scene
                    .request()
                    .hold_at_least(TTL)
                    .acquire(OnDrop::Release)
                    .await,
            )
            .await;
        })
        .await;
        on.each_mode("a body that watches its lease", async |scene| {
            let request = scene.request().on_lost(OnLost::Cancel);
            let run = request.run_with_lease(async |_| scene.wait_until_watched().await);
            run.await.unwrap();
        })
        .await;
        on.once("the attribute", async |scene| {
            released_in_background(scene).await.unwrap();
        })
        .await;
    }
}

#[tokio::test]
async fn calls_for_held_keys_leave_no_entry() {
    for on in Deployment::all().await {
        on.each_mode("busy", async |scene| {
            let holder = scene.hold_elsewhere().await;
            expect_busy(scene.request().acquire(OnDrop::Release).await);
            expect_busy(
                scene
                    .request()
                    .wait(Duration::from_millis(5))
                    .acquire(OnDrop::Release)
                    .await,
            );
            release(Ok(holder)).await;
        })
        .await;
        on.each_mode("waiting for another process", async |scene| {
            let holder = scene.hold_elsewhere().await;
            let waiter = tokio::spawn(scene.request().wait(PATIENCE).acquire(OnDrop::Release));
            scene.wait_until_watched().await;
            release(Ok(holder)).await;
            release(waiter.await.unwrap()).await;
        })
        .await;
        on.each_mode("waiting for the same process", async |scene| {
            let holder = scene.hold().await;
            let waiter = tokio::spawn(scene.request().wait(PATIENCE).acquire(OnDrop::Release));
            tokio::task::yield_now().await;
            release(Ok(holder)).await;
            release(waiter.await.unwrap()).await;
        })
        .await;
    }
}

#[tokio::test]
async fn calls_for_lost_leases_leave_no_entry() {
    for on in Deployment::all().await {
        on.each_mode("release", async |scene| {
            let outcome = scene.hold_and_delete().await.release().await;
            assert_eq!(outcome, ReleaseOutcome::NotHeld);
        })
        .await;
        on.each_mode("drop", async |scene| drop(scene.hold_and_delete().await))
            .await;
        on.each_mode("release after a reader has the key", async |scene| {
            let guard = scene.hold_and_delete().await;
            let _token = scene.read_elsewhere().await.detach();
            assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        })
        .await;
        on.each_mode("hand-off", async |scene| {
            let guard = scene.hold_and_delete().await;
            let waiter = tokio::spawn(scene.request().wait(PATIENCE).acquire(OnDrop::Release));
            tokio::task::yield_now().await;
            assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
            release(waiter.await.unwrap()).await;
        })
        .await;
        // `detach` sends nothing, so no release can remove what the call has left.
        on.each_mode("extend", async |scene| {
            let guard = scene.hold_and_delete().await;
            let error = guard.extend(TTL).await.unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::Lost);
            drop(guard.detach());
        })
        .await;
        on.each_mode("lost", async |scene| {
            let guard = scene.hold_and_delete().await;
            guard.lost().await;
            drop(guard.detach());
        })
        .await;
    }
}

/// The cleanup of a request that was rejected, as it is with `NOSCRIPT`, can leave an entry. The manual
/// states that limit.
#[tokio::test]
async fn cancelled_calls_leave_no_entry() {
    for on in Deployment::all().await {
        for server in on.servers() {
            server.load_scripts().await;
        }
        on.each_mode("acquire", async |scene| {
            assert!(
                drop_after(scene.request().acquire(OnDrop::Release), 1)
                    .await
                    .is_pending()
            );
        })
        .await;
        on.each_mode("wait", async |scene| {
            let _token = scene.hold_elsewhere().await.detach();
            tokio::select! {
                _ = scene.request().wait(PATIENCE).acquire(OnDrop::Release) => panic!("the wait ended"),
                () = scene.wait_until_watched() => {}
            }
        })
        .await;
        on.each_mode("release", async |scene| {
            let release = scene.hold().await.release();
            assert!(drop_after(release, 1).await.is_pending());
        })
        .await;
    }
}

/// A waiter's script also writes to the keys that are absent, which must not notify that waiter.
#[tokio::test]
async fn multi_key_waiter_does_not_wake_itself() {
    let (server, locks, other_process) = two_processes().await;
    server.load_scripts().await;
    let holder = lock_exclusive(&other_process, "b").await.unwrap();
    let monitor = Monitor::attach(&server);
    let request = locks.lock_all(["a", "b"], TTL);
    expect_busy(
        request
            .wait(Duration::from_millis(300))
            .acquire(OnDrop::Release)
            .await,
    );
    let sent = monitor.wire().await;
    let attempts = sent.iter().filter(|sent| sent.is_script_on("lock:a"));
    assert!((1..=4).contains(&attempts.count()), "{sent:?}");
    release(Ok(holder)).await;
    eventually("no entry is left", PATIENCE, async || {
        server.tracked_keys().await == 0
    })
    .await;
}

async fn release(guard: Result<LockGuard, LockError>) {
    assert_eq!(guard.unwrap().release().await, ReleaseOutcome::Released);
}
