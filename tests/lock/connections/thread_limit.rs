//! A process that cannot start another thread, and a URL with a host name, whose lookup needs one.

use std::fs;
use std::time::Duration;

use lock_runtime::{LockManager, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::thread_limit::{NoMoreThreads, ran_with_large_stacks};
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(10);

async fn lock_and_release(locks: &LockManager) {
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Guarantee 8, guarantee 9.
#[tokio::test]
async fn manager_reconnects_to_a_host_name_without_a_new_thread() {
    if ran_with_large_stacks().await {
        return;
    }
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let url = format!("redis://localhost:{}", proxy.port());
    let locks = patient().connect(&url).await.unwrap();
    let held = hold(locks.lock("order:2", TTL)).await;
    // The stack of a lookup that is still ending would become free later.
    eventually("the lookup's thread ends", PATIENCE, async || {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        !threads
            .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
            .any(|name| name.starts_with("lock-runtime-dn"))
    })
    .await;

    let no_more_threads = NoMoreThreads::begin();
    proxy.cut();
    lock_and_release(&locks).await;

    // Without an open connection, the background thread has to connect for this release.
    proxy.cut();
    drop(held);
    locks.shutdown(PATIENCE).await.unwrap();

    // A new manager has no earlier addresses, so it fails until a thread can be started.
    assert!(patient().connect(&url).await.is_err());
    drop(no_more_threads);
    lock_and_release(&patient().connect(&url).await.unwrap()).await;
    assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
}
