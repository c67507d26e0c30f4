//! What the probes of a Cluster node's connection for shard channels cost.

use std::time::Duration;

use lock_runtime::OnDrop;
use tests::cluster::ClusterSet;
use tests::locks::TTL;
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};

/// Runs `test` while a caller waits, with the proxy of its node and the request that has subscribed.
/// Does nothing on Redis 6.2, which has no shard channels.
async fn while_a_caller_waits(test: impl AsyncFnOnce(&Proxy, Command)) {
    let cluster = ClusterSet::start_small().await;
    if !cluster.has_shard_channels().await {
        return;
    }
    let (node, proxies) = (cluster.owner_of("lock:a").await, cluster.proxies());
    node.set("lock:a", "someone else").await;
    let builder = patient().address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let waiter = tokio::spawn(locks.lock("a", TTL).wait(TTL * 2).acquire(OnDrop::Release));
    let proxy = proxies.for_node(node);
    test(proxy, proxy.wait_for("SSUBSCRIBE").await).await;
    node.del("lock:a").await;
    waiter.await.unwrap().unwrap().release().await;
}

/// Matches the requests that follow `earlier` on its connection.
fn follows(earlier: &Command) -> impl Fn(&Command) -> bool + use<> {
    let (connection, at) = (earlier.connection, earlier.at);
    move |command| command.connection == connection && command.at > at
}

/// Guarantee 13: a connection that replies is kept, even if it rejects the probe.
#[tokio::test]
async fn working_connection_is_probed_at_most_every_2_s() {
    while_a_caller_waits(async |proxy, subscribed| {
        proxy.every_where(follows(&subscribed), Fault::error("BUSY script"));
        let first = proxy.wait_for_where(follows(&subscribed)).await;
        let second = proxy.wait_for_where(follows(&first)).await;
        assert!(second.at - first.at >= Duration::from_secs(2));
    })
    .await;
}

/// Guarantee 9: some load balancers reset a dropped connection when it is next used. That must not
/// start the pause of 10 s that follows a rejection.
#[tokio::test]
async fn connection_that_a_probe_finds_closed_is_replaced_without_a_pause() {
    while_a_caller_waits(async |proxy, subscribed| {
        proxy.every_where(follows(&subscribed), Fault::CutRequest);
        proxy.wait_for_where(follows(&subscribed)).await;
        let is_new = |command: &Command| command.connection != subscribed.connection;
        proxy
            .wait_for_where(|command| command.is("SSUBSCRIBE") && is_new(command))
            .await;
    })
    .await;
}
