//! The rules of waiting. This module only decides: it has no I/O, no mutex and no clock.
//! [`tuning`] has every time and limit that is named here.
//!
//! No rule here affects mutual exclusion, which rests on the scripts that grant a lock. A fault can
//! only delay a caller, or leave a key idle.
//!
//! # Who in a process asks Redis?
//!
//! The *head* of the key's local queue, which is FIFO (`KeyQueue::check` in `local_queue/key.rs`). The
//! other callers sleep, and replace a head only if it has stalled. The head reports the
//! [`Urgency`](urgency::Urgency) of them all.
//!
//! # Which process is next?
//!
//! The first in the key's *server queue*, a list in Redis with one entry for each waiting process. A
//! release *reserves* the key for it (`advance` in `queue.lua`), and it *claims* the key with its next
//! request. Urgency never changes that order. [`Queueing`] says whether a call can have an entry.
//! Without one there is no order, and the first request after a release wins.
//!
//! # How long does a process keep the key?
//!
//! For its *turn*, in which its writers pass the key on among themselves. The turn lasts 20 ms for any
//! caller, 120 ms for its backlog, and up to 1 s while its own callers are pressed and other processes
//! have slack ([`Turn::covers`](turn::Turn::covers)). Each release asks
//! [`pass_turn`](turn::pass_turn). Without an entry or a turn, a process instead keeps the key for a
//! *burst*, and then *yields* by pausing ([`Fairness::yield_until`](yielding::Fairness::yield_until)).
//!
//! # What room do outsiders get?
//!
//! Clients without an entry can only take a free key. So the release that ends a turn sometimes
//! reserves nothing (`release` in `queue.lua`): for a *free window* of 4 ms every 173 ms, or for the
//! round trip of an *open hand-off*. [`BusyPeriod::after_grant`](turn::BusyPeriod::after_grant) decides
//! whether the next hand-off is open, and since when the key has had no such gap.
//!
//! # When does a waiter ask again?
//!
//! | The waiter | Asks | Decided by |
//! |---|---|---|
//! | Has an entry | after a message, once a second, and after a key change if it is first | [`Retries::next_request`](retry::Retries::next_request) |
//! | Has reported slack | also when that ends | [`WaitSpan::slack_ends`](urgency::WaitSpan::slack_ends) |
//! | Has no entry, but Redis reports key changes | after a change, and at random times while holders change | [`Polling::beside_notifications`](polling::Polling::beside_notifications) |
//! | Has neither | after a growing pause | [`Polling::pause`](polling::Polling::pause) |
//!
//! # What is different for several keys?
//!
//! Such a call is an outsider until it is *overdue* ([`overdue::due_at`]), because it would keep free
//! keys from others while it waits for the rest. It then gets entries and reservations
//! ([`Overdue::on_send`](overdue::Overdue::on_send), and `gather` in `queue_overdue.lua`), and moves to
//! a second local queue. Its turn can begin with any grant, and its release leaves no gap.
//!
//! # The path of a contended release
//!
//! | Step | Where |
//! |---|---|
//! | 1. The holder chooses what the next local caller does, and asks [`pass_turn`](turn::pass_turn). | `Release::plan` in `lock/release.rs` |
//! | 2. It executes that `ReleasePlan`. | `Release::send`, or `send_in_background` for a dropped guard |
//! | 3. The backend builds a `QueueCall`. | `queued_release` or `send_handoff` in `backend/redis/server_queue/handoff.rs` |
//! | 4. Redis releases. It leaves the keys free if the turn was passed on, and otherwise serves their queues. | `queue_dispatch.lua` in `backend/redis/scripts/`, which leads to `release_all` in `queue.lua` for several keys |
//! | 5. The next local caller takes the turn, and sends its request ahead of the queue. | `Contender::send` in `lock/acquire/contender.rs` |
//! | 6. Its grant carries the turn on to the next release. | `QueueOp::on_grant` in `backend/redis/server_queue/op.rs` |
//!
//! A plain lock skips step 5, because its release carries the next caller's request.

pub(crate) mod overdue;
pub(crate) mod polling;
pub(crate) mod retry;
pub(crate) mod tuning;
pub(crate) mod turn;
pub(crate) mod urgency;
pub(crate) mod yielding;

/// When a waiter gets an entry in the server queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queueing {
    /// Never: the backend or the connection has no such queue, or the call has several keys and does
    /// not qualify.
    No,
    /// With its first refusal. The call has one key.
    FromStart,
    /// The call is a writer with 2 to [`MAX_QUEUED_KEYS`](tuning::MAX_QUEUED_KEYS) keys.
    OnceOverdue,
}
