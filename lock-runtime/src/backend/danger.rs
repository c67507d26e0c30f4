//! How a server is set that endangers its locks, in words.

use std::fmt;

/// How a server is set that endangers its locks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Danger {
    pub(crate) server: String,
    pub(crate) kind: DangerKind,
}

/// What can take a lock from its holder, or give it to two.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DangerKind {
    /// By this policy it evicts keys that have a ttl.
    Evicts(String),
    /// It has so many replicas, none of which has to acknowledge a grant.
    Unacknowledged(u64),
    /// It takes writes that another one takes too.
    SeveralPrimaries,
    /// A server of a quorum has so many replicas.
    ReplicatedQuorum(u64),
    /// A server of a quorum does not write to disk.
    ForgetsAtRestart,
    /// A server of a quorum does not answer, for this reason.
    Missing(String),
}

impl DangerKind {
    /// Its name in events.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Evicts(_) => "evicts",
            Self::Unacknowledged(_) => "unacknowledged",
            Self::SeveralPrimaries => "several_primaries",
            Self::ReplicatedQuorum(_) => "replicated_quorum",
            Self::ForgetsAtRestart => "forgets_at_restart",
            Self::Missing(_) => "missing",
        }
    }
}

impl fmt::Display for DangerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Evicts(policy) => write!(
                f,
                "maxmemory-policy is {policy}: the server evicts locks that are held when its memory is full; set \
                 noeviction"
            ),
            Self::Unacknowledged(replicas) => write!(
                f,
                "{replicas} replicas, none of which has to acknowledge a lock: a failover can give it to a second \
                 holder; use .replicas(1) on the builder, and have one replica more than that"
            ),
            Self::SeveralPrimaries => f.write_str(
                "an active replica: it and its primary both take writes, and each of them grants the same lock; name \
                 the same server in every process, or set active-replica no",
            ),
            Self::ReplicatedQuorum(replicas) => write!(
                f,
                "a server of a quorum has {replicas} replicas: one that takes over may have forgotten its locks; a \
                 quorum needs unrelated servers without replicas"
            ),
            Self::ForgetsAtRestart => f.write_str(
                "a server of a quorum does not write to disk: after a restart it has forgotten its locks; set \
                 appendonly yes and appendfsync always, or delay its restart by the longest ttl",
            ),
            Self::Missing(why) => {
                write!(f, "a server of a quorum cannot be reached, and the others have to do without it: {why}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Promise 1: where a server can break it, the warning says what to do.
    #[test]
    fn a_danger_names_its_cure() {
        for (danger, cure) in [
            (DangerKind::Evicts("allkeys-lru".into()), "set noeviction"),
            (DangerKind::Unacknowledged(2), ".replicas(1)"),
            (DangerKind::SeveralPrimaries, "active-replica no"),
            (DangerKind::ReplicatedQuorum(1), "without replicas"),
            (DangerKind::ForgetsAtRestart, "appendfsync always"),
        ] {
            assert!(danger.to_string().contains(cure), "{danger}");
        }
    }
}
