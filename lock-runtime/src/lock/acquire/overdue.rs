//! When a multi-key writer joins the server queue.
//!
//! At first the call only requests all its keys together, and keeps none from other processes. It
//! can then starve, so after a while it is *overdue*:
//!
//! - It moves to a second local queue, in which it does not wait behind the single-key callers of
//!   its process. They treat it as another process. Later multi-key calls for its keys follow it.
//! - Its requests use the server queue, where `queue_overdue.lua` reserves its keys one after
//!   another. Reserved keys are idle, so each request names the [`SlowHolders`] that are not worth
//!   waiting for.
//!
//! "Overdue calls" in `docs/protocol.md` has all rules. For any other call, [`Overdue`] changes
//! nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::enter;
use crate::backend::{SlowHolders, Watch};
use crate::lock::{ManagerInner, QueueGuard};
use crate::types::error::LockError;
use crate::types::request::Request;

#[cfg(test)]
mod tests;

/// A call is overdue after half of its `wait`, or after this time if that is sooner. An earlier time
/// would fail more calls in an overload, because reserved keys are idle.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// A call with a shorter `wait` is never overdue. Its turn in the server queue would come too late,
/// and it would pass callers that have waited for longer.
const SHORTEST_QUEUED_WAIT: Duration = Duration::from_millis(500);
/// A holder is slow once the call has seen it for longer than its *patience*. That is half of the
/// time for which the call has been overdue, but at least this.
const LEAST_PATIENCE: Duration = Duration::from_millis(300);
/// A reservation lasts no longer. The call does not queue at all behind a holder that it has seen
/// for this time, or for nearly half of its `wait`: such a holder is *long*.
const MOST_PATIENCE: Duration = Duration::from_millis(900);

/// The progress of one call towards the server queue.
pub(super) struct Overdue<'a> {
    manager: &'a Arc<ManagerInner>,
    request: &'a Arc<Request>,
    has_moved: bool,
    /// `None` until Redis has refused a request. A call that only waits for a slow server must not
    /// send the queue script, which costs more.
    last_request: Option<Sent>,
    is_queued: bool,
    holders: Holders,
}

#[derive(Clone, Copy, PartialEq)]
enum Sent {
    Ordinary,
    Overdue,
    /// An ordinary request between those of an overdue call. Its reply names only one holder, and
    /// must not replace the others.
    Poll,
}

impl<'a> Overdue<'a> {
    pub(super) fn new(manager: &'a Arc<ManagerInner>, request: &'a Arc<Request>) -> Self {
        Self {
            manager,
            request,
            has_moved: false,
            last_request: None,
            is_queued: false,
            holders: Holders::default(),
        }
    }

    /// Returns `true` if the call uses the second local queue.
    pub(super) fn has_moved(&self) -> bool {
        self.has_moved
    }

    /// Returns `true` if the call is in the server queue. It may have reservations, so it neither
    /// yields nor waits for a caller that has preempted it.
    pub(super) fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// Returns when the call becomes overdue, or `None` if it cannot use the server queue.
    fn due_at(&self) -> Option<Instant> {
        let (target, wait) = (&self.request.target, self.request.options.wait);
        let may_queue = target.keys.len() > 1
            && wait >= SHORTEST_QUEUED_WAIT
            && self.manager.backend.queueing(target).queues_overdue;
        may_queue.then(|| self.request.created + OVERDUE_AFTER.min(wait / 2))
    }

    /// Returns `true` if the call has to leave the first local queue for the second. It follows
    /// earlier calls for its keys there, because it would otherwise overtake them.
    pub(super) fn must_move(&self) -> bool {
        let follows = || self.manager.overdue.has_any(&self.request.target.keys);
        let is_due = |at| at <= Instant::now() || follows();
        !self.has_moved && self.due_at().is_some_and(is_due)
    }

    /// Waits for the guards of the local queue that the call belongs in. `saved` belongs to a caller
    /// that has to queue again.
    pub(super) async fn enter(
        &mut self,
        mut saved: Option<QueueGuard>,
    ) -> Result<QueueGuard, LockError> {
        let (manager, request) = (self.manager, self.request);
        if !self.has_moved {
            let entered = enter(manager, &manager.queue, request, saved.take());
            let Some(due_at) = self.due_at() else {
                return entered.await;
            };
            let guard = timeout_at(due_at, entered).await.ok().transpose()?;
            if let Some(guard) = guard.filter(|_| !self.must_move()) {
                return Ok(guard);
            }
            self.has_moved = true;
        }
        enter(manager, &manager.overdue, request, saved).await
    }

    /// Call this before a request. Returns its slow holders if it uses the server queue.
    ///
    /// The queue script costs Redis several times as much as an ordinary request. So an overdue call
    /// without an entry does not use it for a poll, or while it knows that it cannot queue.
    pub(super) fn on_send(&mut self, is_poll: bool) -> Option<SlowHolders> {
        let now = self.has_moved.then(Instant::now)?;
        let has_been_overdue = self.last_request? != Sent::Ordinary;
        let sent = match self.joins_at(now) {
            _ if has_been_overdue && is_poll && !self.is_queued => Sent::Poll,
            Some(at) if at <= now => Sent::Overdue,
            _ => Sent::Ordinary,
        };
        self.last_request = Some(sent);
        (sent == Sent::Overdue).then(|| self.holders.slow(now))
    }

    /// Returns from when the call's requests use the server queue. It could not join that behind a
    /// long holder, so it keeps sending ordinary requests for as long as they name one.
    fn joins_at(&self, now: Instant) -> Option<Instant> {
        let at = self.due_at()?;
        let is_ordinary = self.last_request == Some(Sent::Ordinary);
        (!(is_ordinary && self.holders.has_long(now.max(at)))).then_some(at)
    }

    pub(super) fn on_held(&mut self, watch: &Watch) {
        self.last_request.get_or_insert(Sent::Ordinary);
        self.is_queued = self.has_moved && watch.is_queued;
        if self.last_request != Some(Sent::Poll)
            && let Some(due_at) = self.due_at()
        {
            let long_after = MOST_PATIENCE.min(self.request.options.wait / 20 * 9);
            self.holders.note(watch, due_at, long_after, Instant::now());
        }
    }

    /// Returns when the call has to send a request even if no key changes: when it becomes overdue,
    /// or when a holder becomes slow, so that it gives up its reservations.
    pub(super) fn next_request(&self) -> Option<Instant> {
        match self.last_request {
            None | Some(Sent::Ordinary) => self.joins_at(Instant::now()),
            Some(_) => self.holders.next_slow_at().filter(|_| self.is_queued),
        }
    }
}

/// The holders of a call's keys, according to the last reply.
#[derive(Default)]
struct Holders {
    by_value: HashMap<Vec<u8>, Sighting>,
    /// The reply named the holders of all keys, and not only the one that blocked the call.
    are_all: bool,
    /// When the last request named the slow holders.
    named_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Sighting {
    first_seen_at: Instant,
    slow_at: Instant,
    long_at: Instant,
}

impl Holders {
    /// Records the holders in a reply. A holder is slow from the start if its age is unknown.
    fn note(&mut self, watch: &Watch, due_at: Instant, long_after: Duration, now: Instant) {
        let patience = if self.are_all {
            (now.saturating_duration_since(due_at) / 2).clamp(LEAST_PATIENCE, MOST_PATIENCE)
        } else {
            Duration::ZERO
        };
        let new = Sighting {
            first_seen_at: now,
            slow_at: now + patience,
            long_at: now + long_after,
        };
        self.are_all = !watch.holders.is_empty();
        let blocker = watch.holder.iter().filter(|_| !self.are_all);
        let blocker = blocker.map(|holder| holder.value().as_bytes());
        let values = watch.holders.iter().map(Vec::as_slice).chain(blocker);
        let sighting = |value| self.by_value.get(value).copied().unwrap_or(new);
        self.by_value = values
            .map(|value| (value.to_vec(), sighting(value)))
            .collect();
    }

    fn has_long(&self, now: Instant) -> bool {
        self.by_value.values().any(|it| it.long_at <= now)
    }

    /// Returns when the call's patience with a holder next ends, counted from the last request.
    fn next_slow_at(&self) -> Option<Instant> {
        let awaited = |it: &&Sighting| it.first_seen_at < it.slow_at;
        let times = self.by_value.values().filter(awaited).map(|it| it.slow_at);
        times.filter(|at| self.named_at < Some(*at)).min()
    }

    /// Returns the slow holders for a request that is sent `now`.
    fn slow(&mut self, now: Instant) -> SlowHolders {
        self.named_at = Some(now);
        let those = |is_due: &dyn Fn(&Sighting) -> bool| {
            let due = self.by_value.iter().filter(|(_, it)| is_due(it));
            due.map(|(value, _)| value.clone()).collect()
        };
        SlowHolders {
            slow: those(&|it| it.slow_at <= now),
            long: those(&|it| it.long_at <= now),
        }
    }
}
