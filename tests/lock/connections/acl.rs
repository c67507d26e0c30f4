//! The ACL users in `lock-runtime/docs/redis-acl.md` are sufficient on every topology: everything
//! works and nothing is denied.

use lock_runtime::{LockManagerBuilder, ReleaseOutcome};
use tests::acl::{acl_under, as_user, assert_nothing_denied, create_user};
use tests::cluster::{ClusterSet, slot_of};
use tests::conformance::{Managers, assert_conformance};
use tests::known_proxies::Double;
use tests::locks::hold;
use tests::managers::{patient, patient_connection};
use tests::quorum::QuorumSet;
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

/// Connects two managers with this URL.
async fn managers(builder: impl Fn() -> LockManagerBuilder, url: &str) -> Managers {
    let connect = async || builder().connect(url).await.unwrap();
    Managers {
        one: connect().await,
        other: connect().await,
        servers: Box::new(()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_on_a_single_server() {
    let server = [RedisServer::start().await];
    create_user(&server, &[]).await;
    assert_conformance(&managers(patient, &as_user(&server[0].url())).await).await;
    assert_nothing_denied(&server).await;
}

/// The keys of a multi-key lock are confirmed there.
#[tokio::test]
async fn documented_acl_suffices_behind_a_proxy() {
    let server = [RedisServer::start().await];
    server[0].call::<()>(&acl_under("Exclusive locks")).await;
    let envoy = Double::Envoy.start(&server[0]);
    let locks = patient().connect(&as_user(&envoy.url())).await.unwrap();
    let both = || locks.lock_all(["a", "b"], PATIENCE);
    let released = hold(both()).await.release().await;
    assert_eq!(released, ReleaseOutcome::Released);

    let more = acl_under("Read locks, semaphores and fencing");
    server[0].call::<()>(&more).await;
    for request in [both().shared(), both().permits(2)] {
        let released = hold(request).await.release().await;
        assert_eq!(released, ReleaseOutcome::Released);
    }
    assert_nothing_denied(&server).await;
}

/// A manager on a user-supplied connection needs the same permissions as a manager that connects to
/// a single server itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_on_a_user_supplied_connection() {
    let server = [RedisServer::start().await];
    create_user(&server, &[]).await;
    let client = redis::Client::open(as_user(&server[0].url())).unwrap();
    let on = async || patient().build_on(patient_connection(&client).await);
    let managers = Managers {
        one: on().await,
        other: on().await,
        servers: Box::new(()),
    };
    assert_conformance(&managers).await;
    assert_nothing_denied(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_during_slot_migration() {
    let cluster = ClusterSet::start_small().await;
    create_user(cluster.nodes(), &["Cluster"]).await;
    if cluster.has_shard_channels().await {
        for node in cluster.nodes() {
            node.call::<()>(&acl_under("Shard channels")).await;
        }
    }
    let managers = managers(patient, &as_user(&cluster.url())).await;
    // The lock is acquired on the importing node and released there after the migration.
    let slot = slot_of("lock:moving");
    let from = cluster.owner_of_slot(slot).await;
    let to = cluster
        .nodes()
        .iter()
        .find(|node| node.port() != from.port())
        .unwrap();
    cluster.begin_move(slot, from, to).await;
    let guard = hold(managers.one.lock("moving", PATIENCE)).await;
    assert_eq!(to.keys("*").await, [guard.key()]);
    cluster.end_move(slot, from, to).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert_conformance(&managers).await;
    assert_nothing_denied(cluster.nodes()).await;
}

async fn assert_acl_suffices_with_sentinel(
    builder: impl Fn() -> LockManagerBuilder,
    more: &[&str],
) {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    create_user(set.servers(), more).await;
    for sentinel in set.sentinels() {
        sentinel.call::<()>(&acl_under("Sentinel")).await;
        sentinel.allow_setinfo("watch").await;
    }
    let url = format!(
        "{}?sentinel_user=watch&sentinel_password=password",
        as_user(&set.url())
    );
    let managers = managers(builder, &url).await;
    // The manager subscribes to the Sentinels at its first acquisition.
    let guard = hold(managers.one.lock("first", PATIENCE)).await;
    eventually(
        "the manager has subscribed to the Sentinels",
        PATIENCE,
        async || {
            let servers = managers.one.topology().servers;
            servers.iter().filter(|server| server.is_connected).count() >= 4
        },
    )
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert_conformance(&managers).await;
    assert_nothing_denied(set.servers()).await;
    assert_nothing_denied(set.sentinels()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_with_sentinel() {
    assert_acl_suffices_with_sentinel(patient, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_with_replica_acknowledgement() {
    let replicated = || patient().replicas(1).replicas_within(PATIENCE / 4);
    assert_acl_suffices_with_sentinel(replicated, &["Replica acknowledgement"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_suffices_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    create_user(quorum.servers(), &[]).await;
    assert_conformance(&managers(patient, &as_user(&quorum.url())).await).await;
    assert_nothing_denied(quorum.servers()).await;
}
