//! The parameters of an availability measurement: the servers, the load and the injected fault.

use std::time::Duration;

/// The servers of a scenario. Each server that stores locks is behind a slow-server proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// One server.
    Standalone,
    /// A primary with two replicas and three Sentinels. The Sentinels bypass the proxy that injects
    /// the fault, so they start no failover.
    Sentinel,
    /// A Cluster of three primaries.
    Cluster,
    /// Three independent servers.
    Quorum,
}

impl Topology {
    /// Returns the number of servers that clients send lock commands to.
    #[must_use]
    pub fn servers(self) -> usize {
        match self {
            Self::Standalone | Self::Sentinel => 1,
            Self::Cluster | Self::Quorum => 3,
        }
    }
}

/// What happens to the affected servers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fault {
    /// The servers accept connections and commands, but execute nothing.
    Stall,
    /// The servers stall, and reset all connections when the fault ends.
    Reset,
    /// The servers reset all connections and refuse new ones. When the fault ends, they still have
    /// their keys, but their script cache is empty.
    Restart,
    /// The servers run at this fraction of their capacity.
    Slowdown(f64),
}

/// The kind of call that makes up the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    /// Each call locks a different key and does not wait.
    Plain,
    /// Each call locks a different key, with `wait = "2s"`.
    Waiting,
    /// Like `Waiting`, but every fifth call needs the key that another manager has just locked.
    Contended,
    /// All calls read one key, with `wait = "3s"`, and a writer holds that key during the fault. The
    /// hand-written lock has no read mode, so each of its calls locks a different key.
    Reading,
}

/// A deployment, a load and a fault.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// The servers.
    pub topology: Topology,
    /// If set, clients connect through a proxy that replies with an error if a server is down or takes
    /// longer than this.
    pub proxy_timeout: Option<Duration>,
    /// The capacity of each server, in [cost units](crate::slow_server) per second.
    pub capacity: f64,
    /// The number of clients: lock managers, or instances of the hand-written lock.
    pub managers: usize,
    /// The number of calls per second, over all managers.
    pub rate: u32,
    /// The kind of call.
    pub calls: Calls,
    /// Each call locks a second key. The hand-written lock sends one `SET NX` and one release for each
    /// key. An error proxy then poses as Envoy, so that the library confirms the keys.
    pub has_two_keys: bool,
    /// The number of renewed leases that are held throughout the run.
    pub leases: u32,
    /// The ttl of the renewed leases.
    pub lease_ttl: Duration,
    /// The fault.
    pub fault: Fault,
    /// The length of the fault.
    pub fault_length: Duration,
    /// The maximum number of servers that the fault affects.
    pub affected: usize,
    /// The time under load before the fault. Its first half is the warm-up.
    pub lead_time: Duration,
    /// The time under load after the fault.
    pub observation: Duration,
}

impl Scenario {
    /// Returns a scenario in which 10 managers load one server to about 60% with plain calls.
    #[must_use]
    pub fn new(fault: Fault, seconds: u64) -> Self {
        Self {
            topology: Topology::Standalone,
            proxy_timeout: None,
            capacity: 1100.0,
            managers: 10,
            rate: 300,
            calls: Calls::Plain,
            has_two_keys: false,
            leases: 0,
            lease_ttl: Duration::from_secs(15),
            fault,
            fault_length: Duration::from_secs(seconds),
            affected: usize::MAX,
            lead_time: Duration::from_secs(4),
            observation: Duration::from_secs(15),
        }
    }

    /// Returns the number of servers that the fault affects.
    #[must_use]
    pub fn affected_servers(&self) -> usize {
        self.affected.min(self.topology.servers())
    }
}
