//! Snapshots, stored locks, topologies and the work that a shutdown left unfinished.

use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{
    HeldLock, Holder, Listing, LockError, Locks, Server, ServerRole, Snapshot, StoredKind,
    StoredLock, Topology, TopologyKind, Unfinished, WaitingCall,
};

use super::{T, spawns};

macro_rules! fields {
    ($ty:ident { $($field:ident: $of:ty),+ }) => {
        const _: fn($ty) = |value| { let $ty { $($field,)+ .. } = value; $(let _: $of = $field;)+ };
    };
}

fields!(Unfinished { held: Vec<HeldLock>, releases: usize, left_for: Duration });
fields!(Snapshot { held: Vec<HeldLock>, waiting: Vec<WaitingCall>, releasing: Vec<HeldLock> });
fields!(HeldLock { keys: Vec<Arc<str>>, token: Arc<str>, template: &'static str, function: String, held_for: Duration,
    remaining: Duration, is_renewed: bool });
fields!(WaitingCall { keys: Vec<Arc<str>>, template: &'static str, function: String, waited: Duration, ahead: usize });
fields!(StoredLock { key: String, kind: StoredKind, holders: Vec<Holder>, count: usize, expires_in: Option<Duration> });
fields!(Locks { locks: Vec<StoredLock>, are_all: bool });
fields!(Topology { kind: TopologyKind, servers: Vec<Server> });
fields!(Server {
    address: String,
    role: ServerRole,
    is_connected: bool
});

fn looking(stored: &StoredLock, listing: Listing) {
    let _: bool = stored.is_kept();
    let listing: Listing = listing.most(10usize).within(T);
    spawns::<Result<Locks, LockError>>(async move { listing.await });
}

const _: fn(&Unfinished) -> usize = |unfinished| unfinished.requests + unfinished.rejected;
