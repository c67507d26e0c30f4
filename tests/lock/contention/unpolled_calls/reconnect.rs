//! The parked calls were waiting for a new connection.

use std::time::Duration;

use futures_util::StreamExt as _;
use lock_runtime::LockManager;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::sentinels::{ScriptedSentinel, url_of_scripted};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{batch, spawn_call};

/// The consumer of a batch backs off after its first error, while the server restarts.
async fn assert_first_call_reconnects(server: &RedisServer, locks: &LockManager) {
    server.kill().await;
    eventually("the connection is closed", PATIENCE, async || {
        locks.inspect("other").await.is_err()
    })
    .await;
    let mut results = batch(locks, 0..8, Duration::ZERO);
    assert!(results.next().await.unwrap().unwrap_err().is_unavailable());
    server.restart().await;

    let first_call = spawn_call(locks, "other", Duration::ZERO);
    drop(first_call.await.unwrap().expect("the server is back"));
}

#[tokio::test]
async fn first_call_after_a_restart_succeeds() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    assert_first_call_reconnects(&server, &locks).await;
}

#[tokio::test]
async fn first_call_after_a_restart_succeeds_with_sentinel() {
    let server = RedisServer::start().await;
    let sentinels = [ScriptedSentinel::start(server.port()).await];
    // Each search for the primary lasts most of this timeout.
    let builder = patient().response_timeout(Duration::from_secs(2));
    let locks = builder.connect(&url_of_scripted(&sentinels)).await.unwrap();
    assert_first_call_reconnects(&server, &locks).await;
}

/// Guarantee 13.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_callers_open_one_connection() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    for round in 0..20 {
        proxy.cut();
        eventually("the connection is closed", PATIENCE, async || {
            !locks.topology().servers[0].is_connected
        })
        .await;
        let before = proxy.accepted();
        let inspect = |_| {
            let locks = locks.clone();
            tokio::spawn(async move { locks.inspect("order:1").await })
        };
        for call in (0..50).map(inspect).collect::<Vec<_>>() {
            call.await.unwrap().unwrap();
        }
        assert_eq!(proxy.accepted() - before, 1, "round {round}");
    }
}
