//! The nodes of a Redis Cluster.

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use crate::proxy::Proxy;
use crate::quorum::url_of;
use crate::sentinels::{is_primary, is_synchronized};
use crate::server::{RedisServer, is_old};
use crate::{TempDir, eventually, free_port, temp_dir_in_memory};

/// How many slots a cluster has.
pub const SLOTS: u16 = 16_384;
/// What the nodes may take to agree, on a busy machine.
const AGREED: Duration = Duration::from_secs(60);

/// Three primaries, each with a third of the slots, with or without a replica each.
pub struct ClusterSet {
    /// The primaries of the start, then their replicas, in the same order.
    nodes: Vec<RedisServer>,
    ids: Vec<String>,
    primaries: usize,
    /// What the nodes know of the cluster, also after a restart. They write it to disk each time that a slot moves, and
    /// answer nothing meanwhile: in memory that costs nothing, whatever else the machine does.
    _known: TempDir,
}

impl ClusterSet {
    /// Three primaries with a replica each.
    ///
    /// # Panics
    ///
    /// As [`RedisServer::start`], and if the nodes do not find each other.
    pub async fn start() -> Self {
        Self::start_with(true, &[]).await
    }

    /// Three primaries without replicas.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    pub async fn start_small() -> Self {
        Self::start_with(false, &[]).await
    }

    /// With or without replicas, with more arguments for all nodes.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    pub async fn start_with(replicas: bool, args: &[&str]) -> Self {
        let count = if replicas { 6 } else { 3 };
        let known = temp_dir_in_memory();
        let mut nodes = Vec::new();
        for index in 0..count {
            let bus = free_port().to_string();
            let file = known.path().join(format!("{index}.conf"));
            let file = file.to_str().expect("the folder for temporary files has a readable name");
            let own = ["--cluster-enabled", "yes", "--cluster-node-timeout", "2000"];
            let bus: &[&str] = if is_old() { &[] } else { &["--cluster-port", &bus] };
            let more = ["--cluster-config-file", file, "--repl-diskless-sync-delay", "0"];
            nodes.push(RedisServer::start_node(&[&own[..], bus, &more, args].concat()).await);
        }
        let mut set = Self { nodes, ids: Vec::new(), primaries: 3, _known: known };
        set.join().await;
        if !replicas {
            // No other node can take over its slots. So one that merely stands still for a while need not count as dead.
            for node in &set.nodes {
                node.config_set("cluster-node-timeout", "15000").await;
            }
        }
        set
    }

    async fn join(&mut self) {
        let third = SLOTS / 3 + 1;
        for (index, node) in self.nodes.iter().enumerate() {
            self.ids.push(node.call(&["CLUSTER", "MYID"]).await);
            // Of two that have the same epoch, one would have to change it first.
            node.call::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]).await;
            let bus: Vec<String> = node.call(&["CONFIG", "GET", "cluster-port"]).await;
            let port = node.port().to_string();
            let meet = ["CLUSTER", "MEET", "127.0.0.1", &port];
            // Where it cannot be chosen, all know it from the port.
            let bus = bus.get(1).map(String::as_str).filter(|port| *port != "0");
            self.nodes[0].call::<()>(&meet.into_iter().chain(bus).collect::<Vec<_>>()).await;
            if index < self.primaries {
                let first = third * u16::try_from(index).expect("there are few nodes");
                add_slots(node, first..(first + third).min(SLOTS)).await;
            }
        }
        self.agreed(0).await;
        for (replica, id) in self.nodes[self.primaries..].iter().zip(&self.ids) {
            replica.call::<()>(&["CLUSTER", "REPLICATE", id]).await;
        }
        for replica in &self.nodes[self.primaries..] {
            eventually("the replica is synchronized", AGREED, async || is_synchronized(replica).await).await;
        }
        self.agreed(self.nodes.len() - self.primaries).await;
    }

    /// Waits until all nodes say that all is well, and know all others, of them this many as replicas.
    async fn agreed(&self, replicas: usize) {
        for node in self.running() {
            eventually("the node knows the cluster", AGREED, async || {
                let info: String = node.call(&["CLUSTER", "INFO"]).await;
                let known: String = node.call(&["CLUSTER", "NODES"]).await;
                let count = |word: &str| known.lines().filter(|line| line.contains(word)).count();
                info.contains("cluster_state:ok")
                    && known.lines().count() == self.nodes.len()
                    && count("handshake") == 0
                    && count("slave") == replicas
            })
            .await;
        }
    }

    /// `redis+cluster://127.0.0.1:PORT,…`: the primaries of the start.
    #[must_use]
    pub fn url(&self) -> String {
        url_of("redis+cluster", self.nodes[..self.primaries].iter().map(RedisServer::port))
    }

    /// The primaries of the start, then their replicas in the same order.
    #[must_use]
    pub fn nodes(&self) -> &[RedisServer] {
        &self.nodes
    }

    /// A proxy in front of each node.
    #[must_use]
    pub fn proxies(&self) -> Proxies {
        let proxies = self.nodes.iter().map(|node| (node.port(), Proxy::start(node.port())));
        Proxies { proxies: proxies.collect() }
    }

    /// The nodes that have not been killed.
    pub fn running(&self) -> impl Iterator<Item = &RedisServer> {
        self.nodes.iter().filter(|node| node.pid().is_some())
    }

    /// The node that owns this slot, by the word of a node that runs.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub async fn owner_of_slot(&self, slot: u16) -> &RedisServer {
        for node in self.running() {
            let Ok(known) = node.try_call::<String>(&["CLUSTER", "NODES"]).await else { continue };
            if let Some(port) = known.lines().find_map(|line| owner_port(line, slot))
                && let Some(owner) = self.nodes.iter().find(|node| node.port() == port)
                && owner.pid().is_some()
                && is_primary(owner).await
            {
                return owner;
            }
        }
        panic!("nobody owns the slot {slot}")
    }

    /// The node that owns this key's slot.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub async fn owner_of(&self, key: &str) -> &RedisServer {
        self.owner_of_slot(slot_of(key)).await
    }

    /// The replica that a primary of the start had at the start.
    ///
    /// # Panics
    ///
    /// If it had none.
    #[must_use]
    pub fn replica_of(&self, primary: &RedisServer) -> &RedisServer {
        &self.nodes[self.index_of(primary) + self.primaries]
    }

    /// The other one of a primary of the start and its replica, whatever they are now.
    ///
    /// # Panics
    ///
    /// If there was no replica.
    #[must_use]
    pub fn partner_of(&self, node: &RedisServer) -> &RedisServer {
        let index = self.index_of(node);
        if index < self.primaries {
            &self.nodes[index + self.primaries]
        } else {
            &self.nodes[index - self.primaries]
        }
    }

    /// Waits until the second of these is a primary and the first its replica, which has all of its data.
    ///
    /// # Panics
    ///
    /// If that does not happen.
    pub async fn in_order(&self, [replica, primary]: [&RedisServer; 2]) {
        eventually("the old primary is a replica", AGREED, async || {
            is_primary(primary).await && !is_primary(replica).await && is_synchronized(replica).await
        })
        .await;
        crate::sentinels::has_replicas(primary, 1).await;
    }

    /// Waits until each primary of the start and its replica are a pair again, whichever is the primary now.
    ///
    /// # Panics
    ///
    /// If that does not happen.
    pub async fn settled(&self) {
        for one in &self.nodes[..self.primaries] {
            let other = self.partner_of(one);
            eventually("one of two nodes follows the other", AGREED, async || {
                let (first, second) = (is_primary(one).await, is_primary(other).await);
                first != second && is_synchronized(if first { other } else { one }).await
            })
            .await;
            let primary = if is_primary(one).await { one } else { other };
            crate::sentinels::has_replicas(primary, 1).await;
        }
    }

    fn index_of(&self, node: &RedisServer) -> usize {
        self.nodes.iter().position(|other| other.port() == node.port()).expect("it is a node of this cluster")
    }

    /// The value of a key, wherever it is.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.owner_of(key).await.get(key).await
    }

    /// All keys of all primaries that run.
    pub async fn keys(&self, pattern: &str) -> Vec<String> {
        let mut keys = Vec::new();
        for node in self.running() {
            if is_primary(node).await {
                keys.extend(node.keys(pattern).await);
            }
        }
        keys
    }

    /// Whether its nodes know `SPUBLISH`: from Redis 7.0 on.
    pub async fn has_shard_channels(&self) -> bool {
        !self.nodes()[0].call::<String>(&["INFO", "server"]).await.contains("redis_version:6.")
    }

    /// Begins to move a slot: `from` hands out what it has, `to` takes what is new, and both wait for the end.
    pub async fn begin_move(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let (number, from_id, to_id) = (slot.to_string(), self.id(from), self.id(to));
        to.call::<()>(&["CLUSTER", "SETSLOT", &number, "IMPORTING", from_id]).await;
        from.call::<()>(&["CLUSTER", "SETSLOT", &number, "MIGRATING", to_id]).await;
    }

    /// Moves the keys of a slot that is being moved.
    pub async fn move_keys(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let (number, port) = (slot.to_string(), to.port().to_string());
        loop {
            let keys: Vec<String> = from.call(&["CLUSTER", "GETKEYSINSLOT", &number, "100"]).await;
            if keys.is_empty() {
                return;
            }
            let migrate = ["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "REPLACE", "KEYS"];
            let migrate: Vec<_> = migrate.into_iter().chain(keys.iter().map(String::as_str)).collect();
            from.call::<()>(&migrate).await;
        }
    }

    /// Ends the move of a slot.
    pub async fn end_move(&self, slot: u16, from: &RedisServer, to: &RedisServer) {
        let (number, id) = (slot.to_string(), self.id(to));
        // The importing node first: there is always one that owns it.
        for node in [to, from] {
            node.call::<()>(&["CLUSTER", "SETSLOT", &number, "NODE", id]).await;
        }
    }

    /// Moves slots with their keys, one by one.
    pub async fn move_slots(&self, slots: RangeInclusive<u16>, from: &RedisServer, to: &RedisServer) {
        for slot in slots {
            self.begin_move(slot, from, to).await;
            self.move_keys(slot, from, to).await;
            self.end_move(slot, from, to).await;
        }
    }

    fn id(&self, node: &RedisServer) -> &str {
        &self.ids[self.index_of(node)]
    }

    /// Makes this replica the primary, without harm to the old one (`CLUSTER FAILOVER`), and waits for it.
    ///
    /// # Panics
    ///
    /// If that does not happen.
    pub async fn fail_over_to(&self, replica: &RedisServer) {
        let deadline = Instant::now() + AGREED;
        while !is_primary(replica).await {
            assert!(Instant::now() < deadline, "not within {AGREED:?}: the replica is the primary");
            // The nodes give it up after five seconds if one of them is busy.
            let asked = Instant::now();
            replica.try_call::<()>(&["CLUSTER", "FAILOVER"]).await.ok();
            while asked.elapsed() < Duration::from_secs(6) && !is_primary(replica).await {
                crate::clock::sleep(Duration::from_millis(2)).await;
            }
        }
    }

    /// Waits until this replica is the primary; when that was seen.
    ///
    /// # Panics
    ///
    /// If that does not happen.
    pub async fn promoted(&self, replica: &RedisServer) -> Instant {
        eventually("the replica is the primary", AGREED, async || is_primary(replica).await).await;
        Instant::now()
    }
}

/// A proxy in front of each node, for a client that finds the nodes behind them: the nodes themselves announce their own
/// ports.
pub struct Proxies {
    /// With the port of the node.
    proxies: Vec<(u16, Proxy)>,
}

impl Proxies {
    /// `redis+cluster://127.0.0.1:PORT,…`: the proxies of the three first nodes.
    #[must_use]
    pub fn url(&self) -> String {
        url_of("redis+cluster", self.proxies.iter().take(3).map(|(_, proxy)| proxy.port()))
    }

    /// For `LockManagerBuilder::address_map`.
    pub fn address_map(&self) -> impl Fn(&str, u16) -> (String, u16) + Send + Sync + use<> {
        let ports: Vec<_> = self.proxies.iter().map(|(node, proxy)| (*node, proxy.port())).collect();
        move |host, port| {
            let proxy = ports.iter().find(|(node, _)| *node == port).map(|(_, proxy)| *proxy);
            (host.to_owned(), proxy.unwrap_or(port))
        }
    }

    /// The proxy in front of this node.
    ///
    /// # Panics
    ///
    /// If there is none.
    #[must_use]
    pub fn before(&self, node: &RedisServer) -> &Proxy {
        let found = self.proxies.iter().find(|(port, _)| *port == node.port());
        found.map(|(_, proxy)| proxy).expect("each node has a proxy")
    }

    /// All proxies, in the order of the nodes.
    pub fn all(&self) -> impl Iterator<Item = &Proxy> {
        self.proxies.iter().map(|(_, proxy)| proxy)
    }
}

/// Gives a node slots that nobody has. One by one: Redis 6 knows no ranges.
async fn add_slots(node: &RedisServer, slots: Range<u16>) {
    let slots: Vec<_> = slots.map(|slot| slot.to_string()).collect();
    let add: Vec<_> = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str)).collect();
    node.call::<()>(&add).await;
}

/// A cluster of one node, which has all slots.
///
/// # Panics
///
/// As [`RedisServer::start`], and if it does not find itself ready.
pub async fn start_single() -> RedisServer {
    start_with_args(&["--cluster-enabled", "yes"]).await
}

/// The same behind a proxy, which it announces as itself.
///
/// # Panics
///
/// As [`start_single`].
pub async fn start_behind_a_proxy() -> (RedisServer, Proxy) {
    // Before Redis 7 it can only be said at the start.
    let proxy = Proxy::start(0);
    let port = proxy.port().to_string();
    let server = start_with_args(&["--cluster-enabled", "yes", "--cluster-announce-port", &port]).await;
    proxy.set_target(server.port());
    (server, proxy)
}

async fn start_with_args(args: &[&str]) -> RedisServer {
    let server = RedisServer::start_with(args).await;
    add_slots(&server, 0..SLOTS).await;
    eventually("the cluster is up", AGREED, async || {
        server.call::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok")
    })
    .await;
    server
}

/// The port of the node in this line of `CLUSTER NODES`, if it owns the slot.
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
    owns.then(|| address.split_once('@')?.0.rsplit_once(':')?.1.parse().ok()).flatten()
}

/// The slot of a key: CRC16 (XMODEM) of its hash tag, or of all of it.
#[must_use]
pub fn slot_of(key: &str) -> u16 {
    let tag = key.split_once('{').and_then(|(_, behind)| behind.split_once('}')).map(|(tag, _)| tag);
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    let crc =
        hashed.bytes().fold(0_u16, |crc, byte| {
            (0..8).fold(crc ^ u16::from(byte) << 8, |crc, _| {
                if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
            })
        });
    crc % SLOTS
}

/// A key whose slot is one of these.
///
/// # Panics
///
/// If none is found.
#[must_use]
pub fn key_in(prefix: &str, slots: &RangeInclusive<u16>) -> String {
    let key = |n| format!("{prefix}{n}");
    (0..10_000_000)
        .map(key)
        .find(|key| slots.contains(&slot_of(&format!("lock:{key}"))))
        .expect("there is one")
}
