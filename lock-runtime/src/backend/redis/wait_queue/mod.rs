//! The FIFO queue of processes that wait for a lock.
//!
//! # Algorithm
//!
//! Each waiting process has one entry in the lock's queue (`queue:{lock:order:123}`), however many callers it has. One
//! script, `queue.lua`, serves every kind of lock.
//!
//! 1. A process that finds the lock held, or other processes waiting, joins the queue. An exclusive holder is notified
//!    on the channel named by the client id (*mark*) at the start of its token.
//! 2. That holder then releases through the queue, as readers and permit holders always do. The script *reserves* the
//!    lock for as many of the first waiters as fit, and notifies them. Each claims the lock with its next request.
//! 3. A process that no longer subscribes is skipped.
//!
//! Callers of one process pass a plain lock on directly, in one round trip. While others wait, a process does that
//! only a few times in each *turn*, and then rejoins at the back. That skips nobody: a new waiter's notification
//! arrives on the holder's connection before the reply to its next request.
//!
//! Other clients need not know the queue. Anyone can acquire a free lock, and after each *fairness window* of
//! hand-offs the lock is left free briefly for clients that poll.
//!
//! In a Cluster, every node forwards published messages but counts only its own subscribers. So each message starts
//! with its node's id, and a connection ignores those of other nodes. Notifications use [shard channels](shard) where
//! possible.
//!
//! The queue needs RESP3 and permission to subscribe and publish. Otherwise waiters rely on key tracking, or poll.

mod handoff;
mod op;
pub(crate) mod shard;

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

pub(crate) use self::op::QueueOp;
use crate::backend::ticket::Ticket;
use crate::backend::{Claim, InDoubt};
use crate::types::error::StoreError;
use crate::types::holder::without_reservation;
use crate::types::util::{LiveMap, lock, millis_ceil};

/// How long a lock is handed off before it is left free briefly.
const FAIRNESS_WINDOW: Duration = Duration::from_millis(200);
/// The window for [`POLLING_HOLDER_TTL`] after a holder was seen that does not use the queue.
const SHORT_FAIRNESS_WINDOW: Duration = Duration::from_millis(10);
const POLLING_HOLDER_TTL: Duration = Duration::from_secs(1);
/// Above this many contended locks, records older than [`RETENTION`] are dropped. Their waiters still notice the
/// release.
const PRUNE_THRESHOLD: usize = 1024;
const RETENTION: Duration = Duration::from_secs(30);
/// How long the queue stays disabled after the server has rejected it.
const DISABLED_FOR: Duration = Duration::from_secs(10);
/// The limits of a turn. Local hand-offs save time only if holds are short compared with a round trip.
const HANDOFFS_PER_TURN: u32 = 4;
const ROUND_TRIPS_PER_TURN: u32 = 6;
const LONGEST_TURN: Duration = Duration::from_millis(50);

/// One manager's wait queue state.
pub(crate) struct WaitQueue {
    /// The client id. It starts every token of this manager, and names its channels.
    mark: u32,
    /// This manager's tokens whose locks have waiters.
    contended: Mutex<LiveMap<Box<str>, Contention>>,
    /// This manager's waiters by token. They are notified even if they have left or their connection was replaced.
    waiters: Mutex<LiveMap<Arc<str>, Weak<Ticket>>>,
    /// The waiter that last used each key's queue.
    last_waiters: Mutex<LiveMap<Arc<str>, Weak<Ticket>>>,
    /// When each key was last seen with a holder that does not use the queue.
    polling_holders: Mutex<LiveMap<Arc<str>, Instant>>,
    /// When the server last rejected the queue, and the reason until it has been reported.
    refused: Mutex<(Option<Instant>, Option<StoreError>)>,
}

/// What is known about the waiters of a held lock.
#[derive(Clone, Copy)]
pub(crate) struct Contention {
    /// Since when the lock has been held without a break, in milliseconds of the server clock. 0 if unknown.
    pub(crate) since: u64,
    noted: Instant,
    /// Another process is known to wait.
    by_others: bool,
    /// When the fairness window ends and a release must go through the queue. `None` means now.
    check_at: Option<Instant>,
    /// The local hand-offs that remain in this process's turn, and when it ends.
    handoffs: u32,
    turn_ends: Instant,
}

impl Contention {
    /// Returns `true` if the lock may pass to a caller of this process without checking the queue.
    pub(crate) fn allows_local_handoff(&self) -> bool {
        let now = Instant::now();
        let has_turn = !self.by_others || self.handoffs > 0 && now < self.turn_ends;
        has_turn && self.check_at.is_some_and(|at| now < at)
    }
}

impl WaitQueue {
    /// Returns `None` if no random client id can be generated.
    pub(crate) fn new() -> Option<Self> {
        let mut mark = [0; 4];
        getrandom::fill(&mut mark).ok()?;
        let (contended, waiters, last_waiters) = (Mutex::default(), Mutex::default(), Mutex::default());
        let (polling_holders, refused) = (Mutex::default(), Mutex::default());
        Some(Self {
            mark: u32::from_be_bytes(mark),
            contended,
            waiters,
            last_waiters,
            polling_holders,
            refused,
        })
    }

    pub(crate) fn mark(&self) -> u32 {
        self.mark
    }

    /// Returns the channel on which all connections of the manager learn that their locks have waiters.
    pub(crate) fn notices(&self) -> String {
        format!("queue:{:08x}", self.mark)
    }

    /// Returns the channel on which a runtime's connection is notified of reservations.
    pub(crate) fn grants(&self, runtime: &Handle) -> String {
        format!("queue:{:08x}:{}", self.mark, runtime.id())
    }

    /// Registers the acquisition's ticket for notifications. Also returns whether this process may be queued already.
    fn register(&self, claim: &Claim, in_doubt: &InDoubt) -> (Arc<Ticket>, bool) {
        let ticket = in_doubt.ticket_for(claim);
        let insert = |tickets: &Mutex<LiveMap<_, Weak<Ticket>>>, name: &Arc<str>| {
            let mut tickets = lock(tickets);
            // Pruning only before the map grows keeps it within twice the number of live waiters.
            if tickets.len() == tickets.capacity() {
                tickets.retain(|_, ticket| ticket.strong_count() > 0);
            }
            tickets.insert(Arc::clone(name), Arc::downgrade(&ticket))?.upgrade()
        };
        insert(&self.waiters, ticket.token());
        let earlier: Vec<_> = claim.keys.iter().filter_map(|key| insert(&self.last_waiters, key)).collect();
        let may_be_queued = earlier.iter().chain([&ticket]).any(|ticket| !ticket.is_over());
        (ticket, may_be_queued)
    }

    /// Handles a message of `queue.lua`:
    ///
    /// | Message | Meaning |
    /// |---|---|
    /// | `NUMBER SINCE VALUE` | The lock is reserved for this waiter. `NUMBER` was a timestamp in format 2. |
    /// | `next DELAY VALUE` | This waiter is a standby, and retries after `DELAY` milliseconds. |
    /// | `free VALUE` | The lock has been left free briefly, and this waiter is first. |
    /// | `TOKEN` | Another process waits for this holder's lock. |
    /// | empty | A test of whether this process is alive. |
    pub(crate) fn on_message(&self, message: &str) -> Option<()> {
        let message = without_reservation(message);
        let ticket = |token: &str| lock(&self.waiters).get(token)?.upgrade();
        let (first, rest) = message.split_once(' ').unwrap_or((message, ""));
        match (first, rest.split_once(' ')) {
            ("", _) => {}
            ("free", _) => ticket(rest)?.note_free(),
            ("next", Some((delay, token))) => {
                ticket(token)?.retry_in(Duration::from_millis(delay.parse().ok()?));
            }
            (_, Some((since, token))) if first.parse::<u64>().is_ok() => {
                ticket(token)?.reserve(since.parse().ok()?);
            }
            _ => {
                let noted = Instant::now();
                let lock = Contention {
                    since: 0,
                    noted,
                    by_others: true,
                    check_at: None,
                    handoffs: 0,
                    turn_ends: noted,
                };
                self.remember(message, lock);
            }
        }
        Some(())
    }

    /// Records that the queue script has granted a lock at the server time `now`, which starts this process's turn.
    fn note_grant(&self, claim: &Claim, by_others: bool, since: u64, now: u64, round_trip: Duration) {
        let noted = Instant::now();
        let window = millis_ceil(self.fairness_window(&claim.keys[0]));
        let check_at = Some(noted + Duration::from_millis(window - now % window));
        let turn_ends = noted + (round_trip * ROUND_TRIPS_PER_TURN).min(LONGEST_TURN);
        let lock = Contention { since, noted, by_others, check_at, handoffs: HANDOFFS_PER_TURN, turn_ends };
        self.remember(&claim.token, lock);
    }

    /// Moves the contention record to the next token after a local hand-off.
    fn note_local_handoff(&self, lock: Contention, from: &str, to: &str) {
        // A process that joined meanwhile was announced before the reply, under the old token.
        let by_others = self.take_contention(from).is_some() || lock.by_others;
        let handoffs = lock.handoffs.saturating_sub(1);
        self.remember(to, Contention { noted: Instant::now(), by_others, handoffs, ..lock });
    }

    /// Merges a record with the one that the token already has. A notification can overtake the reply to a grant.
    fn remember(&self, token: &str, lock: Contention) {
        let mut contended = self.contended();
        if contended.len() >= PRUNE_THRESHOLD {
            contended
                .retain(|_, contended| lock.noted.saturating_duration_since(contended.noted) < RETENTION);
        }
        // Any client can publish such messages, so the map needs a hard limit.
        if contended.len() < 8 * PRUNE_THRESHOLD {
            let known = contended.entry(token.into()).or_insert(lock);
            let by_others = known.by_others || lock.by_others;
            let of_grant = if lock.check_at.is_some() { lock } else { *known };
            *known = Contention { noted: lock.noted, by_others, ..of_grant };
        }
    }

    pub(crate) fn is_contended(&self, token: &str) -> bool {
        self.contended().contains_key(token)
    }

    pub(crate) fn take_contention(&self, token: &str) -> Option<Contention> {
        let mut contended = self.contended();
        // Avoids hashing in the uncontended case.
        if contended.is_empty() { None } else { contended.remove(token) }
    }

    fn contended(&self) -> MutexGuard<'_, LiveMap<Box<str>, Contention>> {
        lock(&self.contended)
    }

    /// Disables the queue for a while, because the server has rejected it.
    pub(crate) fn disable(&self, why: StoreError) {
        let mut refused = lock(&self.refused);
        if refused.0.is_none() {
            refused.1 = Some(why);
        }
        refused.0 = Some(Instant::now());
    }

    /// Returns the reason for the first rejection, once.
    pub(crate) fn take_refusal(&self) -> Option<StoreError> {
        lock(&self.refused).1.take()
    }

    pub(crate) fn is_disabled(&self) -> bool {
        lock(&self.refused).0.is_some_and(|at| at.elapsed() < DISABLED_FOR)
    }

    fn note_polling_holder(&self, key: &Arc<str>) {
        let mut holders = lock(&self.polling_holders);
        if holders.len() == holders.capacity() {
            holders.retain(|_, at| at.elapsed() < POLLING_HOLDER_TTL);
        }
        holders.insert(Arc::clone(key), Instant::now());
    }

    fn fairness_window(&self, key: &str) -> Duration {
        let holders =
            lock(&self.polling_holders).get(key).is_some_and(|at| at.elapsed() < POLLING_HOLDER_TTL);
        if holders { SHORT_FAIRNESS_WINDOW } else { FAIRNESS_WINDOW }
    }
}

#[cfg(test)]
mod tests;
