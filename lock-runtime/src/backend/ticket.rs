//! A caller's position in the wait queue that the backend keeps for all processes.
//!
//! When the caller reaches the head of the queue, a release *reserves* the lock for it and notifies it. The
//! notification only wakes the caller, which then *claims* the lock with an ordinary request. So a lease always comes
//! from the reply to the holder's own request, and a lost, late or forged notification cannot affect safety.
//!
//! A lock can also become free without a notification: it expires, or another client releases it. The first two
//! waiters, the *standbys*, retry when that may have happened. The others retry only if their turn is long overdue, so
//! the cost of an acquisition does not grow with the queue.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::types::util::lock;

/// How long a lock is deliberately left free for clients that do not queue.
pub(crate) const FREE_FOR: Duration = Duration::from_millis(10);
/// How much later a release's message may arrive than the invalidation of its key. Redis also deletes a key only
/// after its expiry time, not at it.
const LAG: Duration = Duration::from_millis(1);
/// The number of standbys, as in `queue.lua`.
const STANDBYS: u32 = 2;
/// The extra delay for each position in the queue, so that waiters retry in order.
const STEP: Duration = Duration::from_millis(15);
const LONGEST_STEPS: Duration = Duration::from_millis(500);
/// A waiter behind the standbys retries this long after a change, plus a step for each position. That matters only if
/// both standbys have stalled.
const OVERDUE: Duration = Duration::from_millis(900);
const OVERDUE_STEP: Duration = Duration::from_millis(100);
/// After one of its keys is reserved, a caller waits this long for the others before it retries anyway.
const OTHER_KEYS_WITHIN: Duration = Duration::from_millis(300);
/// The average interval between retries after key changes.
const INTERVAL: Duration = Duration::from_millis(55);
/// How much unused retry time a waiter can save up.
const ARREARS: Duration = Duration::from_millis(110);
/// How long a position is kept for the next caller of the same process.
const KEPT: Duration = Duration::from_millis(10);

/// A waiter's position, as reported by the backend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rank {
    /// How many processes are ahead.
    pub(crate) before: u32,
    pub(crate) holder_knows: HolderKnows,
    /// The number of keys for which the caller is queued.
    pub(crate) queues: u32,
    /// When the key expires.
    pub(crate) expires_at: Option<Instant>,
}

impl Rank {
    fn steps(self) -> Duration {
        (STEP * self.before).min(LONGEST_STEPS)
    }

    fn retry_at_expiry(self) -> Option<Instant> {
        self.expires_at?.checked_add(LAG + self.steps())
    }

    /// Returns when to retry after a key change at `now`, but not before `earliest` unless the key expires.
    fn retry_after_change(self, now: Instant, earliest: Instant) -> Instant {
        let pause = match self.holder_knows {
            HolderKnows::No => self.steps(),
            _ if self.before >= STANDBYS => return now + OVERDUE + OVERDUE_STEP * self.before,
            HolderKnows::Soon => LAG + self.steps(),
            HolderKnows::Yes => FREE_FOR + self.steps(),
        };
        let at = earliest.max(now + pause);
        self.retry_at_expiry().map_or(at, |expiry| expiry.min(at))
    }
}

/// Whether the holder knows that the lock has waiters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HolderKnows {
    No,
    /// This request has notified the holder. Its release may already be in flight, and would then reserve nothing.
    Soon,
    Yes,
}

pub(crate) struct Ticket {
    token: Arc<str>,
    state: Mutex<TicketState>,
    notified: Notify,
}

#[derive(Default)]
struct TicketState {
    /// A request to join the queue has no reply yet, and may have been executed.
    is_in_flight: bool,
    /// The position in the latest reply. `None` if the caller is not queued.
    rank: Option<Rank>,
    /// The latency of that reply.
    round_trip: Duration,
    /// Set while a reservation is unclaimed: since when the lock has been held without a break, in ms of the server
    /// clock.
    reserved_since: Option<u64>,
    /// How many keys have been reserved since the last request, and when the first one was.
    reservations: Option<(u32, Instant)>,
    /// When the backend has told the caller to retry, since its last request.
    retry_at: Option<Instant>,
    /// The earliest time of the next retry after a key change.
    rate_limit: Option<Instant>,
}

/// The key change notifications of one waiter.
#[derive(Default)]
pub(crate) struct News {
    changed: Notify,
    /// The waiter must retry immediately.
    is_urgent: AtomicBool,
}

impl News {
    /// Reports that the key has changed.
    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    /// Reports that any key may have changed, or that notifications have stopped.
    pub(crate) fn notify_urgently(&self) {
        self.is_urgent.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    pub(crate) async fn any(&self) {
        self.changed.notified().await;
    }
}

impl Ticket {
    pub(crate) fn new(token: &Arc<str>) -> Self {
        Self { token: Arc::clone(token), state: Mutex::default(), notified: Notify::new() }
    }

    pub(crate) fn token(&self) -> &Arc<str> {
        &self.token
    }

    /// Records that a request to join the queue is in flight (`true`) or was rejected (`false`).
    pub(crate) fn note_request(&self, is_in_flight: bool) {
        let mut state = self.state();
        (state.is_in_flight, state.retry_at) = (is_in_flight, None);
    }

    /// Records the position in a reply.
    pub(crate) fn note_rank(&self, rank: Rank, round_trip: Duration) {
        let (now, mut state) = (Instant::now(), self.state());
        let arrears = now.checked_sub(ARREARS).unwrap_or(now);
        state.rate_limit = Some(state.rate_limit.map_or(arrears, |next| next.max(arrears)) + INTERVAL);
        (state.rank, state.is_in_flight, state.round_trip) = (Some(rank), false, round_trip);
    }

    /// Returns `true` if the caller is not queued and cannot get a reservation.
    pub(crate) fn is_over(&self) -> bool {
        let state = self.state();
        state.rank.is_none() && !state.is_in_flight
    }

    /// Records that the caller has left the queue.
    pub(crate) fn close(&self) {
        *self.state() = TicketState::default();
    }

    /// Wakes the caller to claim the lock, which has been held without a break `since` this server time.
    pub(crate) fn reserve(&self, since: u64) {
        let mut state = self.state();
        state.reserved_since = Some(since);
        state.reservations.get_or_insert((0, Instant::now())).0 += 1;
        drop(state);
        self.notified.notify_one();
    }

    /// Tells a standby to retry after `delay`, and to ignore key changes until then.
    pub(crate) fn retry_in(&self, delay: Duration) {
        let (at, mut state) = (Instant::now().checked_add(delay), self.state());
        // A later message replaces an earlier one, unless that one may be about another key.
        let earlier = state.retry_at.filter(|_| state.rank.is_none_or(|rank| rank.queues > 1));
        state.retry_at = at.into_iter().chain(earlier).min();
        drop(state);
        self.notified.notify_one();
    }

    /// Tells the first waiter that the lock has been left free for clients that do not queue.
    pub(crate) fn note_free(&self) {
        // Timed so that the request arrives as the free period ends, not a round trip later.
        let round_trip = self.state().round_trip;
        self.retry_in(FREE_FOR.saturating_sub(round_trip));
    }

    /// Takes the time that was passed to [`reserve`](Self::reserve), for the claim.
    pub(crate) fn take_reservation(&self) -> Option<u64> {
        let mut state = self.state();
        state.reservations = None;
        state.reserved_since.take()
    }

    /// Waits until the lock is reserved for the caller, or until another attempt may succeed.
    pub(crate) async fn ready(&self, news: &News) {
        let mut changed_at = None;
        loop {
            let until = {
                let state = self.state();
                let Some(rank) = state.rank else { return };
                let has_all = state.reservations.is_some_and(|(count, _)| count >= rank.queues);
                if has_all || news.is_urgent.load(Ordering::Acquire) {
                    return;
                }
                let after_change = |at| rank.retry_after_change(at, state.rate_limit.unwrap_or(at));
                let partial = state.reservations.map(|(_, first)| first + OTHER_KEYS_WITHIN);
                let told = partial.into_iter().chain(state.retry_at).min();
                told.or(changed_at.map(after_change)).or(rank.retry_at_expiry())
            };
            let (notified, changed) = (pin!(self.notified.notified()), pin!(news.any()));
            let event = match until {
                None => select(notified, changed).await,
                Some(until) => match timeout_at(until, select(notified, changed)).await {
                    Ok(event) => event,
                    Err(_) => return,
                },
            };
            if let Either::Right(_) = event {
                changed_at.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Waits as long as the next caller may take over the position, or until the lock is reserved for this ticket.
    pub(crate) async fn taken_over(&self) {
        let until = Instant::now() + KEPT;
        while self.state().reserved_since.is_none()
            && timeout_at(until, self.notified.notified()).await.is_ok()
        {}
    }

    fn state(&self) -> MutexGuard<'_, TicketState> {
        lock(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket() -> Ticket {
        Ticket::new(&"token".into())
    }

    fn rank() -> Rank {
        Rank { before: 0, holder_knows: HolderKnows::Yes, queues: 1, expires_at: None }
    }

    fn note_rank(ticket: &Ticket, rank: Rank) {
        ticket.note_rank(rank, Duration::ZERO);
    }

    /// Returns how long the waiter sleeps before its next attempt.
    async fn waits(ticket: &Ticket, news: &News) -> Duration {
        let began = Instant::now();
        ticket.ready(news).await;
        began.elapsed()
    }

    #[test]
    fn request_without_a_reply_may_have_joined_the_queue() {
        let ticket = ticket();
        ticket.note_request(true);
        assert!(!ticket.is_over());
        ticket.note_request(false);
        assert!(ticket.is_over(), "refused");
        ticket.note_request(true);
        note_rank(&ticket, rank());
        ticket.close();
        assert!(ticket.is_over());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_after_key_changes_are_rate_limited() {
        let (ticket, news, began) = (ticket(), News::default(), Instant::now());
        let mut looks = 0;
        while began.elapsed() < Duration::from_secs(10) {
            note_rank(&ticket, Rank { holder_knows: HolderKnows::No, ..rank() });
            news.notify();
            assert!(waits(&ticket, &news).await <= INTERVAL);
            looks += 1;
        }
        assert!(looks <= 190, "{looks}");
    }

    #[tokio::test(start_paused = true)]
    async fn later_waiters_retry_later_but_reservations_wake_immediately() {
        let (ticket, news) = (ticket(), News::default());
        note_rank(&ticket, Rank { holder_knows: HolderKnows::No, ..rank() });
        news.notify();
        assert_eq!(waits(&ticket, &news).await, Duration::ZERO, "the first, and the holder is in no queue");
        note_rank(&ticket, Rank { before: 1, ..rank() });
        news.notify();
        assert_eq!(waits(&ticket, &news).await, FREE_FOR + STEP);
        note_rank(&ticket, Rank { before: 2, ..rank() });
        news.notify();
        assert_eq!(waits(&ticket, &news).await, OVERDUE + OVERDUE_STEP * 2);
        news.notify_urgently();
        assert_eq!(waits(&ticket, &news).await, Duration::ZERO);
        ticket.reserve(7);
        assert_eq!(waits(&ticket, &News::default()).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn first_waiter_retries_as_the_free_period_ends() {
        let ticket = ticket();
        note_rank(&ticket, Rank { before: 48, ..rank() });
        ticket.note_free();
        assert_eq!(waits(&ticket, &News::default()).await, FREE_FOR);
        let round_trip = Duration::from_millis(7);
        ticket.note_rank(rank(), round_trip);
        ticket.note_free();
        assert_eq!(waits(&ticket, &News::default()).await, FREE_FOR.saturating_sub(round_trip));
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_retry_in_queue_order_after_expiry() {
        for (before, after) in [(0, 501), (1, 516), (1_000, 1_001)] {
            let (ticket, expires_at) = (ticket(), Some(Instant::now() + Duration::from_millis(500)));
            note_rank(&ticket, Rank { before, expires_at, ..rank() });
            assert_eq!(waits(&ticket, &News::default()).await.as_millis(), after);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_change_does_not_shorten_the_free_period() {
        let (ticket, news) = (ticket(), News::default());
        note_rank(&ticket, Rank { holder_knows: HolderKnows::Soon, ..rank() });
        news.notify();
        ticket.note_free();
        assert_eq!(waits(&ticket, &news).await, FREE_FOR);
    }

    #[tokio::test(start_paused = true)]
    async fn departed_waiter_notices_its_reservation() {
        let (ticket, began) = (ticket(), Instant::now());
        note_rank(&ticket, rank());
        ticket.taken_over().await;
        assert_eq!(began.elapsed(), KEPT);
        ticket.reserve(7);
        ticket.ready(&News::default()).await;
        ticket.taken_over().await;
        assert_eq!(began.elapsed(), KEPT);
    }
}
