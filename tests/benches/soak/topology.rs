//! The Redis topology of a run, and the client settings that depend on it.

use std::time::Duration;

use tests::random::Random;

use crate::calls::HAND_OFF_TTL;

/// The value of `--topology`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Topology {
    Single,
    Sentinel,
    Cluster,
    /// A Cluster whose slots migrate without data loss, so acquisitions need no replica
    /// acknowledgement.
    Resharding,
    Quorum,
}

/// The ttls of most leases. They are shorter than a failover after a server crash.
const SHORT: [Duration; 3] = [
    Duration::from_millis(300),
    Duration::from_millis(500),
    Duration::from_secs(1),
];
/// The ttl of one in 32 leases with Sentinel and Cluster. It is longer than a failover, so some
/// leases are still valid on the new primary.
const LONG: Duration = Duration::from_secs(8);

impl Topology {
    pub(crate) const ALL: [Self; 5] = [
        Self::Single,
        Self::Sentinel,
        Self::Cluster,
        Self::Resharding,
        Self::Quorum,
    ];

    pub(crate) fn parse(word: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|topology| topology.name() == word)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Resharding => "resharding",
            Self::Quorum => "quorum",
        }
    }

    /// Returns how many replicas must acknowledge each acquisition: all replicas for `Sentinel` and
    /// `Cluster`, and none otherwise. With fewer, a failover could admit a second holder (guarantee
    /// 11).
    pub(crate) fn replicas(self) -> u32 {
        match self {
            Self::Single | Self::Resharding | Self::Quorum => 0,
            Self::Sentinel => 2,
            Self::Cluster => 1,
        }
    }

    /// Describes the bug in this topology's negative control.
    pub(crate) fn control_bug(self) -> &'static str {
        match self {
            Self::Single => "SET NX PX, released by a plain DEL",
            Self::Sentinel | Self::Cluster | Self::Resharding => {
                "grants that no replica has acknowledged"
            }
            Self::Quorum => "processes configured with different servers",
        }
    }

    /// Returns a random ttl for a call.
    pub(crate) fn ttl(self, random: &mut Random) -> Duration {
        if self.replicas() > 0 && random.one_in(32) {
            LONG
        } else {
            SHORT[random.index(SHORT.len())]
        }
    }

    /// Returns the longest ttl, including those of the contended locks.
    pub(crate) fn longest_ttl(self) -> Duration {
        let longest = if self.replicas() > 0 {
            LONG
        } else {
            SHORT[SHORT.len() - 1]
        };
        longest.max(HAND_OFF_TTL)
    }

    /// Returns whether a call can lock arbitrary keys together. A Cluster requires them to be in
    /// one slot.
    pub(crate) fn supports_multi_key(self) -> bool {
        !matches!(self, Self::Cluster | Self::Resharding)
    }

    /// Returns whether the children connect through proxies.
    pub(crate) fn has_proxies(self) -> bool {
        self != Self::Resharding
    }

    /// Returns whether servers restart at new addresses.
    pub(crate) fn moves_servers(self) -> bool {
        matches!(self, Self::Sentinel | Self::Cluster)
    }

    /// Returns whether waiters use the queue in Redis. On a quorum they poll.
    pub(crate) fn has_queue(self) -> bool {
        self != Self::Quorum
    }

    pub(crate) fn supports_permits_and_fencing(self) -> bool {
        self != Self::Quorum
    }
}
