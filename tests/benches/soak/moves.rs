//! The faults in which a server restarts at a new address.
//!
//! A run has one address more than data servers. A server that moves takes the vacant address, so a
//! later move can give its old address to another server.
//!
//! No move loses an acknowledged grant, so every check of the history still applies. A Cluster node
//! saves its data, and with Sentinel the new primary is a replica, all of which have every grant.

use std::time::Duration;

use tests::PATIENCE;
use tests::clock::sleep;
use tests::cluster::{ClusterSet, start_single};
use tests::sentinels::{SentinelSet, wait_for_replicas};
use tests::server::RedisServer;

use crate::network::Network;
use crate::servers::{RECOVERY_TIMEOUT, ServerFault, Servers, wait_for_grants};

/// The time limit for each process to reach the primary after a reset of the Sentinels. A client
/// that ignores their lower epoch until its old information expires needs 20 to 30 s, which the
/// ordinary recovery check would accept.
const AFTER_RESET: Duration = PATIENCE;

/// A fault in which the primary restarts at a new address.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Move {
    /// The primary is down for this long. A Cluster node restarts with its data and its slots. With
    /// Sentinel, the primary is killed (kill -9), and restarts as a replica after the failover.
    Primary(Duration),
    /// Like `Primary`, but a node of another Cluster takes the old address immediately.
    AddressTaken(Duration),
    /// The Sentinels are reset after a failover, which lowers their epoch. Meanwhile the primary is
    /// killed, a replica is promoted manually, and the old primary restarts as its replica.
    SentinelReset,
}

/// Injects the moves of a run.
pub(crate) struct Mover<'a> {
    pub(crate) servers: &'a Servers,
    pub(crate) network: &'a Network,
    /// The token prefix of each child.
    pub(crate) owners: &'a [&'a str],
}

impl Mover<'_> {
    /// Injects a fault, and waits until every process has reached the primary again.
    pub(crate) async fn inject(&self, fault: Move) {
        self.servers.wait_for_roles().await;
        match (self.servers, fault) {
            (Servers::Cluster(set), Move::Primary(down)) => {
                let node = self.servers.group().await.primary;
                self.move_node(set, node, down).await;
            }
            (Servers::Cluster(set), Move::AddressTaken(down)) => self.take_address(set, down).await,
            (Servers::Sentinel(set), Move::Primary(down)) => self.move_primary(set, down).await,
            (Servers::Sentinel(set), Move::SentinelReset) => self.reset_sentinels(set).await,
            _ => panic!("this topology does not support {fault:?}"),
        }
    }

    async fn move_node(&self, set: &ClusterSet, node: &RedisServer, down: Duration) {
        node.shut_down().await;
        sleep(down).await;
        set.move_node(node, self.vacant_port()).await;
        // The replica may have been promoted while the node was down.
        self.servers.wait_for_roles().await;
        let primary = self.servers.group().await.primary;
        wait_for_grants(primary, self.owners, RECOVERY_TIMEOUT).await;
    }

    /// Only the children find the foreign node at the old address. The moved node's replica would
    /// copy the foreign node's data, and so lose acknowledged grants.
    async fn take_address(&self, set: &ClusterSet, down: Duration) {
        let foreign = start_single().await;
        let node = self.servers.group().await.primary;
        let address = node.port();
        self.network.redirect(address, foreign.port());
        self.move_node(set, node, down).await;
        assert_no_writes(&foreign).await;
        // A process that starts later could not tell which of the two Clusters its URL means.
        self.network.redirect(address, address);
    }

    async fn move_primary(&self, set: &SentinelSet, down: Duration) {
        let old = set.primary().await;
        old.kill().await;
        let (new, _) = set.promoted(old).await;
        // Another failover would miss the moved server until the Sentinels have discovered it.
        set.tolerate_stalls().await;
        wait_for_grants(new, self.owners, RECOVERY_TIMEOUT).await;
        sleep(down).await;
        old.restart_on(self.vacant_port()).await;
        replicate(old, new).await;
        set.wait_for_discovery().await;
        set.restore_settings().await;
    }

    async fn reset_sentinels(&self, set: &SentinelSet) {
        if !set.has_failed_over().await {
            self.servers
                .inject(ServerFault::FailOver, self.owners)
                .await;
        }
        let group = self.servers.group().await;
        let old = group.primary;
        // A process has seen the epoch of the last failover once it uses that failover's primary.
        wait_for_grants(old, self.owners, RECOVERY_TIMEOUT).await;
        set.stop_monitoring().await;
        old.kill().await;
        let new = group.replicas[0];
        new.call::<()>(&["REPLICAOF", "NO", "ONE"]).await;
        old.restart_on(self.vacant_port()).await;
        for replica in group.replicas[1..].iter().chain([&old]) {
            replicate(replica, new).await;
        }
        wait_for_replicas(new, group.replicas.len()).await;
        set.monitor(new).await;
        wait_for_grants(new, self.owners, AFTER_RESET).await;
        set.wait_for_discovery().await;
    }

    fn vacant_port(&self) -> u16 {
        self.network.vacant_port(self.servers)
    }
}

async fn replicate(replica: &RedisServer, primary: &RedisServer) {
    let port = primary.port().to_string();
    replica.call::<()>(&["REPLICAOF", "127.0.0.1", &port]).await;
}

/// Asserts that no client has written to a server. The history cannot show a lock on a foreign
/// node, because that node has no replica to acknowledge it.
pub(crate) async fn assert_no_writes(server: &RedisServer) {
    let info: String = server.call(&["INFO", "persistence"]).await;
    let writes = info
        .lines()
        .find_map(|line| line.strip_prefix("rdb_changes_since_last_save:"))
        .expect("the server counts its writes");
    assert!(
        writes == "0",
        "a node of another Cluster received {writes} writes"
    );
}
