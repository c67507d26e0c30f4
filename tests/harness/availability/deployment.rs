//! Starts the servers of a scenario behind proxies, and injects the scenario's fault.

use std::collections::HashMap;
use std::time::Duration;

use lock_runtime::LockManager;

use super::{Fault, Scenario, Topology};
use crate::cluster::ClusterSet;
use crate::error_proxy::ErrorProxy;
use crate::quorum::{QuorumSet, url_of};
use crate::sentinels::SentinelSet;
use crate::server::RedisServer;
use crate::slow_server::{SlowServer, Traffic};
use crate::{PATIENCE, eventually};

/// A server capacity that is effectively unlimited. It applies during setup and warm-up, when all
/// clients connect within a short time.
const UNLIMITED: f64 = 1e9;

pub(super) struct Deployment {
    /// One in front of each of the `proxies`, or none.
    error_proxies: Vec<ErrorProxy>,
    proxies: Vec<SlowServer>,
    servers: Servers,
}

enum Servers {
    Standalone(RedisServer),
    Sentinel(SentinelSet),
    Cluster(ClusterSet),
    Quorum(QuorumSet),
}

impl Servers {
    async fn start(topology: Topology) -> Self {
        match topology {
            Topology::Standalone => Self::Standalone(RedisServer::start().await),
            Topology::Sentinel => {
                let set = SentinelSet::start().await;
                set.tolerate_stalls().await;
                Self::Sentinel(set)
            }
            Topology::Cluster => Self::Cluster(ClusterSet::start_small().await),
            Topology::Quorum => Self::Quorum(QuorumSet::start(topology.servers()).await),
        }
    }

    fn primaries(&self) -> &[RedisServer] {
        match self {
            Self::Standalone(server) => std::slice::from_ref(server),
            Self::Sentinel(set) => &set.servers()[..1],
            Self::Cluster(set) => set.nodes(),
            Self::Quorum(set) => set.servers(),
        }
    }
}

impl Deployment {
    pub(super) async fn start(scenario: &Scenario) -> Self {
        let servers = Servers::start(scenario.topology).await;
        let mut proxies = Vec::new();
        for server in servers.primaries() {
            proxies.push(SlowServer::start(server.port(), UNLIMITED).await);
        }
        let error_proxies = proxies
            .iter()
            .filter_map(|proxy| {
                let (timeout, is_envoy) = (scenario.proxy_timeout?, scenario.has_two_keys);
                Some(ErrorProxy::start(proxy.port(), timeout, is_envoy))
            })
            .collect();
        Self {
            error_proxies,
            proxies,
            servers,
        }
    }

    /// Returns the port through which clients reach each server.
    fn ports(&self) -> Vec<u16> {
        if self.error_proxies.is_empty() {
            self.proxies.iter().map(SlowServer::port).collect()
        } else {
            self.error_proxies.iter().map(ErrorProxy::port).collect()
        }
    }

    /// Returns the URL of each proxy. In a Cluster, they are in the order of their slots.
    pub(super) fn urls(&self) -> Vec<String> {
        let url = |port| url_of("redis", [port]);
        self.ports().into_iter().map(url).collect()
    }

    /// Connects a manager with default settings through the proxies.
    pub(super) async fn manager(&self) -> LockManager {
        let url = match &self.servers {
            Servers::Standalone(_) => url_of("redis", self.ports()),
            Servers::Sentinel(set) => set.url(),
            Servers::Cluster(_) => url_of("redis+cluster", self.ports()),
            Servers::Quorum(_) => url_of("redis+quorum", self.ports()),
        };
        let proxy_of: HashMap<u16, u16> = self
            .servers
            .primaries()
            .iter()
            .map(RedisServer::port)
            .zip(self.ports())
            .collect();
        let builder = LockManager::builder().address_map(move |host, port| {
            (
                host.to_owned(),
                proxy_of.get(&port).copied().unwrap_or(port),
            )
        });
        let mut result = builder.clone().connect(&url).await;
        // Retry connecting, because a busy machine may exceed the default timeouts during setup.
        // The timeouts cannot be raised, because the benchmark measures the default settings.
        for _ in 0..5 {
            if result.is_err() {
                result = builder.clone().connect(&url).await;
            }
        }
        result.expect("a manager connects to healthy servers")
    }

    pub(super) fn set_capacity(&self, capacity: f64) {
        for proxy in &self.proxies {
            proxy.set_capacity(capacity);
        }
    }

    pub(super) async fn begin_fault(&self, scenario: &Scenario) {
        for (proxy, server) in self
            .proxies
            .iter()
            .zip(self.servers.primaries())
            .take(scenario.affected)
        {
            match scenario.fault {
                Fault::Stall | Fault::Reset => proxy.stall(),
                Fault::Slowdown(fraction) => proxy.set_capacity(scenario.capacity * fraction),
                Fault::Restart => {
                    proxy.stop().await;
                    server.script_flush().await;
                }
            }
        }
    }

    pub(super) async fn end_fault(&self, scenario: &Scenario) {
        for proxy in self.proxies.iter().take(scenario.affected) {
            match scenario.fault {
                Fault::Stall | Fault::Slowdown(_) => {}
                Fault::Reset => proxy.reset().await,
                Fault::Restart => proxy.listen().await,
            }
            proxy.set_capacity(scenario.capacity);
        }
    }

    /// Returns the traffic that clients have sent, and its cost to the servers.
    pub(super) fn traffic(&self) -> Traffic {
        let at_servers: Traffic = self.proxies.iter().map(SlowServer::traffic).sum();
        if self.error_proxies.is_empty() {
            return at_servers;
        }
        Traffic {
            cost: at_servers.cost,
            ..self.error_proxies.iter().map(ErrorProxy::traffic).sum()
        }
    }

    pub(super) fn largest_backlog(&self) -> f64 {
        self.proxies
            .iter()
            .map(SlowServer::backlog)
            .fold(0.0, f64::max)
    }

    /// Acquires a lock on the first server, bypassing the proxies, and leaves it to expire.
    pub(super) async fn lock_directly(&self, key: &str, ttl: Duration) {
        let (server, ttl) = (&self.servers.primaries()[0], ttl.as_millis().to_string());
        let set = ["SET", key, "another holder", "NX", "PX", &ttl];
        eventually("the key is free", PATIENCE, async || {
            server.call(&set).await
        })
        .await;
    }

    /// Lists the keys of all servers, bypassing the proxies. A key appears once for each server
    /// that has it.
    pub(super) async fn keys(&self, pattern: &str) -> Vec<String> {
        let mut keys = Vec::new();
        for server in self.servers.primaries() {
            keys.extend(server.keys(pattern).await);
        }
        keys
    }
}
