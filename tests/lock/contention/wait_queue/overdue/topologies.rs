//! Overdue calls on each topology that has a queue, with the ACL user of the manual.

use lock_runtime::LockManagerBuilder;
use tests::acl::{as_user, assert_nothing_denied, create_user};
use tests::cluster::{ClusterSet, slot_of};
use tests::sentinels::SentinelSet;

use super::leaving::assert_leaves_the_queue;
use super::*;

/// `server` stores the keys.
async fn assert_works(server: &RedisServer, builder: impl Fn() -> LockManagerBuilder, url: &str) {
    let connect = async || {
        let locks = builder().connect(&as_user(url)).await.unwrap();
        // The first call subscribes to the Sentinels, and may not use the queue meanwhile.
        release(hold(locks.lock(B, TTL)).await).await;
        locks
    };
    let managers = [connect().await, connect().await, connect().await];
    assert_served_in_turn(server, &managers).await;
    assert_leaves_the_queue(server, connect).await;
    assert_eq!(server.keys("*").await, [""; 0]);
}

#[tokio::test]
async fn overdue_calls_work_on_a_single_server() {
    let server = [RedisServer::start().await];
    create_user(&server, &[]).await;
    assert_works(&server[0], patient, &server[0].url()).await;
    assert_nothing_denied(&server).await;
}

#[tokio::test]
async fn overdue_calls_work_with_sentinel_and_with_replicas() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    create_user(set.servers(), &["Replica acknowledgement"]).await;
    let primary = set.primary().await;
    assert_works(primary, patient, &set.url()).await;
    let replicated = || patient().replicas(1).replicas_within(PATIENCE / 4);
    assert_works(primary, replicated, &set.url()).await;
    assert_nothing_denied(set.servers()).await;
}

/// Guarantee 11.
#[tokio::test]
async fn grant_to_an_overdue_call_needs_the_replicas() {
    let server = RedisServer::start().await;
    let holder = patient().connect(&server.url()).await.unwrap();
    let builder = patient()
        .replicas(1)
        .replicas_within(Duration::from_millis(20));
    let locks = builder.connect(&server.url()).await.unwrap();
    let reading = hold(reader(&holder, A)).await;
    let overdue = join(&server, cart(&locks), 2).await;
    release(reading).await;
    // The server has no replica, so the call repeats its request instead of starting its body.
    let monitor = Monitor::attach(&server);
    eventually("the call is granted twice", PATIENCE, async || {
        let is_grant =
            |set: &&Executed| set.is("SET") && set.args[1].ends_with(B) && set.args[3] == "PX";
        monitor.seen().iter().filter(is_grant).count() > 1
    })
    .await;
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(overdue.await.unwrap().unwrap_err().is_unavailable());
    assert_eq!(server.keys("*").await, [""; 0]);
}

#[tokio::test]
async fn overdue_calls_work_in_a_cluster() {
    let cluster = ClusterSet::start_small().await;
    create_user(cluster.nodes(), &["Cluster"]).await;
    assert_works(cluster.owner_of(A).await, patient, &cluster.url()).await;
}

/// Guarantee 3: Redis rejects every script that names both keys, because only one of them exists.
#[tokio::test]
async fn shutdown_removes_the_entry_while_its_slot_migrates() {
    let cluster = ClusterSet::start_small().await;
    create_user(cluster.nodes(), &["Cluster"]).await;
    let url = as_user(&cluster.url());
    let connect = async || patient().connect(&url).await.unwrap();
    let (holder, locks) = (connect().await, connect().await);
    let from = cluster.owner_of(A).await;
    let mut others = cluster.nodes().iter();
    let to = others.find(|node| node.port() != from.port()).unwrap();
    let reading = hold(reader(&holder, A)).await;
    let _overdue = join(from, cart(&locks), 2).await;
    cluster.begin_move(slot_of(A), from, to).await;
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(cluster.keys("*").await, [reading.key()]);
}
