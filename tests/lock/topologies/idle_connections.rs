//! A firewall or a load balancer silently drops one kind of connection, while the others work.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{Key, LockManager, ReleaseOutcome};
use tests::cluster::{ClusterSet, Proxies};
use tests::locks::{TTL, hold, lock_exclusive};
use tests::proxy::{Command, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::sentinels::{ScriptedSentinel, url_of_scripted, wait_for_replicas};
use tests::server::RedisServer;
use tests::stopwatch::Stopwatch;
use tests::{PATIENCE, eventually};

/// The response and connect timeout, which is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(6);
/// The ttl of renewed leases. The first renewal is sent after a third of it.
const RENEWED_TTL: Duration = Duration::from_secs(18);

#[derive(Clone, Copy)]
enum Topology {
    Single,
    Replicated,
    Sentinel,
    Cluster,
    Quorum,
}

/// The kinds of connection that can be idle.
#[derive(Clone, Copy)]
enum Kind {
    /// With replica acknowledgement, acquisitions have connections of their own.
    Acquisitions,
    /// This connection also receives the messages of the wait queue, and key changes.
    Releases,
    /// The connection of the background thread.
    Renewals,
    FailoverEvents,
    ShardChannels,
}

impl Kind {
    fn has_sent(self, command: &Command) -> bool {
        let has = |word: &str| command.words().iter().any(|it| it.starts_with(word));
        match self {
            Self::Acquisitions => command.is("SET"),
            // Only those of the first process. Each process with a silent Cluster node refreshes its
            // slot map, and four of them can saturate the test's thread on a busy machine.
            Self::Releases => !command.is("SET") && has("lock:free:0:"),
            Self::Renewals => !command.is("SET") && has(&RENEWED_TTL.as_millis().to_string()),
            Self::FailoverEvents => has("+switch-master"),
            Self::ShardChannels => command.is("SSUBSCRIBE"),
        }
    }

    /// Returns the time within which full service must be back.
    fn limit(self) -> Duration {
        let first_use = match self {
            // The check of full service includes a renewal.
            Self::Acquisitions | Self::Releases | Self::Renewals => RENEWED_TTL / 3,
            // The client probes its subscriptions at these intervals.
            Self::FailoverEvents => Duration::from_secs(10),
            Self::ShardChannels => Duration::from_secs(2),
        };
        first_use + TIMEOUT + Duration::from_secs(2)
    }
}

macro_rules! table {
    ($($name:ident: $topology:ident, $kind:ident;)*) => {$(
        #[tokio::test]
        async fn $name() {
            assert_recovery(Topology::$topology, Kind::$kind).await;
        }
    )*};
}

table! {
    commands_to_a_single_server: Single, Releases;
    renewals_on_a_single_server: Single, Renewals;
    acquisitions_that_wait_for_replicas: Replicated, Acquisitions;
    releases_beside_replica_acknowledgement: Replicated, Releases;
    renewals_that_wait_for_replicas: Replicated, Renewals;
    commands_to_a_sentinel_primary: Sentinel, Releases;
    renewals_on_a_sentinel_primary: Sentinel, Renewals;
    failover_events_of_a_sentinel: Sentinel, FailoverEvents;
    commands_to_cluster_nodes: Cluster, Releases;
    renewals_on_cluster_nodes: Cluster, Renewals;
    shard_channels_of_a_cluster_node: Cluster, ShardChannels;
    commands_to_a_quorum: Quorum, Releases;
    renewals_on_a_quorum: Quorum, Renewals;
}

/// Guarantees 9 and 10: no call fails, no lease is lost, and full service is back within the limit.
async fn assert_recovery(topology: Topology, kind: Kind) {
    let servers = Servers::start(topology).await;
    if let (Kind::ShardChannels, Servers::Cluster(cluster, _)) = (kind, &servers)
        && !cluster.has_shard_channels().await
    {
        return;
    }
    let processes = join_all([(); 4].map(|()| servers.connect())).await;
    let stopwatch = Stopwatch::start(servers.first()).await;
    assert_full_service(&processes, &stopwatch, || true).await;

    let dropped = servers.drop_connections(kind);
    assert_ne!(dropped, 0, "there is no such connection");
    // A busy machine stalls the stopwatch so often that the delay of a lost message may not show.
    let is_subscribed = || {
        let sent = servers.proxies().into_iter().flat_map(Proxy::commands);
        !matches!(kind, Kind::ShardChannels)
            || sent.filter(|command| kind.has_sent(command)).count() >= 2 * dropped
    };
    let recovery = async {
        assert_full_service(&processes, &stopwatch, is_subscribed).await;
        servers.assert_failover_is_followed(&processes).await;
    };
    let ((), took) = stopwatch.time(recovery).await;
    assert!(took < kind.limit(), "full service after {took:?}");
}

async fn assert_full_service(
    processes: &[LockManager],
    stopwatch: &Stopwatch,
    is_subscribed: impl Fn() -> bool,
) {
    let each = processes.iter().enumerate().map(async |(n, locks)| {
        assert_calls_succeed(locks, &format!("free:{n}")).await;
    });
    let renewed = processes.iter().enumerate().map(async |(n, locks)| {
        assert_lease_is_renewed(locks, &format!("renewed:{n}")).await;
    });
    let contended = wait_for_prompt_handoffs(processes, stopwatch, is_subscribed);
    tokio::join!(join_all(each), join_all(renewed), contended);
}

async fn assert_calls_succeed(locks: &LockManager, key: &str) {
    // Enough calls to use each connection that waits for replicas.
    for n in 0..8 {
        let guard = lock_exclusive(locks, &format!("{key}:{n}")).await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

async fn assert_lease_is_renewed(locks: &LockManager, key: &str) {
    let guard = hold(locks.lock(Key::verbatim(key), RENEWED_TTL).renew()).await;
    // Only a renewal can move the local deadline past this time.
    let until = Instant::now() + RENEWED_TTL;
    let is_renewed = async || Instant::now() + guard.remaining() > until;
    eventually("the lease is renewed", RENEWED_TTL, is_renewed).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Contends for one key until its bodies run at 10 a second. A waiter that misses its notification
/// polls only once a second.
async fn wait_for_prompt_handoffs(
    processes: &[LockManager],
    stopwatch: &Stopwatch,
    is_subscribed: impl Fn() -> bool,
) {
    const BODIES: usize = 20;
    let ends = RefCell::new(Vec::new());
    let is_prompt = || {
        let ends: &[Duration] = &ends.borrow();
        let mut series = ends.windows(BODIES);
        series.any(|ends| ends[BODIES - 1] < ends[0] + Duration::from_secs(2))
    };
    let give_up = Instant::now() + PATIENCE * 6;
    join_all(processes.iter().map(async |locks| {
        while !(is_prompt() && is_subscribed()) {
            let bodies = ends.borrow().len();
            assert!(Instant::now() < give_up, "{bodies} slow hand-offs");
            let guard = hold(locks.lock("contended", TTL).wait(TTL)).await;
            // The body outlasts the turn of its process, so that the next process gets the lock.
            tokio::time::sleep(Duration::from_millis(25)).await;
            ends.borrow_mut().push(stopwatch.elapsed());
            guard.release().await;
        }
    }))
    .await;
}

/// The servers of a topology, and the proxies through which all processes reach them.
enum Servers {
    Single(RedisServer, Proxy),
    /// A primary and its replica.
    Replicated([RedisServer; 2], Proxy),
    /// A failover moves the processes from the first proxy to the second.
    Sentinel(RedisServer, [Proxy; 2], ScriptedSentinel),
    Cluster(ClusterSet, Proxies),
    Quorum(QuorumSet, Vec<Proxy>),
}

impl Servers {
    async fn start(topology: Topology) -> Self {
        let behind_a_proxy = async || {
            let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]).await;
            (Proxy::start(server.port()), server)
        };
        match topology {
            Topology::Single => {
                let (proxy, server) = behind_a_proxy().await;
                Self::Single(server, proxy)
            }
            Topology::Replicated => {
                let (proxy, primary) = behind_a_proxy().await;
                let port = primary.port().to_string();
                let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await;
                wait_for_replicas(&primary, 1).await;
                Self::Replicated([primary, replica], proxy)
            }
            Topology::Sentinel => {
                let (proxy, server) = behind_a_proxy().await;
                let sentinel = ScriptedSentinel::start(proxy.port()).await;
                let proxies = [proxy, Proxy::start(server.port())];
                Self::Sentinel(server, proxies, sentinel)
            }
            Topology::Cluster => {
                let cluster = ClusterSet::start_small().await;
                let proxies = cluster.proxies();
                Self::Cluster(cluster, proxies)
            }
            Topology::Quorum => {
                let quorum = QuorumSet::start(3).await;
                let proxies = quorum.proxies();
                Self::Quorum(quorum, proxies)
            }
        }
    }

    fn first(&self) -> &RedisServer {
        match self {
            Self::Single(server, _)
            | Self::Replicated([server, _], _)
            | Self::Sentinel(server, ..) => server,
            Self::Cluster(cluster, _) => &cluster.nodes()[0],
            Self::Quorum(quorum, _) => &quorum.servers()[0],
        }
    }

    async fn connect(&self) -> LockManager {
        let builder = LockManager::builder()
            .response_timeout(TIMEOUT)
            .connect_timeout(TIMEOUT);
        let (builder, url) = match self {
            Self::Single(_, proxy) => (builder, proxy.url()),
            Self::Replicated(_, proxy) => (
                builder.replicas(1).replicas_within(TIMEOUT / 2),
                proxy.url(),
            ),
            Self::Sentinel(.., sentinel) => {
                (builder, url_of_scripted(std::slice::from_ref(sentinel)))
            }
            Self::Cluster(_, proxies) => {
                (builder.address_map(proxies.address_map()), proxies.url())
            }
            Self::Quorum(_, proxies) => (builder, url_through(proxies)),
        };
        builder.connect(&url).await.unwrap()
    }

    fn proxies(&self) -> Vec<&Proxy> {
        match self {
            Self::Single(_, proxy) | Self::Replicated(_, proxy) => vec![proxy],
            Self::Sentinel(_, [proxy, _], sentinel) => vec![proxy, sentinel.proxy()],
            Self::Cluster(_, proxies) => proxies.all().collect(),
            Self::Quorum(_, proxies) => proxies.iter().collect(),
        }
    }

    /// Drops the connections of this kind without closing them, and returns their number.
    fn drop_connections(&self, kind: Kind) -> usize {
        let drop = |proxy: &Proxy| proxy.black_hole_where(|command| kind.has_sent(command));
        self.proxies().into_iter().map(drop).sum()
    }

    async fn assert_failover_is_followed(&self, processes: &[LockManager]) {
        let Self::Sentinel(_, [old, new], sentinel) = self else {
            return;
        };
        sentinel.announce_failover(old.port(), new.port(), 1).await;
        let address = format!("127.0.0.1:{}", new.port());
        for locks in processes {
            eventually("the failover is followed", PATIENCE * 3, async || {
                drop(lock_exclusive(locks, "any").await);
                let servers = locks.topology().servers;
                servers.iter().any(|server| server.address == address)
            })
            .await;
        }
    }
}
