//! Starts and reconfigures a Redis Cluster.

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use crate::proxy::Proxy;
use crate::quorum::url_of;
use crate::sentinels::{is_primary, is_synchronized};
use crate::server::{RedisServer, is_before_redis_7};
use crate::{TempDir, eventually, free_port, temp_dir_in_memory};

/// The number of hash slots in a cluster.
pub const SLOTS: u16 = 16_384;
/// How long the nodes may take to converge on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(1);

/// Three primaries that each own a third of the slots, optionally with one replica each.
pub struct ClusterSet {
    /// The initial primaries, followed by their replicas in the same order.
    nodes: Vec<RedisServer>,
    ids: Vec<String>,
    primaries: usize,
    /// Holds the cluster configuration files, which survive a restart. A node blocks while it
    /// rewrites its file after each slot migration, so the directory is in memory, where other disk
    /// activity cannot delay it.
    config_dir: TempDir,
}

impl ClusterSet {
    /// Starts three primaries with one replica each.
    ///
    /// # Panics
    ///
    /// If a server does not start, or if the nodes do not form a cluster.
    pub async fn start() -> Self {
        Self::start_with(true, &[]).await
    }

    /// Starts three primaries without replicas.
    ///
    /// # Panics
    ///
    /// Same as [`start`](Self::start).
    pub async fn start_small() -> Self {
        Self::start_with(false, &[]).await
    }

    /// Starts a cluster with or without replicas, and passes `args` to every node.
    ///
    /// # Panics
    ///
    /// Same as [`start`](Self::start).
    pub async fn start_with(replicas: bool, args: &[&str]) -> Self {
        let count = if replicas { 6 } else { 3 };
        let config_dir = temp_dir_in_memory();
        let mut nodes = Vec::new();
        for index in 0..count {
            let bus = free_port().to_string();
            let file = config_dir.path().join(format!("{index}.conf"));
            let file = file.to_str().expect("the temporary path is valid UTF-8");
            let own = ["--cluster-enabled", "yes", "--cluster-node-timeout", "2000"];
            let bus: &[&str] = if is_before_redis_7() {
                &[]
            } else {
                &["--cluster-port", &bus]
            };
            let more = [
                "--cluster-config-file",
                file,
                "--repl-diskless-sync-delay",
                "0",
            ];
            nodes.push(RedisServer::start_node(&[&own[..], bus, &more, args].concat()).await);
        }
        let mut set = Self {
            nodes,
            ids: Vec::new(),
            primaries: 3,
            config_dir,
        };
        set.join().await;
        if !replicas {
            // Raise the node timeout. Without replicas no node can take over, so a node that stalls
            // briefly should not be marked as failed.
            for node in &set.nodes {
                node.config_set("cluster-node-timeout", "15000").await;
            }
        }
        set
    }

    /// Restarts all nodes without their `nodes.conf`, so that they have new ids and no slots.
    ///
    /// # Panics
    ///
    /// If a node does not start.
    pub async fn restart_without_configuration(&self) {
        for node in &self.nodes {
            node.kill().await;
        }
        for (index, node) in self.nodes.iter().enumerate() {
            let file = self.config_dir.path().join(format!("{index}.conf"));
            std::fs::remove_file(file).expect("the node has written its configuration");
            node.restart().await;
        }
    }

    /// Creates the cluster from nodes that have no configuration.
    ///
    /// # Panics
    ///
    /// If the nodes do not form a cluster.
    pub async fn join(&mut self) {
        self.ids.clear();
        let third = SLOTS / 3 + 1;
        for (index, node) in self.nodes.iter().enumerate() {
            self.ids.push(node.call(&["CLUSTER", "MYID"]).await);
            // Give each node a different epoch, so that the nodes need not resolve an epoch
            // collision.
            node.call::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()])
                .await;
            let bus: Vec<String> = node.call(&["CONFIG", "GET", "cluster-port"]).await;
            let port = node.port().to_string();
            let meet = ["CLUSTER", "MEET", "127.0.0.1", &port];
            // If the bus port is not configurable, the nodes derive it from the client port.
            let bus = bus.get(1).map(String::as_str).filter(|port| *port != "0");
            self.nodes[0]
                .call::<()>(&meet.into_iter().chain(bus).collect::<Vec<_>>())
                .await;
            if index < self.primaries {
                let first = third * u16::try_from(index).expect("the node index fits in u16");
                add_slots(node, first..(first + third).min(SLOTS)).await;
            }
        }
        self.wait_until_converged(0).await;
        for (replica, id) in self.nodes[self.primaries..].iter().zip(&self.ids) {
            replica.call::<()>(&["CLUSTER", "REPLICATE", id]).await;
        }
        for replica in &self.nodes[self.primaries..] {
            eventually(
                "the replica is synchronized",
                CONVERGENCE_TIMEOUT,
                async || is_synchronized(replica).await,
            )
            .await;
        }
        self.wait_until_converged(self.nodes.len() - self.primaries)
            .await;
    }

    /// Waits until every node reports `cluster_state:ok` and knows all nodes, of which `replicas`
    /// are replicas.
    async fn wait_until_converged(&self, replicas: usize) {
        for node in self.running() {
            eventually(
                "the node has joined the cluster",
                CONVERGENCE_TIMEOUT,
                async || {
                    let info: String = node.call(&["CLUSTER", "INFO"]).await;
                    let known: String = node.call(&["CLUSTER", "NODES"]).await;
                    let count =
                        |word: &str| known.lines().filter(|line| line.contains(word)).count();
                    info.contains("cluster_state:ok")
                        && known.lines().count() == self.nodes.len()
                        && count("handshake") == 0
                        && count("slave") == replicas
                },
            )
            .await;
        }
    }

    /// Restarts a node on another port, such as a [`free_port`], and waits until every running
    /// node announces that port and serves requests.
    ///
    /// The node keeps its id and its slots. It keeps its keys if it is running, or was stopped with
    /// [`RedisServer::shut_down`]. Stop it first to let another server take its old port meanwhile.
    ///
    /// # Panics
    ///
    /// If the node does not start, or if the wait times out.
    pub async fn move_node(&self, node: &RedisServer, port: u16) {
        if node.pid().is_some() {
            node.shut_down().await;
        }
        node.restart_on(port).await;
        let entry = format!("{} 127.0.0.1:{port}@", self.id(node));
        for other in self.running() {
            eventually(
                "the node knows the new address",
                CONVERGENCE_TIMEOUT,
                async || {
                    let known: String = other.call(&["CLUSTER", "NODES"]).await;
                    known.contains(&entry)
                },
            )
            .await;
        }
        self.wait_until_converged(self.nodes.len() - self.primaries)
            .await;
    }

    /// Returns `redis+cluster://127.0.0.1:PORT,…` with the initial primaries.
    #[must_use]
    pub fn url(&self) -> String {
        url_of(
            "redis+cluster",
            self.nodes[..self.primaries].iter().map(RedisServer::port),
        )
    }

    /// Returns the initial primaries, followed by their replicas in the same order.
    #[must_use]
    pub fn nodes(&self) -> &[RedisServer] {
        &self.nodes
    }

    /// Starts a proxy in front of each node.
    #[must_use]
    pub fn proxies(&self) -> Proxies {
        let proxies = self
            .nodes
            .iter()
            .map(|node| (node.port(), Proxy::start(node.port())));
        Proxies {
            proxies: proxies.collect(),
        }
    }

    /// Returns the nodes that have not been killed.
    pub fn running(&self) -> impl Iterator<Item = &RedisServer> {
        self.nodes.iter().filter(|node| node.pid().is_some())
    }

    /// Returns the owner of a slot, according to a running node.
    ///
    /// # Panics
    ///
    /// If no running primary owns the slot.
    pub async fn owner_of_slot(&self, slot: u16) -> &RedisServer {
        for node in self.running() {
            let Ok(known) = node.try_call::<String>(&["CLUSTER", "NODES"]).await else {
                continue;
            };
            if let Some(port) = known.lines().find_map(|line| owner_port(line, slot))
                && let Some(owner) = self.nodes.iter().find(|node| node.port() == port)
                && owner.pid().is_some()
                && is_primary(owner).await
            {
                return owner;
            }
        }
        panic!("no running primary owns slot {slot}")
    }

    /// Returns the node that owns the slot of `key`.
    ///
    /// # Panics
    ///
    /// If no running primary owns the slot.
    pub async fn owner_of(&self, key: &str) -> &RedisServer {
        self.owner_of_slot(slot_of(key)).await
    }

    /// Returns the initial replica of an initial primary.
    ///
    /// # Panics
    ///
    /// If the node had no replica at the start.
    #[must_use]
    pub fn replica_of(&self, primary: &RedisServer) -> &RedisServer {
        &self.nodes[self.index_of(primary) + self.primaries]
    }

    /// Returns the other node of an initial primary-replica pair, whatever their current roles.
    ///
    /// # Panics
    ///
    /// If the cluster has no replicas.
    #[must_use]
    pub fn partner_of(&self, node: &RedisServer) -> &RedisServer {
        let index = self.index_of(node);
        if index < self.primaries {
            &self.nodes[index + self.primaries]
        } else {
            &self.nodes[index - self.primaries]
        }
    }

    /// Waits until `primary` is a primary and `replica` is its synchronized replica.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn wait_for_roles(&self, [replica, primary]: [&RedisServer; 2]) {
        eventually(
            "the old primary is a replica",
            CONVERGENCE_TIMEOUT,
            async || {
                is_primary(primary).await
                    && !is_primary(replica).await
                    && is_synchronized(replica).await
            },
        )
        .await;
        crate::sentinels::wait_for_replicas(primary, 1).await;
    }

    /// Waits until each initial pair again consists of a primary and a synchronized replica, in
    /// either order.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn settled(&self) {
        for one in &self.nodes[..self.primaries] {
            let other = self.partner_of(one);
            eventually(
                "one node of the pair replicates the other",
                CONVERGENCE_TIMEOUT,
                async || {
                    let first = is_primary(one).await;
                    let second = is_primary(other).await;
                    first != second && is_synchronized(if first { other } else { one }).await
                },
            )
            .await;
            let primary = if is_primary(one).await { one } else { other };
            crate::sentinels::wait_for_replicas(primary, 1).await;
        }
    }

    fn index_of(&self, node: &RedisServer) -> usize {
        self.nodes
            .iter()
            .position(|other| other.port() == node.port())
            .expect("the node is not part of this cluster")
    }

    /// Returns the value of a key from the node that owns it.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.owner_of(key).await.get(key).await
    }

    /// Returns the matching keys of all running primaries.
    pub async fn keys(&self, pattern: &str) -> Vec<String> {
        let mut keys = Vec::new();
        for node in self.running() {
            if is_primary(node).await {
                keys.extend(node.keys(pattern).await);
            }
        }
        keys
    }

    /// Returns whether the nodes support `SPUBLISH`, which Redis 7.0 added.
    pub async fn has_shard_channels(&self) -> bool {
        !self.nodes()[0]
            .call::<String>(&["INFO", "server"])
            .await
            .contains("redis_version:6.")
    }

    /// Starts a slot migration. Until it ends, `from` serves existing keys and `to` serves new
    /// keys.
    pub async fn begin_move(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let number = slot.to_string();
        let from_id = self.id(from);
        let to_id = self.id(to);
        to.call::<()>(&["CLUSTER", "SETSLOT", &number, "IMPORTING", from_id])
            .await;
        from.call::<()>(&["CLUSTER", "SETSLOT", &number, "MIGRATING", to_id])
            .await;
    }

    /// Migrates the keys of a slot whose migration has started.
    pub async fn move_keys(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let number = slot.to_string();
        let port = to.port().to_string();
        loop {
            let keys: Vec<String> = from
                .call(&["CLUSTER", "GETKEYSINSLOT", &number, "100"])
                .await;
            if keys.is_empty() {
                return;
            }
            let migrate = [
                "MIGRATE",
                "127.0.0.1",
                &port,
                "",
                "0",
                "5000",
                "REPLACE",
                "KEYS",
            ];
            let migrate: Vec<_> = migrate
                .into_iter()
                .chain(keys.iter().map(String::as_str))
                .collect();
            from.call::<()>(&migrate).await;
        }
    }

    /// Completes a slot migration, and waits until every running node knows the new owner.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn end_move(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let number = slot.to_string();
        let id = self.id(to);
        // Send `SETSLOT NODE` to the importing node first, so that the slot always has an owner.
        for node in [to, from] {
            node.call::<()>(&["CLUSTER", "SETSLOT", &number, "NODE", id])
                .await;
        }
        // The new owner has raised its epoch. A node that imports the slot before it has learned
        // that epoch does not raise its own, and loses the slot when the announcement arrives.
        let claim = to.call::<String>(&["CLUSTER", "NODES"]).await;
        let claimed = epoch_of(&claim, id).expect("a node lists itself");
        for node in self.running() {
            eventually(
                "the node knows the new owner of the slot",
                CONVERGENCE_TIMEOUT,
                async || {
                    let known: String = node.call(&["CLUSTER", "NODES"]).await;
                    epoch_of(&known, id) >= Some(claimed)
                        && known.lines().find_map(|line| owner_port(line, slot)) == Some(to.port())
                },
            )
            .await;
        }
    }

    /// Migrates slots and their keys, one slot at a time.
    pub async fn move_slots(
        &self,
        slots: RangeInclusive<u16>,
        from: &RedisServer,
        to: &RedisServer,
    ) {
        for slot in slots {
            self.begin_move(slot, from, to).await;
            self.move_keys(slot, from, to).await;
            self.end_move(slot, from, to).await;
        }
    }

    fn id(&self, node: &RedisServer) -> &str {
        &self.ids[self.index_of(node)]
    }

    /// Promotes a replica with a graceful `CLUSTER FAILOVER`, and waits until it is the primary.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn fail_over_to(&self, replica: &RedisServer) {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        while !is_primary(replica).await {
            assert!(
                Instant::now() < deadline,
                "not within {CONVERGENCE_TIMEOUT:?}: the replica is the primary"
            );
            // The nodes abort a failover after 5 s if one of them is busy, so it may need a retry.
            let requested = Instant::now();
            replica.try_call::<()>(&["CLUSTER", "FAILOVER"]).await.ok();
            while requested.elapsed() < Duration::from_secs(6) && !is_primary(replica).await {
                crate::clock::sleep(Duration::from_millis(2)).await;
            }
        }
    }

    /// Waits until a replica is promoted, and returns the time at which that was observed.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn promoted(&self, replica: &RedisServer) -> Instant {
        eventually(
            "the replica is the primary",
            CONVERGENCE_TIMEOUT,
            async || is_primary(replica).await,
        )
        .await;
        Instant::now()
    }
}

/// One proxy for each node. The nodes announce their real ports, so a client needs
/// [`Proxies::address_map`] to reach them through the proxies.
pub struct Proxies {
    /// Each node's port and its proxy.
    proxies: Vec<(u16, Proxy)>,
}

impl Proxies {
    /// Returns `redis+cluster://127.0.0.1:PORT,…` with the proxies of the first three nodes.
    #[must_use]
    pub fn url(&self) -> String {
        url_of(
            "redis+cluster",
            self.proxies.iter().take(3).map(|(_, proxy)| proxy.port()),
        )
    }

    /// Returns the mapping to pass to `LockManagerBuilder::address_map`.
    pub fn address_map(&self) -> impl Fn(&str, u16) -> (String, u16) + Send + Sync + use<> {
        let ports: Vec<_> = self
            .proxies
            .iter()
            .map(|(node, proxy)| (*node, proxy.port()))
            .collect();
        move |host, port| {
            let proxy = ports
                .iter()
                .find(|(node, _)| *node == port)
                .map(|(_, proxy)| *proxy);
            (host.to_owned(), proxy.unwrap_or(port))
        }
    }

    /// Returns the proxy in front of a node.
    ///
    /// # Panics
    ///
    /// If the node is not part of this cluster.
    #[must_use]
    pub fn for_node(&self, node: &RedisServer) -> &Proxy {
        let found = self.proxies.iter().find(|(port, _)| *port == node.port());
        found
            .map(|(_, proxy)| proxy)
            .expect("each node has a proxy")
    }

    /// Returns all proxies, in the order of the nodes.
    pub fn all(&self) -> impl Iterator<Item = &Proxy> {
        self.proxies.iter().map(|(_, proxy)| proxy)
    }
}

/// Assigns unowned slots to a node. They are listed individually because Redis 6 has no
/// `ADDSLOTSRANGE`.
async fn add_slots(node: &RedisServer, slots: Range<u16>) {
    let slots: Vec<_> = slots.map(|slot| slot.to_string()).collect();
    let add: Vec<_> = ["CLUSTER", "ADDSLOTS"]
        .into_iter()
        .chain(slots.iter().map(String::as_str))
        .collect();
    node.call::<()>(&add).await;
}

/// Starts a single-node cluster that owns all slots.
///
/// # Panics
///
/// If the server does not start, or if the cluster does not become ready.
pub async fn start_single() -> RedisServer {
    start_with_args(&["--cluster-enabled", "yes"]).await
}

/// Starts a single-node cluster that announces the port of a proxy in front of it.
///
/// # Panics
///
/// Same as [`start_single`].
pub async fn start_behind_a_proxy() -> (RedisServer, Proxy) {
    // Before Redis 7, the announced port can only be set at startup.
    let proxy = Proxy::start(0);
    let port = proxy.port().to_string();
    let server =
        start_with_args(&["--cluster-enabled", "yes", "--cluster-announce-port", &port]).await;
    proxy.set_target(server.port());
    (server, proxy)
}

async fn start_with_args(args: &[&str]) -> RedisServer {
    let server = RedisServer::start_with(args).await;
    add_slots(&server, 0..SLOTS).await;
    eventually("the cluster is up", CONVERGENCE_TIMEOUT, async || {
        server
            .call::<String>(&["CLUSTER", "INFO"])
            .await
            .contains("cluster_state:ok")
    })
    .await;
    server
}

/// Returns the configuration epoch of the node `id` in a reply to `CLUSTER NODES`.
fn epoch_of(nodes: &str, id: &str) -> Option<u64> {
    let line = nodes.lines().find(|line| line.starts_with(id))?;
    line.split(' ').nth(6)?.parse().ok()
}

/// Returns the port of the node in a line of `CLUSTER NODES`, if that node owns the slot.
fn owner_port(line: &str, slot: u16) -> Option<u16> {
    let mut words = line.split(' ');
    let address = words.nth(1)?;
    let flags = words.next()?;
    if !flags.contains("master") || flags.contains("fail") {
        return None;
    }
    let owns = words.skip(5).any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse().is_ok_and(|first: u16| first <= slot)
            && last.parse().is_ok_and(|last: u16| slot <= last)
    });
    owns.then(|| address.split_once('@')?.0.rsplit_once(':')?.1.parse().ok())
        .flatten()
}

/// Returns the slot of a key: the CRC16 (XMODEM) of its hash tag, or of the whole key.
#[must_use]
pub fn slot_of(key: &str) -> u16 {
    let tag = key
        .split_once('{')
        .and_then(|(_, behind)| behind.split_once('}'))
        .map(|(tag, _)| tag);
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    let crc = hashed.bytes().fold(0_u16, |crc, byte| {
        (0..8).fold(crc ^ u16::from(byte) << 8, |crc, _| {
            if crc & 0x8000 == 0 {
                crc << 1
            } else {
                crc << 1 ^ 0x1021
            }
        })
    });
    crc % SLOTS
}

/// Returns a lock key that starts with `prefix` and hashes to one of `slots`.
///
/// # Panics
///
/// If no such key is found.
#[must_use]
pub fn key_in(prefix: &str, slots: &RangeInclusive<u16>) -> String {
    let key = |n| format!("{prefix}{n}");
    (0..10_000_000)
        .map(key)
        .find(|key| slots.contains(&slot_of(&format!("lock:{key}"))))
        .expect("no key hashes to these slots")
}
