//! A primary with replicas, and the Sentinels that watch them.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::proxy::{Command, Fault, Proxy};
use crate::quorum::url_of;
use crate::server::RedisServer;
use crate::tls::TlsFiles;
use crate::{PATIENCE, eventually, free_port};

/// The name under which the Sentinels monitor the primary.
pub const NAME: &str = "locks";
/// How long Sentinels and replicas may take to converge on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(1);
/// How many Sentinels must agree that the primary is down.
const QUORUM: &str = "2";
/// The Sentinels' settings for the primary, which make failovers fast.
const SETTINGS: [(&str, &str); 2] = [
    ("down-after-milliseconds", "1000"),
    ("failover-timeout", "3000"),
];

/// A Sentinel's description of a server.
type Fields = HashMap<String, String>;

/// A primary, its replicas, and three Sentinels.
pub struct SentinelSet {
    servers: Vec<RedisServer>,
    sentinels: Vec<RedisServer>,
    tls_ports: HashMap<u16, u16>,
}

impl SentinelSet {
    /// Starts a primary with two replicas.
    ///
    /// # Panics
    ///
    /// If a server does not start, or if the servers do not discover each other.
    pub async fn start() -> Self {
        Self::start_with(2, None).await
    }

    /// Starts a primary with one replica. Every server also listens on a [TLS
    /// port](Self::tls_ports).
    ///
    /// # Panics
    ///
    /// Same as [`start`](Self::start).
    pub async fn start_secure(files: &TlsFiles) -> Self {
        Self::start_with(1, Some(files)).await
    }

    async fn start_with(replicas: usize, tls: Option<&TlsFiles>) -> Self {
        let tls = || tls.map(|files| (free_port(), files));
        let mut tls_ports = HashMap::new();
        let mut servers: Vec<RedisServer> = Vec::new();
        for _ in 0..=replicas {
            let tls = tls();
            let mut args = tls.map_or_default(|(port, files)| files.args(port));
            // Start the initial synchronization without the default delay.
            args.extend(["--repl-diskless-sync-delay", "0"].map(str::to_owned));
            if let Some(primary) = servers.first() {
                args.extend(
                    ["--replicaof", "127.0.0.1", &primary.port().to_string()].map(str::to_owned),
                );
            }
            let args: Vec<_> = args.iter().map(String::as_str).collect();
            let server = RedisServer::start_with(&args).await;
            tls_ports.extend(tls.map(|(port, _)| (server.port(), port)));
            servers.push(server);
        }
        let port = servers[0].port();
        let settings = SETTINGS.map(|(name, value)| format!("sentinel {name} {NAME} {value}\n"));
        let config = format!(
            "sentinel monitor {NAME} 127.0.0.1 {port} {QUORUM}\n{}",
            settings.concat()
        );
        let mut sentinels = Vec::new();
        for _ in 0..3 {
            let tls = tls();
            let mut config = config.clone();
            for pair in tls
                .map_or_default(|(port, files)| files.args(port))
                .chunks(2)
            {
                writeln!(config, "{} {}", pair[0].trim_start_matches('-'), pair[1])
                    .expect("writing to a String does not fail");
            }
            let sentinel = RedisServer::start_sentinel(config).await;
            tls_ports.extend(tls.map(|(port, _)| (sentinel.port(), port)));
            sentinels.push(sentinel);
        }
        let set = Self {
            servers,
            sentinels,
            tls_ports,
        };
        for replica in &set.servers[1..] {
            eventually(
                "the replica is synchronized",
                CONVERGENCE_TIMEOUT,
                async || is_synchronized(replica).await,
            )
            .await;
        }
        wait_for_replicas(&set.servers[0], replicas).await;
        set.wait_for_discovery().await;
        set
    }

    /// Waits until each Sentinel knows every data server and the other Sentinels.
    /// A failover does not reconfigure a replica that the Sentinels have not discovered yet.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn wait_for_discovery(&self) {
        for sentinel in &self.sentinels {
            eventually(
                "the Sentinel has discovered the replicas and the other Sentinels",
                CONVERGENCE_TIMEOUT,
                async || {
                    let primary: Fields = sentinel.call(&["SENTINEL", "MASTER", NAME]).await;
                    let replicas: Vec<Fields> =
                        sentinel.call(&["SENTINEL", "REPLICAS", NAME]).await;
                    // Compare ports, because a Sentinel also lists the old address of a server that
                    // has moved.
                    let is_known = |server: &RedisServer| {
                        let mut known = replicas.iter().chain([&primary]);
                        known.any(|known| known["port"] == server.port().to_string())
                    };
                    self.servers.iter().all(is_known)
                        && primary["num-other-sentinels"] == "2"
                        && primary["flags"] == "master"
                },
            )
            .await;
        }
    }

    /// Returns whether a failover has raised the configuration epoch since the start or the last
    /// [`reset`](Self::reset).
    pub async fn has_failed_over(&self) -> bool {
        let primary: Fields = self.sentinels[0].call(&["SENTINEL", "MASTER", NAME]).await;
        primary["config-epoch"] != "0"
    }

    /// Raises `down-after-milliseconds`, so that a brief stall does not trigger a failover.
    ///
    /// Use this in tests that kill no server. On a busy machine, the Sentinels could otherwise
    /// replace a healthy primary.
    ///
    /// # Panics
    ///
    /// If a Sentinel rejects the setting.
    pub async fn tolerate_stalls(&self) {
        for sentinel in &self.sentinels {
            sentinel
                .call::<()>(&["SENTINEL", "SET", NAME, "down-after-milliseconds", "30000"])
                .await;
        }
    }

    /// Reverts [`tolerate_stalls`](Self::tolerate_stalls).
    ///
    /// # Panics
    ///
    /// If a Sentinel rejects a setting.
    pub async fn restore_settings(&self) {
        for sentinel in &self.sentinels {
            for (name, value) in SETTINGS {
                sentinel
                    .call::<()>(&["SENTINEL", "SET", NAME, name, value])
                    .await;
            }
        }
    }

    /// Makes the Sentinels forget their primary and monitor this server, as an operator does to
    /// repair them. Their configuration epoch restarts at 0.
    ///
    /// # Panics
    ///
    /// If a Sentinel rejects a command.
    pub async fn reset(&self, primary: &RedisServer) {
        // A Sentinel that is reset before the others would learn the old epoch from them again.
        self.stop_monitoring().await;
        self.monitor(primary).await;
    }

    /// Sends `SENTINEL REMOVE` to each Sentinel, which is the first half of a
    /// [`reset`](Self::reset).
    ///
    /// # Panics
    ///
    /// If a Sentinel rejects the command.
    pub async fn stop_monitoring(&self) {
        for sentinel in &self.sentinels {
            sentinel.call::<()>(&["SENTINEL", "REMOVE", NAME]).await;
        }
    }

    /// Sends `SENTINEL MONITOR` and the initial settings to each Sentinel, which is the second half
    /// of a [`reset`](Self::reset).
    ///
    /// # Panics
    ///
    /// If a Sentinel rejects a command.
    pub async fn monitor(&self, primary: &RedisServer) {
        let port = primary.port().to_string();
        for sentinel in &self.sentinels {
            sentinel
                .call::<()>(&["SENTINEL", "MONITOR", NAME, "127.0.0.1", &port, QUORUM])
                .await;
        }
        self.restore_settings().await;
    }

    /// Returns `redis+sentinel://127.0.0.1:PORT,…/locks`.
    #[must_use]
    pub fn url(&self) -> String {
        format!(
            "{}/{NAME}",
            url_of(
                "redis+sentinel",
                self.sentinels.iter().map(RedisServer::port)
            )
        )
    }

    /// Returns the Sentinels.
    #[must_use]
    pub fn sentinels(&self) -> &[RedisServer] {
        &self.sentinels
    }

    /// Returns a map from the plaintext port that each server and Sentinel announces to its TLS
    /// port.
    #[must_use]
    pub fn tls_ports(&self) -> &HashMap<u16, u16> {
        &self.tls_ports
    }

    /// Returns the data servers, whatever their current roles. The first is the initial primary.
    #[must_use]
    pub fn servers(&self) -> &[RedisServer] {
        &self.servers
    }

    /// Waits until there is one primary and all other running data servers are synchronized
    /// replicas, and returns the primary.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn primary(&self) -> &RedisServer {
        self.settled().await;
        for server in self.servers.iter().filter(|server| server.pid().is_some()) {
            if is_primary(server).await {
                return server;
            }
        }
        panic!("the primary disappeared after replication had settled")
    }

    /// Returns the server that `sentinel` reports as the primary.
    pub async fn primary_of(&self, sentinel: &RedisServer) -> Option<&RedisServer> {
        let address: Vec<String> = sentinel
            .try_call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", NAME])
            .await
            .ok()?;
        let port: u16 = address.get(1)?.parse().ok()?;
        self.servers.iter().find(|server| server.port() == port)
    }

    /// Starts a failover with `SENTINEL FAILOVER`, which leaves the old primary running.
    ///
    /// # Panics
    ///
    /// If the Sentinel keeps rejecting the command.
    pub async fn fail_over(&self) {
        eventually("the failover begins", CONVERGENCE_TIMEOUT, async || {
            self.sentinels[0]
                .try_call::<()>(&["SENTINEL", "FAILOVER", NAME])
                .await
                .is_ok()
        })
        .await;
    }

    /// Waits until a Sentinel reports a primary other than `old`, and that server reports the
    /// primary role. Returns the new primary and the time at which this was observed.
    ///
    /// The other Sentinels can still report `old`, until
    /// [`wait_for_agreement`](Self::wait_for_agreement) returns.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn promoted(&self, old: &RedisServer) -> (&RedisServer, Instant) {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            for sentinel in &self.sentinels {
                if let Some(primary) = self.primary_of(sentinel).await
                    && primary.port() != old.port()
                    && is_primary(primary).await
                {
                    return (primary, Instant::now());
                }
            }
            assert!(
                Instant::now() < deadline,
                "no other primary within {CONVERGENCE_TIMEOUT:?}"
            );
            crate::clock::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Waits until every Sentinel reports a primary other than `old`.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn wait_for_agreement(&self, old: &RedisServer) {
        for sentinel in &self.sentinels {
            let knows = async || {
                let primary = self.primary_of(sentinel).await;
                primary.is_some_and(|primary| primary.port() != old.port())
            };
            eventually(
                "the Sentinel knows of the failover",
                CONVERGENCE_TIMEOUT,
                knows,
            )
            .await;
        }
    }

    /// Waits until one running data server is the primary and all others are synchronized replicas.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn settled(&self) {
        eventually(
            "all replicas follow the primary",
            CONVERGENCE_TIMEOUT,
            async || {
                let mut primaries = 0;
                for server in self.servers.iter().filter(|server| server.pid().is_some()) {
                    let is_primary = is_primary(server).await;
                    primaries += usize::from(is_primary);
                    if !is_primary && !is_synchronized(server).await {
                        return false;
                    }
                }
                primaries == 1
            },
        )
        .await;
    }
}

/// Returns whether the server reports the primary role.
pub async fn is_primary(server: &RedisServer) -> bool {
    replication(server).await.contains("role:master")
}

/// Returns whether the server is a replica that has completed its synchronization.
pub async fn is_synchronized(server: &RedisServer) -> bool {
    replication(server).await.contains("master_link_status:up")
}

/// Waits until a primary has `count` synchronized replicas that acknowledge its writes.
///
/// # Panics
///
/// If the wait times out.
pub async fn wait_for_replicas(primary: &RedisServer, count: usize) {
    eventually("all replicas are online", CONVERGENCE_TIMEOUT, async || {
        replication(primary).await.matches("state=online").count() == count
    })
    .await;
    // Being online is not enough, so also wait until `WAIT` counts every replica. A new replica
    // receives no writes until it has acknowledged the initial data, which can take a second.
    let mut connection = primary.connection().await;
    eventually(
        "the replicas acknowledge",
        CONVERGENCE_TIMEOUT,
        async || {
            let mut both = redis::pipe();
            // `PUBLISH` is replicated but creates no key.
            both.cmd("PUBLISH")
                .arg("harness")
                .arg("")
                .ignore()
                .cmd("WAIT")
                .arg(count)
                .arg(1_000);
            let (acknowledged,): (usize,) = both
                .query_async(&mut connection)
                .await
                .expect("PUBLISH and WAIT failed");
            acknowledged >= count
        },
    )
    .await;
}

async fn replication(server: &RedisServer) -> String {
    tokio::time::timeout(PATIENCE, server.try_call(&["INFO", "replication"]))
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default()
}

/// A fake Sentinel whose replies the test controls.
///
/// An ordinary server handles `SUBSCRIBE`, and a proxy in front of it replies to the `SENTINEL`
/// commands.
pub struct ScriptedSentinel {
    server: RedisServer,
    proxy: Proxy,
    /// The number of `set_primary` calls so far. The proxy rules that a call adds match only until
    /// the next call increments this number.
    generation: Arc<AtomicUsize>,
}

impl ScriptedSentinel {
    /// Starts a Sentinel that reports this port as the primary, with configuration epoch 0.
    ///
    /// # Panics
    ///
    /// Same as [`RedisServer::start`].
    pub async fn start(primary: u16) -> Self {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let sentinel = Self {
            server,
            proxy,
            generation: Arc::default(),
        };
        sentinel.set_primary(primary, 0);
        sentinel
    }

    /// Reports this primary and configuration epoch from now on, without notifying subscribers.
    pub fn set_primary(&self, primary: u16, epoch: u32) {
        let next = self.generation.load(Ordering::SeqCst) + 1;
        let port = primary.to_string();
        for (what, reply) in [
            ("GET-MASTER-ADDR-BY-NAME", ["127.0.0.1", &port]),
            ("MASTER", ["config-epoch", &epoch.to_string()]),
        ] {
            let generation = Arc::clone(&self.generation);
            let wanted = move |command: &Command| {
                generation.load(Ordering::SeqCst) == next
                    && command.is("SENTINEL")
                    && command
                        .args
                        .get(1)
                        .is_some_and(|word| word.eq_ignore_ascii_case(what.as_bytes()))
            };
            let [one, other] = reply.map(|word| format!("${}\r\n{word}\r\n", word.len()));
            self.proxy.every_where(
                wanted,
                Fault::Reply(format!("*2\r\n{one}{other}").into_bytes()),
            );
        }
        // Activate the two new proxy rules together, so that the reported address and epoch change
        // atomically.
        self.generation.store(next, Ordering::SeqCst);
    }

    /// Like [`set_primary`](Self::set_primary), but also publishes `+switch-master`.
    ///
    /// # Panics
    ///
    /// If `PUBLISH` fails.
    pub async fn announce_failover(&self, old: u16, new: u16, epoch: u32) {
        self.set_primary(new, epoch);
        let event = format!("{NAME} 127.0.0.1 {old} 127.0.0.1 {new}");
        self.server
            .call::<()>(&["PUBLISH", "+switch-master", &event])
            .await;
    }

    /// Waits until a client has subscribed to `+switch-master`.
    ///
    /// # Panics
    ///
    /// If the wait times out.
    pub async fn wait_for_subscriber(&self) {
        eventually(
            "a client subscribes to +switch-master",
            PATIENCE,
            async || {
                let count: (String, u32) = self
                    .server
                    .call(&["PUBSUB", "NUMSUB", "+switch-master"])
                    .await;
                count.1 > 0
            },
        )
        .await;
    }

    /// Returns the proxy that clients connect to.
    #[must_use]
    pub fn proxy(&self) -> &Proxy {
        &self.proxy
    }
}

/// Returns `redis+sentinel://127.0.0.1:PORT,…/locks`.
#[must_use]
pub fn url_of_scripted(sentinels: &[ScriptedSentinel]) -> String {
    let ports: Vec<_> = sentinels
        .iter()
        .map(|one| format!("127.0.0.1:{}", one.proxy.port()))
        .collect();
    format!("redis+sentinel://{}/{NAME}", ports.join(","))
}

/// Starts a primary and a synchronized replica.
pub async fn start_with_replica() -> (RedisServer, RedisServer) {
    let primary = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]).await;
    let port = primary.port().to_string();
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await;
    eventually("the replica is synchronized", PATIENCE * 3, async || {
        is_synchronized(&replica).await
    })
    .await;
    wait_for_replicas(&primary, 1).await;
    (primary, replica)
}
