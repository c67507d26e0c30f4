//! `connect_lazy` creates a manager while Redis is down (guarantee 9).

use std::time::Duration;

use lock_runtime::{LockErrorKind, LockManager, OnDrop};
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::server::RedisServer;
use tests::{PATIENCE, events, eventually};

const TTL: Duration = Duration::from_mins(1);

/// Calls are `Unavailable` until the server starts, and then the first call succeeds
/// (guarantees 4 and 9).
#[tokio::test]
async fn first_call_succeeds_once_the_server_is_up() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let server =
        RedisServer::start_with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"])
            .await;
    server.kill().await;
    let locks = patient().connect_lazy(&server.url()).unwrap();
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error}");
    events
        .wait_for(|event| event.field("outcome") == "not_reached")
        .await;
    server.restart().await;
    let guard = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .expect("the first call after the restart should succeed");
    assert!(server.exists("lock:order:1").await);
    guard.release().await;
    // The manager warns about unsafe server settings even though it connected only after it was
    // created.
    events
        .wait_for(|event| event.field("danger") == "evicts")
        .await;
}

/// An invalid URL fails immediately, because retrying cannot fix it (guarantee 4).
#[test]
fn connect_lazy_validates_the_url_without_a_runtime() {
    let error = LockManager::connect_lazy("http://127.0.0.1").unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Connect);
    drop(LockManager::connect_lazy("redis://127.0.0.1:1").unwrap());
}

#[tokio::test]
async fn connect_lazy_succeeds_while_all_quorum_servers_are_down() {
    let mut servers = Vec::new();
    for _ in 0..3 {
        servers.push(RedisServer::start().await);
    }
    let ports: Vec<_> = servers
        .iter()
        .map(|server| format!("127.0.0.1:{}", server.port()))
        .collect();
    for server in &servers {
        server.kill().await;
    }
    let locks = LockManager::connect_lazy(&format!("redis+quorum://{}", ports.join(","))).unwrap();
    assert!(
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_unavailable()
    );
    for server in &servers[..2] {
        server.restart().await;
    }
    let mut guard = None;
    eventually("a majority grants the lock", PATIENCE, async || {
        guard = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .ok();
        guard.is_some()
    })
    .await;
}
