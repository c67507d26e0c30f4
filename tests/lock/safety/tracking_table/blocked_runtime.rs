//! If a guard is dropped and its runtime then blocks, the background thread sends a copy of the
//! release. The original arrives later, and finds no key.

use std::thread;

use lock_runtime::LockGuard;
use tests::locks::lock_exclusive;
use tests::managers::{behind_a_proxy, patient};
use tests::proxy::{Command, Flow};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::scene::{Deployment, enable_tracking};

/// Drops the guard, and blocks this runtime until another thread has released the lock.
fn drop_and_block(servers: &[RedisServer], guard: LockGuard) {
    let key = guard.key().to_owned();
    drop(guard);
    let is_released = async || {
        let mut keys = Vec::new();
        for server in servers {
            keys.extend(server.keys(&key).await);
        }
        keys.is_empty()
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(eventually("the lock is released", PATIENCE, is_released));
        });
    });
}

#[tokio::test]
async fn overtaken_release_leaves_no_entry() {
    for on in Deployment::all().await {
        on.each_mode("drop", async |scene| {
            drop_and_block(on.servers(), scene.hold().await);
            // This request follows the original release on its connection.
            let other = format!("{}:other", scene.key);
            scene.locks.inspect(&other).await.unwrap();
        })
        .await;
    }
}

#[tokio::test]
async fn overtaken_release_leaves_no_entry_if_eval_is_renamed() {
    let servers = [RedisServer::start_with(&["--rename-command", "EVAL", ""]).await];
    let locks = patient().connect(&servers[0].url()).await.unwrap();
    enable_tracking(&servers[0], &locks).await;
    // Removes the script that `lost()` has loaded.
    servers[0].script_flush().await;
    lock_exclusive(&locks, "first")
        .await
        .unwrap()
        .release()
        .await;

    drop_and_block(&servers, lock_exclusive(&locks, "job").await.unwrap());
    // This request follows the original release on its connection.
    locks.inspect("other").await.unwrap();
    eventually("no entry is left", PATIENCE, async || {
        servers[0].tracked_keys().await == 0
    })
    .await;
}

/// Guarantee 13.
#[tokio::test]
async fn overtaken_release_is_followed_by_no_command_without_tracking_or_on_a_slow_server() {
    for is_tracked_and_slow in [false, true] {
        let (server, proxy, locks) = behind_a_proxy().await;
        if is_tracked_and_slow {
            enable_tracking(&server, &locks).await;
        }
        let guard = lock_exclusive(&locks, "job").await.unwrap();
        drop_and_block(std::slice::from_ref(&server), guard);
        if is_tracked_and_slow {
            proxy.refuse_new_connections();
            proxy.replies(Flow::Hold);
            locks.inspect("other").await.unwrap_err();
            proxy.pass();
        }
        // The first reply follows that of the release, and the second request any reaction to it.
        for _ in 0..2 {
            locks.inspect("other").await.unwrap();
        }
        let is_upload = |sent: &Command| sent.is("EVAL") && sent.is_script_on("lock:job");
        assert!(!proxy.commands().iter().any(is_upload));
    }
}
