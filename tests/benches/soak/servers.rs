//! The servers of a run, and the faults that need several servers.

use std::time::Duration;

use futures_util::future::join_all;
use tests::clock::{sleep, timeout};
use tests::cluster::{ClusterSet, slot_of};
use tests::quorum::QuorumSet;
use tests::sentinels::{SentinelSet, is_primary};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use crate::contests::Contest;
use crate::topology::Topology;

/// A key that is locked most of the time. In a Cluster, faults target the primary that owns it.
const KEY: &str = "lock:k:1";
/// The time limit for a replica to be promoted, and for it to start granting locks. It allows for a
/// busy machine.
pub(crate) const RECOVERY_TIMEOUT: Duration = PATIENCE.saturating_mul(3);

/// The servers of a run.
pub(crate) enum Servers {
    Single(RedisServer),
    Sentinel(SentinelSet),
    Cluster(ClusterSet),
    Quorum(QuorumSet),
}

/// A fault that applies only to Sentinel, Cluster or a quorum.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServerFault {
    /// A planned failover, in which the old primary keeps running.
    FailOver,
    /// The primary is killed (kill -9), and restarts after the failover.
    KillPrimary,
    /// The primary is stopped (SIGSTOP) until this long after the failover. It then executes the
    /// requests that it has received.
    SilencePrimary(Duration),
    /// The primary runs without its replicas for this long and is then killed. The promoted replica
    /// lacks the writes of that period.
    LoseWrites(Duration),
    /// The replicas are stopped for this long.
    PauseReplicas(Duration),
    /// This many slots migrate to another node, with their keys.
    MoveSlots(u16),
    /// The slot of this contended lock migrates, with its wait queue.
    MoveQueue(Contest),
    /// Servers of a quorum are stopped for this long.
    PauseSome(Victims, Duration),
    /// Servers of a quorum are killed (kill -9), and restart empty after all leases have expired.
    RestartSome(Victims),
}

/// The quorum servers that a fault affects: `count` consecutive servers starting at index `first`,
/// wrapping around at the end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Victims {
    pub(crate) first: usize,
    pub(crate) count: usize,
}

/// A primary and its current replicas.
pub(crate) struct Group<'a> {
    pub(crate) primary: &'a RedisServer,
    pub(crate) replicas: Vec<&'a RedisServer>,
}

impl Servers {
    pub(crate) async fn start(topology: Topology) -> Self {
        match topology {
            Topology::Single => {
                let server = RedisServer::start_aof_with_clock().await;
                // The harness cannot set the server's clock ahead of real time. Start it 1 s
                // behind, so that `SetClockForward` faults have room to advance it.
                server.set_clock(|_| Duration::from_secs(1));
                Self::Single(server)
            }
            Topology::Sentinel => Self::Sentinel(SentinelSet::start().await),
            Topology::Cluster | Topology::Resharding => Self::Cluster(ClusterSet::start().await),
            Topology::Quorum => Self::Quorum(QuorumSet::start(5).await),
        }
    }

    /// Returns the servers that the connection URL lists.
    pub(crate) fn listed(&self) -> &[RedisServer] {
        match self {
            Self::Sentinel(set) => set.sentinels(),
            Self::Cluster(set) => &set.nodes()[..3],
            Self::Single(_) | Self::Quorum(_) => self.all(),
        }
    }

    pub(crate) fn single(&self) -> &RedisServer {
        let Self::Single(server) = self else {
            panic!("this fault requires the single-server topology")
        };
        server
    }

    /// Returns all primaries and replicas, including those that are down.
    pub(crate) fn all(&self) -> &[RedisServer] {
        match self {
            Self::Single(server) => std::slice::from_ref(server),
            Self::Sentinel(set) => set.servers(),
            Self::Cluster(set) => set.nodes(),
            Self::Quorum(set) => set.servers(),
        }
    }

    /// Returns all running primaries.
    pub(crate) async fn primaries(&self) -> Vec<&RedisServer> {
        let mut primaries = Vec::new();
        for server in self.all().iter().filter(|server| server.pid().is_some()) {
            if is_primary(server).await {
                primaries.push(server);
            }
        }
        primaries
    }

    pub(crate) async fn close_connections(&self) {
        for server in self.primaries().await {
            server.kill_connections().await;
        }
    }

    pub(crate) async fn flush_scripts(&self) {
        for server in self.primaries().await {
            server.script_flush().await;
        }
    }

    pub(crate) async fn keys_without_expiry(&self) -> Vec<String> {
        // The script uses `redis.pcall` to ignore errors from `PTTL`. A restarted Cluster node
        // still acts as a primary, and may reject keys that now belong to another node.
        let script = "local found = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  if redis.pcall('PTTL', key) == -1 then
    found[#found + 1] = key
  end
end
return found";
        let mut found = Vec::new();
        for server in self.primaries().await {
            found.extend(server.call::<Vec<String>>(&["EVAL", script, "0"]).await);
        }
        found
    }

    /// Returns only the lock keys. Queues and fencing counters have other names, and expire
    /// separately.
    pub(crate) async fn lock_keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for server in self.primaries().await {
            keys.extend(server.keys("lock:*").await);
        }
        keys
    }

    /// Returns the tokens of all holders, including readers and permit holders, and of all queued
    /// waiters.
    pub(crate) async fn all_tokens(&self) -> Vec<String> {
        let mut found = Vec::new();
        for server in self.primaries().await {
            // Read the queues first, so that a waiter that acquires its lock between the two reads
            // is not missed.
            found.extend(queued_tokens(server).await);
            found.extend(tokens(server).await);
        }
        found
    }

    /// Returns the primary that faults target, with its replicas.
    pub(crate) async fn group(&self) -> Group<'_> {
        match self {
            Self::Sentinel(set) => {
                let primary = set.primary().await;
                let replicas = set
                    .servers()
                    .iter()
                    .filter(|server| server.port() != primary.port())
                    .collect();
                Group { primary, replicas }
            }
            Self::Cluster(set) => {
                let primary = set.owner_of(KEY).await;
                Group {
                    primary,
                    replicas: vec![set.partner_of(primary)],
                }
            }
            Self::Single(_) | Self::Quorum(_) => panic!("this topology has no replicas"),
        }
    }

    /// Waits until another server has taken over from the primary of a group.
    async fn wait_for_promotion<'a>(&'a self, group: &Group<'a>) -> &'a RedisServer {
        if let Self::Sentinel(set) = self {
            return set.promoted(group.primary).await.0;
        }
        let new = group.replicas[0];
        eventually(
            "the replica has been promoted",
            RECOVERY_TIMEOUT,
            async || is_primary(new).await,
        )
        .await;
        new
    }

    /// Waits until every primary has its replicas and they have caught up.
    pub(crate) async fn wait_for_roles(&self) {
        match self {
            Self::Sentinel(set) => set.settled().await,
            Self::Cluster(set) => set.settled().await,
            Self::Single(_) | Self::Quorum(_) => {}
        }
    }

    /// Injects a fault and reverts it. After a failover, the new primary must grant a lock for each
    /// token prefix in `owners` before the old primary is resumed or restarted. This function does
    /// not wait for the old primary to become a replica: [`wait_for_roles`](Self::wait_for_roles)
    /// does.
    pub(crate) async fn inject(&self, fault: ServerFault, owners: &[&str]) {
        match fault {
            ServerFault::MoveSlots(count) => return self.move_slots(KEY, count).await,
            ServerFault::MoveQueue(contest) => return self.move_slots(&contest.key(), 0).await,
            ServerFault::PauseSome(victims, time) => {
                return pause(&self.select(victims), time).await;
            }
            ServerFault::RestartSome(victims) => return restart(&self.select(victims)).await,
            _ => {}
        }
        self.wait_for_roles().await;
        let group = self.group().await;
        let old = group.primary;
        match fault {
            ServerFault::FailOver => match self {
                Self::Sentinel(set) => fail_over(set, old).await,
                Self::Cluster(set) => set.fail_over_to(group.replicas[0]).await,
                Self::Single(_) | Self::Quorum(_) => {}
            },
            ServerFault::SilencePrimary(_) => old.pause(),
            ServerFault::LoseWrites(time) => {
                group.replicas.iter().for_each(|replica| replica.pause());
                // Close the replication links, or the paused replicas would receive the new writes
                // when they resume.
                old.call::<()>(&["CLIENT", "KILL", "TYPE", "REPLICA"]).await;
                sleep(time).await;
                old.kill().await;
                group.replicas.iter().for_each(|replica| replica.resume());
            }
            ServerFault::PauseReplicas(time) => return pause(&group.replicas, time).await,
            _ => old.kill().await,
        }
        let new = self.wait_for_promotion(&group).await;
        wait_for_grants(new, owners, RECOVERY_TIMEOUT).await;
        match fault {
            ServerFault::FailOver => {}
            ServerFault::SilencePrimary(more) => {
                sleep(more).await;
                old.resume();
            }
            _ => old.restart().await,
        }
    }

    /// Migrates the slot of `key`, and the `count` slots before it, to another primary.
    async fn move_slots(&self, key: &str, count: u16) {
        let Self::Cluster(set) = self else {
            panic!("only a Cluster has slots")
        };
        let last = slot_of(key);
        let from = set.owner_of_slot(last).await;
        let others = self.primaries().await;
        let to = others
            .into_iter()
            .find(|node| node.port() != from.port())
            .expect("another primary");
        for slot in last.saturating_sub(count)..=last {
            if set.owner_of_slot(slot).await.port() == from.port() {
                set.move_slots(slot..=slot, from, to).await;
            }
        }
    }

    fn select(&self, Victims { first, count }: Victims) -> Vec<&RedisServer> {
        self.all().iter().cycle().skip(first).take(count).collect()
    }
}

/// Requests a failover, up to five times. Sentinel can abort a requested failover, and does not
/// retry it.
async fn fail_over(set: &SentinelSet, old: &RedisServer) {
    for _ in 0..5 {
        set.fail_over().await;
        if timeout(PATIENCE, set.promoted(old)).await.is_some() {
            return;
        }
        println!("Sentinel did not perform the failover; retrying.");
    }
}

async fn restart(servers: &[&RedisServer]) {
    join_all(servers.iter().map(|server| server.kill())).await;
    sleep(Topology::Quorum.longest_ttl() + Duration::from_millis(500)).await;
    join_all(servers.iter().map(|server| server.restart())).await;
}

async fn pause(servers: &[&RedisServer], time: Duration) {
    servers.iter().copied().for_each(RedisServer::pause);
    sleep(time).await;
    servers.iter().copied().for_each(RedisServer::resume);
}

/// Returns the values of all locks on a server, except for retained keys and reservations that end
/// within a second.
async fn tokens(server: &RedisServer) -> Vec<String> {
    let script = "local found, time = {}, redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function add(value, remaining)
  if remaining > 1000 or not string.find(value, ' reserved ', 1, true) then
    found[#found + 1] = value
  end
end
for _, key in ipairs(redis.call('KEYS', 'lock:*')) do
  local value = redis.pcall('GET', key)
  if type(value) == 'string' then
    add(value, redis.call('PTTL', key))
  else
    local members = redis.pcall('ZRANGEBYSCORE', key, now, '+inf', 'WITHSCORES')
    for i = 1, #members, 2 do
      add(members[i], members[i + 1] - now)
    end
  end
end
return found";
    let mut tokens: Vec<String> = server.call(&["EVAL", script, "0"]).await;
    tokens.retain(|token| !token.ends_with(" kept"));
    tokens
}

/// Returns the value of every wait queue entry. An entry is `CHANNEL DEADLINE VALUE`, where
/// `VALUE` is `TOKEN reserved MODE KEYS`.
async fn queued_tokens(server: &RedisServer) -> Vec<String> {
    let script = "local found = {}
for _, key in ipairs(redis.call('KEYS', 'queue:*')) do
  for _, entry in ipairs(redis.pcall('LRANGE', key, 0, -1)) do
    found[#found + 1] = string.match(entry, '^%S+ %d+ (.*)$')
  end
end
return found";
    server.call(&["EVAL", script, "0"]).await
}

/// Waits until the server has granted a new lock for each of these token prefixes. A grant counts
/// even if no replica acknowledges it.
pub(crate) async fn wait_for_grants(server: &RedisServer, owners: &[&str], within: Duration) {
    let before = tokens(server).await;
    let mut waiting = owners.to_vec();
    eventually("each process reaches the primary", within, async || {
        let mut new = tokens(server).await;
        new.retain(|token| !before.contains(token));
        waiting.retain(|owner| !new.iter().any(|token| token.starts_with(owner)));
        waiting.is_empty()
    })
    .await;
}
