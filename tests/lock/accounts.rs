//! The accounts of the documentation: with exactly what it names for a topology everything works there, and nothing is
//! denied.
//!
//! No promise: what `docs/operations.md` and `docs/topologies.md` say of accounts.

use std::collections::HashMap;

use lock_runtime::{LockManagerBuilder, ReleaseOutcome};
use tests::cluster::{ClusterSet, slot_of};
use tests::quorum::QuorumSet;
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;
use tests::stores::{patient, patient_connection};
use tests::{PATIENCE, eventually};

use crate::conformance::{Kept, keeps_its_promises};

const OPERATIONS: &str = include_str!("../../docs/operations.md");
const TOPOLOGIES: &str = include_str!("../../docs/topologies.md");

/// The first line that makes an account, behind this text of a page.
fn line_behind(page: &'static str, text: &str) -> Vec<&'static str> {
    let (_, behind) = page.split_once(text).unwrap_or_else(|| panic!("the page has no {text:?}"));
    let line =
        behind.lines().find(|line| line.starts_with("ACL SETUSER ")).expect("a line makes the account");
    line.split_whitespace().collect()
}

/// What every server needs, for all options and what wakes waiters; and what else this topology needs.
async fn make_account(servers: &[RedisServer], more: &[&str]) {
    let mut all = vec![
        line_behind(OPERATIONS, "# The Redis ACL that suffices"),
        line_behind(OPERATIONS, "except `shared`, `permits` and `fenced`"),
        line_behind(OPERATIONS, "For processes that take [turns]"),
    ];
    all.extend(more.iter().map(|text| line_behind(TOPOLOGIES, text)));
    for server in servers {
        for line in &all {
            server.call::<()>(line).await;
        }
        server.allow_setinfo("locks").await;
    }
}

async fn assert_nothing_denied(servers: &[RedisServer]) {
    for server in servers {
        let log: Vec<HashMap<String, redis::Value>> = server.call(&["ACL", "LOG"]).await;
        let denied = log.iter().map(|entry| format!("{:?} {:?}", entry["object"], entry["client-info"]));
        assert_eq!(denied.collect::<Vec<_>>(), Vec::<String>::new());
    }
}

fn as_user(url: &str) -> String {
    url.replacen("://", "://locks:password@", 1)
}

/// Two managers with this account.
async fn kept(builder: impl Fn() -> LockManagerBuilder, url: &str) -> Kept {
    let connect = async || builder().connect(url).await.unwrap();
    Kept { one: connect().await, other: connect().await, _servers: Box::new(()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_on_one_server() {
    let server = [RedisServer::start().await];
    make_account(&server, &[]).await;
    keeps_its_promises(&kept(patient, &as_user(&server[0].url())).await).await;
    assert_nothing_denied(&server).await;
}

/// The account is that of one server, whoever makes the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_on_a_connection_of_the_application() {
    let server = [RedisServer::start().await];
    make_account(&server, &[]).await;
    let client = redis::Client::open(as_user(&server[0].url())).unwrap();
    let on = async || patient().build_on(patient_connection(&client).await);
    let kept = Kept { one: on().await, other: on().await, _servers: Box::new(()) };
    keeps_its_promises(&kept).await;
    assert_nothing_denied(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_in_a_cluster_while_slots_move() {
    let cluster = ClusterSet::start_small().await;
    make_account(cluster.nodes(), &["For a Cluster:"]).await;
    if cluster.has_shard_channels().await {
        for node in cluster.nodes() {
            node.call::<()>(&line_behind(TOPOLOGIES, "For turns in a Cluster")).await;
        }
    }
    let kept = kept(patient, &as_user(&cluster.url())).await;
    // A key that is asked for at the importing node, and found where it has moved to.
    let slot = slot_of("lock:moving");
    let from = cluster.owner_of_slot(slot).await;
    let to = cluster.nodes().iter().find(|node| node.port() != from.port()).unwrap();
    cluster.begin_move(slot, from, to).await;
    let guard = kept.one.lock("moving", PATIENCE).acquire().await.unwrap();
    assert_eq!(to.keys("*").await, [guard.key()]);
    cluster.end_move(slot, from, to).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    keeps_its_promises(&kept).await;
    assert_nothing_denied(cluster.nodes()).await;
}

async fn behind_sentinels(builder: impl Fn() -> LockManagerBuilder, more: &[&str]) {
    let set = SentinelSet::start().await;
    set.are_patient().await;
    make_account(set.servers(), more).await;
    for sentinel in set.sentinels() {
        sentinel.call::<()>(&line_behind(TOPOLOGIES, "On the Sentinels")).await;
        sentinel.allow_setinfo("watch").await;
    }
    let url = format!("{}?sentinel_user=watch&sentinel_password=password", as_user(&set.url()));
    let kept = kept(builder, &url).await;
    // From the first lock on.
    let guard = kept.one.lock("first", PATIENCE).acquire().await.unwrap();
    eventually("the Sentinels are listened to", PATIENCE, async || {
        let servers = kept.one.topology().servers;
        servers.iter().filter(|server| server.is_connected).count() >= 4
    })
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    keeps_its_promises(&kept).await;
    assert_nothing_denied(set.servers()).await;
    assert_nothing_denied(set.sentinels()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_behind_sentinels() {
    behind_sentinels(patient, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_with_replicas_that_acknowledge() {
    let replicated = || patient().replicas(1).replicas_within(PATIENCE / 4);
    behind_sentinels(replicated, &["For `.replicas(n)`:"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suffice_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    make_account(quorum.servers(), &[]).await;
    keeps_its_promises(&kept(patient, &as_user(&quorum.url())).await).await;
    assert_nothing_denied(quorum.servers()).await;
}
