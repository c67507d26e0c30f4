//! The same rules hold on every path that grants or extends a lease:
//!
//! - The lease starts before its request is sent, and never outlasts its keys (guarantee 1).
//! - The lease and its keys have the caller's whole ttl (guarantee 12).
//! - Another holder's key is neither granted nor changed, and an extension does not recreate a lost
//!   key (guarantee 2, guarantee 4).
//! - A write counts only if the replicas or a majority have it (guarantee 11).
//!
//! [`paths`] leads a caller along each path, and [`scene`] checks the rules. The checks compare the
//! order of events, so a busy machine affects only the renewals, which have a real lease to keep.

mod paths;
mod scene;

use std::time::Duration;

use tests::process::ran_in_separate_process;
use tests::quorum::QuorumSet;

use Condition::{
    Deleted, HeldByReaders, HeldByWriter, SlowReplies, SlowRequests, TooFewReplicas, WaitCut,
    WaitRejected,
};
use Kind::{Fenced, MultiKey, Permit, Plain, Shared, SharedMultiKey};
use scene::Scene;

/// How the manager reaches Redis.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Link {
    Resp3,
    /// Has no wait queue.
    Resp2,
    UserSupplied,
    /// `.replicas(2)`. The proxy replies to `WAIT`.
    Replicated,
    /// Three servers with different latencies.
    Quorum,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    Fenced,
    MultiKey,
    Shared,
    SharedMultiKey,
    /// One of two permits.
    Permit,
}

/// What the caller's request meets.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Condition {
    /// The caller also has a longer ttl than the previous lease.
    SlowReplies,
    /// The caller also has a shorter ttl than the previous lease.
    SlowRequests,
    HeldByWriter,
    HeldByReaders,
    Deleted,
    TooFewReplicas,
    WaitRejected,
    /// The connection closes between the reply to the write and that to `WAIT`.
    WaitCut,
}

const ALL_KINDS: &[Kind] = &[Plain, Fenced, MultiKey, Shared, SharedMultiKey, Permit];
/// One kind for each family of scripts.
const FAMILIES: &[Kind] = &[Plain, SharedMultiKey];
/// The kinds that are handed off if there is a wait queue. Without one, only the first is.
const HANDED_OFF: &[Kind] = &[Plain, Fenced];

const FREE: &[Condition] = &[SlowReplies, SlowRequests];
const HELD: &[Condition] = &[HeldByWriter, HeldByReaders];
const LOST: &[Condition] = &[HeldByWriter, HeldByReaders, Deleted];
const UNACKNOWLEDGED: &[Condition] = &[TooFewReplicas, WaitRejected, WaitCut];

/// The ttls are not whole seconds, so that rounding shows.
const LONG_TTL: Duration = Duration::from_millis(90_750);
const PREVIOUS_TTL: Duration = Duration::from_millis(70_500);
const SHORT_TTL: Duration = Duration::from_millis(50_250);

fn is_possible(link: Link, kind: Kind, condition: Condition) -> bool {
    match (link, kind, condition) {
        (Link::Quorum, Fenced | Permit, _) | (_, Shared | SharedMultiKey, HeldByReaders) => false,
        _ => link == Link::Replicated || !UNACKNOWLEDGED.contains(&condition),
    }
}

async fn run(path: impl AsyncFn(&Scene<'_>), link: Link, kinds: &[Kind], conditions: &[Condition]) {
    // Each case has a manager. After a cut connection, its thread keeps removing the keys of a late
    // request until the ttl ends, and hundreds of such threads would use up the file descriptors.
    if ran_in_separate_process().await {
        return;
    }
    let set = QuorumSet::start(if link == Link::Quorum { 3 } else { 1 }).await;
    for server in set.servers() {
        server.load_scripts().await;
    }
    for &kind in kinds {
        for &condition in conditions {
            if is_possible(link, kind, condition) {
                // The last of these lines names the case that has failed.
                println!("{kind:?}, {condition:?}");
                path(&Scene::start(set.servers(), link, kind, condition).await).await;
            }
        }
    }
}

/// Defines a test for each path and link, which runs every kind under every condition.
macro_rules! table {
    (@link resp3) => { Link::Resp3 };
    (@link resp2) => { Link::Resp2 };
    (@link user_supplied) => { Link::UserSupplied };
    (@link replicated) => { Link::Replicated };
    (@link quorum) => { Link::Quorum };
    ($($path:ident: $kinds:expr, $conditions:expr, $($link:ident)+;)+) => { $(
        mod $path {
            use super::*;
            $(
                #[tokio::test]
                async fn $link() {
                    let conditions = $conditions.concat();
                    Box::pin(run(paths::$path, table!(@link $link), $kinds, &conditions)).await;
                }
            )+
        }
    )+ };
}

table! {
    first_request:      ALL_KINDS, [FREE, HELD, UNACKNOWLEDGED], resp3 resp2 user_supplied replicated quorum;
    resent:             ALL_KINDS, [FREE, HELD, UNACKNOWLEDGED], resp3 resp2 replicated quorum;
    retried:            FAMILIES,  [FREE, HELD],                 resp3 resp2;
    delayed:            FAMILIES,  [FREE, HELD],                 resp3 resp2 quorum;
    waited:             ALL_KINDS, [FREE, HELD],                 resp3 resp2 user_supplied replicated quorum;
    after_local_holder: ALL_KINDS, [FREE],                       resp3 resp2 replicated quorum;
    handed_off:         &[Plain],  [FREE, LOST],                 resp3 resp2 user_supplied;
    handed_off_in_turn: HANDED_OFF, [FREE, LOST],                resp3;
    resent_in_turn:     HANDED_OFF, [FREE, LOST],                resp3;
    handoff_resent:     &[Plain],  [FREE, LOST],                 resp3 resp2;
    handoff_rejected:   &[Plain],  [FREE, LOST],                 resp3 resp2;
    fenced_handed_off:  &[Fenced], [FREE, LOST],                 resp3;
    fenced_resent:      &[Fenced], [FREE, LOST],                 resp3;
    fenced_rejected:    &[Fenced], [FREE, LOST],                 resp3;
    extended:           ALL_KINDS, [FREE, LOST, UNACKNOWLEDGED], resp3 user_supplied replicated quorum;
    extension_resent:   FAMILIES,  [FREE, LOST, UNACKNOWLEDGED], resp3 replicated quorum;
    reentered:          FAMILIES,  [FREE, LOST, UNACKNOWLEDGED], resp3 replicated quorum;
    renewed:            &[Plain],  [FREE, LOST, UNACKNOWLEDGED], resp3 user_supplied replicated quorum;
    renewed_reader:     &[SharedMultiKey], [FREE, LOST],         resp3;
}
