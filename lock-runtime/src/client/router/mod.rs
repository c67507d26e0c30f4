//! Routers: which server gets a request, and where to retry it after an error reply.

pub(crate) mod cluster;
mod connect_permit;
mod epochs;
pub(crate) mod node;
pub(crate) mod sentinel;
pub(crate) mod spare;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use redis::RedisError;
use tokio::runtime::Handle;

use self::cluster::Cluster;
use super::config::ConnectConfig;
use super::connection::Connection;
use super::connection::external::External;
use super::connection::health::Priority;
use super::connection::replicas::Lane;
use super::error::{self, ErrorClass};
use super::hooks::ServerObserver;
use super::router::node::Node;
use super::slots::{Slot, hash_slot};
use super::timeout::{Deadline, await_until};
use crate::types::error::{StoreError, needs_runtime};
use crate::types::topology::{ServerRole, Topology, TopologyKind};

#[derive(Clone)]
pub(crate) enum Router {
    /// A standalone server, a Sentinel primary, or one particular Cluster node.
    Single(Arc<Node>),
    Cluster(Arc<Cluster>),
    /// The application's connection or pool, which does its own routing.
    External(Connection),
}

/// The routing state of one request.
pub(crate) struct Route {
    pub(crate) slot: Slot,
    pub(crate) lane: Lane,
    pub(crate) priority: Priority,
    /// How many times an error reply has redirected the request.
    pub(crate) hops: u8,
    /// The target of an `ASK`, until an attempt fails for a reason other than its form. It may own no
    /// slot, and so be missing from the map.
    pub(crate) importing: Option<Arc<Node>>,
}

impl Route {
    pub(crate) fn to(slot: Slot, lane: Lane) -> Self {
        Self {
            slot,
            lane,
            priority: Priority::Normal,
            hops: 0,
            importing: None,
        }
    }

    pub(crate) fn with(self, priority: Priority) -> Self {
        Self { priority, ..self }
    }
}

impl From<Node> for Router {
    fn from(node: Node) -> Self {
        Self::Single(Arc::new(node))
    }
}

impl From<Cluster> for Router {
    fn from(cluster: Cluster) -> Self {
        Self::Cluster(Arc::new(cluster))
    }
}

impl From<External> for Router {
    fn from(external: External) -> Self {
        Self::External(Connection::external(external))
    }
}

impl Router {
    pub(crate) fn slot(&self, key: &str) -> Slot {
        Slot(if self.is_cluster() { hash_slot(key) } else { 0 })
    }

    /// Returns this runtime's connection for the route if it is already open.
    pub(crate) fn ready(&self, route: &Route, runtime: &Handle) -> Option<Connection> {
        let connection = match self {
            Self::Single(node) => node.usable(route.lane, runtime.id()),
            Self::Cluster(cluster) => cluster.ready(route, runtime),
            Self::External(connection) => Some(connection.clone()),
        };
        connection.filter(|connection| !connection.is_bypassed_by(route.priority))
    }

    /// Returns a connection for the route, and opens it if necessary.
    pub(crate) async fn connection(
        &self,
        route: &Route,
        deadline: Deadline,
    ) -> Result<Connection, StoreError> {
        let runtime = needs_runtime()?;
        if let Some(connection) = self.ready(route, &runtime) {
            return Ok(connection);
        }
        self.connect(route, deadline, runtime).await
    }

    /// Opens a connection after [`ready`](Self::ready) has returned none. Boxed, so that the state
    /// and the code of connecting are not part of every request.
    pub(crate) fn connect<'a>(
        &'a self,
        route: &'a Route,
        deadline: Deadline,
        runtime: Handle,
    ) -> BoxFuture<'a, Result<Connection, StoreError>> {
        Box::pin(async move {
            match self {
                Self::Single(node) => node.connection(route, deadline, &runtime).await,
                Self::Cluster(cluster) => cluster.connection(route, deadline, runtime).await,
                Self::External(connection) => Ok(connection.clone()),
            }
        })
    }

    /// Updates the route after an error reply. Returns the pause before a retry, or `None` for no
    /// retry.
    pub(crate) fn on_error(
        &self,
        route: &mut Route,
        from: &Connection,
        error: &RedisError,
    ) -> Option<Duration> {
        let node = match self {
            Self::Single(node) => node,
            Self::Cluster(cluster) => return cluster.on_error(route, from, error),
            Self::External(_) => return None,
        };
        // After a failover the same name may lead to another server, so reconnect once.
        let is_wrong_server = error::classify(error) == ErrorClass::WrongServer;
        let is_stuck_loading = error::is_loading(error)
            && from
                .health()
                .is_some_and(|health| health.has_been_loading());
        if std::mem::replace(&mut route.hops, 1) > 0 {
            if is_wrong_server {
                node.note_failed_switch();
            }
        } else if (is_wrong_server || is_stuck_loading) && node.close_wrong_server(from) {
            return Some(Duration::ZERO);
        }
        None
    }

    /// Reacts to a closed connection, which may mean that the topology has changed.
    pub(crate) fn on_disconnect(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.refresh_soon();
        }
    }

    /// Connects to every server. Returns a router for each reachable one that accepts commands
    /// without keys.
    pub(crate) fn connect_all(
        &self,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Vec<Self>, StoreError>> {
        Box::pin(async move {
            if let Some(cluster) = self.cluster() {
                let refresh = pin!(cluster.read(&needs_runtime()?));
                await_until(deadline.at(), refresh)
                    .await
                    .unwrap_or_else(|| Err(cluster.timed_out(deadline)))?;
                // Concurrently, so that an unresponsive node does not use up the time of the other
                // lane.
                let nodes = |lane| cluster.reachable_nodes(lane, deadline).boxed();
                let (replicated, plain) = join(nodes(Lane::Replicated), nodes(Lane::Plain)).await;
                return Ok(replicated
                    .and(plain)?
                    .into_iter()
                    .map(Self::Single)
                    .collect());
            }
            // The replicated lane's handshake checks that the server supports `WAIT`.
            for lane in [Lane::Replicated, Lane::Plain] {
                self.connection(&Route::to(Slot(0), lane), deadline).await?;
            }
            Ok(match (self, self.options()) {
                // A restricted proxy would disconnect on `INFO` or `SCAN`.
                (_, Some(options)) if options.is_restricted() => Vec::new(),
                // Such a command may wait for a hung server, and would block the locks behind it.
                (Self::Single(node), _) if self.has_known_proxy() => {
                    vec![node.with_separate_connections().into()]
                }
                _ => vec![self.clone()],
            })
        })
    }

    /// Returns `true` behind Envoy, Predixy and Codis. The router that
    /// [`connect_all`](Self::connect_all) returns there has yet to open its connection.
    pub(crate) fn has_known_proxy(&self) -> bool {
        self.options().and_then(ConnectConfig::proxy).is_some()
    }

    /// Listens for Sentinel failovers indefinitely. Returns immediately for other topologies.
    pub(crate) async fn follow_failovers(&self) {
        if let Self::Single(node) = self
            && let Some(sentinels) = node.sentinels()
        {
            sentinels.follow(node).boxed().await;
        }
    }

    pub(crate) fn topology(&self) -> Topology {
        match self {
            Self::External(_) => Topology::new(TopologyKind::Application, Vec::new()),
            Self::Cluster(cluster) => Topology::new(TopologyKind::Cluster, cluster.servers()),
            Self::Single(node) => {
                let primary = node.state(ServerRole::Primary).into_iter();
                match node.sentinels() {
                    None => Topology::new(TopologyKind::Single, primary.collect()),
                    Some(sentinels) => Topology::new(
                        TopologyKind::Sentinel,
                        primary.chain(sentinels.servers()).collect(),
                    ),
                }
            }
        }
    }

    /// Returns the observer of the slot's server, or `None` if that server cannot fail over.
    pub(crate) fn failover_observer(&self, slot: Slot) -> Option<Arc<dyn ServerObserver>> {
        match self {
            Self::Single(node) => node.sentinels().and(node.observer()).cloned(),
            Self::Cluster(cluster) => cluster.observer(slot),
            Self::External(_) => None,
        }
    }

    pub(crate) fn options(&self) -> Option<&ConnectConfig> {
        match self {
            Self::Single(node) => Some(node.options()),
            Self::Cluster(cluster) => Some(cluster.options()),
            Self::External(_) => None,
        }
    }

    pub(crate) fn cluster(&self) -> Option<&Arc<Cluster>> {
        if let Self::Cluster(cluster) = self {
            Some(cluster)
        } else {
            None
        }
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.cluster().is_some()
    }

    pub(crate) fn external(&self) -> Option<&External> {
        if let Self::External(connection) = self {
            connection.as_external()
        } else {
            None
        }
    }

    /// Returns `true` if an external connection may resend a command by itself.
    pub(crate) fn may_resend(&self) -> bool {
        self.external().is_some_and(External::may_resend)
    }

    /// Returns `true` if an external connection is known to stay closed once it has failed.
    pub(crate) fn never_reconnects(&self) -> bool {
        self.external().is_some_and(External::never_reconnects)
    }

    /// Returns `true` if the router opens its connections itself, and so can replace them.
    pub(crate) fn owns_connections(&self) -> bool {
        !matches!(self, Self::External(_))
    }
}

#[cfg(test)]
pub(crate) mod tests;
