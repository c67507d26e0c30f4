//! Guarantee 3: `shutdown` does not return `Ok` while an acquire request can still arrive on an open
//! connection.

use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::locks::hold;
use tests::managers::patient_config;
use tests::proxy::{Command, Fault, Proxy};
use tests::sentinels::start_with_replica;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const KEY: &str = "lock:order:1";
const TTL: Duration = Duration::from_mins(5);

fn uses_the_key(command: &Command) -> bool {
    command.words().contains(&KEY.to_owned())
}

/// Holds an acquire request back until a cleanup on another connection has found no key.
async fn assert_shutdown_waits(server: &RedisServer, proxy: &Proxy, locks: &LockManager) {
    proxy.next_where(uses_the_key, Fault::HoldRequest);
    tokio::select! {
        result = locks.lock("order:1", TTL).wait(PATIENCE).acquire(OnDrop::Release) => panic!("{result:?}"),
        _ = proxy.wait_for_where(uses_the_key) => {}
    }
    let connection = proxy.wait_for_where(uses_the_key).await.connection;
    let is_elsewhere = |it: &Command| uses_the_key(it) && it.connection != connection;
    proxy.wait_for_where(is_elsewhere).await;
    let unfinished = locks.shutdown(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(unfinished.releases, 1);

    proxy.pass();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists(KEY).await);
}

#[tokio::test]
async fn shutdown_waits_for_a_delayed_request_with_replicas() {
    let (primary, _replica) = start_with_replica().await;
    let proxy = Proxy::start(primary.port());
    let builder = LockManager::builder().connect_timeout(PATIENCE).replicas(1);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    let warm_up = async || {
        locks
            .lock("other", TTL)
            .acquire(OnDrop::Release)
            .await
            .is_ok()
    };
    eventually("a lock is granted", PATIENCE, warm_up).await;
    assert_shutdown_waits(&primary, &proxy, &locks).await;
}

async fn behind_a_pool() -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let client = redis::Client::open(proxy.url()).unwrap();
    let locks = LockManager::builder().build_on_pool(move || {
        let client = client.clone();
        async move {
            client
                .get_multiplexed_async_connection_with_config(&patient_config())
                .await
        }
    });
    (server, proxy, locks)
}

#[tokio::test]
async fn shutdown_waits_for_a_delayed_request_on_a_pool() {
    let (server, proxy, locks) = behind_a_pool().await;
    assert_shutdown_waits(&server, &proxy, &locks).await;
}

#[tokio::test]
async fn shutdown_waits_for_a_delayed_request_whose_retry_was_granted() {
    let (server, proxy, locks) = behind_a_pool().await;
    proxy.next_where(uses_the_key, Fault::HoldRequest);
    let waiter = locks.lock("order:1", TTL).wait(PATIENCE);
    hold(waiter).await.release().await;
    locks.shutdown(Duration::from_secs(1)).await.unwrap_err();

    proxy.pass();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists(KEY).await);
}
