//! A manager connects while the server is at `maxmemory`. Once memory is free, its waiters join the
//! wait queue (guarantees 9 and 10).

use lock_runtime::{LockManager, OnDrop};
use tests::cluster::ClusterSet;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, acquire_order};

/// Returns `true` if the server rejects `SUBSCRIBE` while it is full, as Redis 8.8 does.
async fn rejects_subscriptions_when_full(server: &RedisServer) -> bool {
    let info: redis::Value = server.call(&["COMMAND", "INFO", "subscribe"]).await;
    format!("{info:?}").contains("denyoom")
}

/// `connect` must reach `server` through `proxy`, which imitates Redis 8.8 for other servers.
async fn assert_joins_the_queue(
    server: &RedisServer,
    proxy: &Proxy,
    connect: impl Future<Output = LockManager>,
) {
    server.set_px(KEY, "someone else", 600_000).await;
    server.config_set("maxmemory", "1").await;
    if !rejects_subscriptions_when_full(server).await {
        let full = Fault::error("OOM command not allowed when used memory > 'maxmemory'.");
        proxy.every("SUBSCRIBE", full);
    }
    let locks = connect.await;
    let error = acquire_order(&locks).await.unwrap_err();
    assert!(error.to_string().contains("OOM"), "{error}");

    server.config_set("maxmemory", "0").await;
    proxy.clear_faults();
    let waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    eventually("the waiter is queued", PATIENCE, async || {
        // A waiter that began before the subscription joins with its next request. The holder's
        // renewal causes that request.
        server.call::<()>(&["PEXPIRE", KEY, "600000"]).await;
        server.exists("queue:{lock:order:1}").await
    })
    .await;
    server.del(KEY).await;
    waiter.await.unwrap().unwrap().release().await;
}

#[tokio::test]
async fn waiter_joins_the_queue_of_a_single_server() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let connect = async { patient().connect(&proxy.url()).await.unwrap() };
    assert_joins_the_queue(&server, &proxy, connect).await;
}

#[tokio::test]
async fn waiter_joins_the_queue_of_a_cluster_node() {
    let cluster = ClusterSet::start_small().await;
    let (node, proxies) = (cluster.owner_of(KEY).await, cluster.proxies());
    let builder = patient().address_map(proxies.address_map());
    let connect = async { builder.connect(&proxies.url()).await.unwrap() };
    assert_joins_the_queue(node, proxies.for_node(node), connect).await;
}

#[tokio::test]
async fn waiter_joins_the_queue_of_a_sentinel_primary() {
    let sentinels = SentinelSet::start().await;
    sentinels.tolerate_stalls().await;
    let primary = sentinels.primary().await;
    let proxy = Proxy::start(primary.port());
    let (from, to) = (primary.port(), proxy.port());
    let builder = patient()
        .address_map(move |host, port| (host.to_owned(), if port == from { to } else { port }));
    let connect = async { builder.connect(&sentinels.url()).await.unwrap() };
    assert_joins_the_queue(primary, &proxy, connect).await;
}
