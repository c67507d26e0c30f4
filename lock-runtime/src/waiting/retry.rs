//! When a waiter with an entry in the server queue sends its next request. It has four reasons:
//!
//! 1. The lock is reserved for it.
//! 2. It is first in line, and the key has changed or has expired.
//! 3. It is first in line, and the time that a message has set for its retry has come.
//! 4. [`ENTRY_RENEWAL`] has passed, or the first entry has expired. This renews its entry, and passes
//!    on a lock that the waiters before it have not taken.

use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{self, ENTRY_RENEWAL, LAG};

/// What a reply says about a caller's entry.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QueuePosition {
    /// How many processes are ahead.
    pub(crate) ahead: u32,
    /// The holder uses this library. It will release through the queue, which sends a message.
    pub(crate) holder_queues: bool,
    /// When the obstacle expires: the lock if the caller is first, and otherwise the first entry.
    pub(crate) retry_in: Option<Duration>,
    /// The lock is reserved for another process.
    pub(crate) is_reserved: bool,
    /// The request's own release has left the lock free.
    pub(crate) is_left_free: bool,
}

/// What the queue script tells a waiter.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Message {
    /// The lock is reserved for it, and has been held without a break since this server time in ms.
    Reserved(u64),
    /// It is first, and retries after this time at the latest.
    RetryIn(Duration),
    /// It is first, and the lock is left free for outsiders or for the next caller of a turn.
    Free,
}

/// The messages since the last request.
#[derive(Default, Clone, Copy)]
pub(crate) struct Messages {
    /// See [`Message::Reserved`].
    pub(crate) busy_since: Option<u64>,
    pub(crate) retry_at: Option<Instant>,
    pub(crate) is_left_free: bool,
}

#[derive(Default)]
pub(crate) struct Retries {
    /// The latest reply and its time. `None` if the caller is not queued.
    pub(crate) position: Option<(QueuePosition, Instant)>,
    pub(crate) messages: Messages,
    /// The earliest time of the next retry after a key change.
    rate_limit: Option<Instant>,
}

impl Retries {
    /// Records the position in a reply. Messages that followed the reply may have been handled
    /// already.
    pub(crate) fn on_reply(&mut self, position: QueuePosition, now: Instant) {
        let interval = if position.holder_queues {
            tuning::CHANGE_INTERVAL
        } else {
            tuning::FOREIGN_CHANGE_INTERVAL
        };
        let earliest = now.checked_sub(interval * 2).unwrap_or(now);
        let limit = self.rate_limit.map_or(earliest, |at| at.max(earliest)) + interval;
        // After a reservation, another process begins its turn. The key changes with its claim and
        // with each of its hand-offs, but stays held until a release that sends a message.
        self.rate_limit = Some(limit).max(position.is_reserved.then(|| now + tuning::TURN));
        self.position = Some((position, now));
        if position.ahead == 0 && position.is_left_free {
            self.on_message(Message::Free, now);
        }
    }

    pub(crate) fn on_message(&mut self, message: Message, now: Instant) {
        let messages = &mut self.messages;
        let at = match message {
            Message::Reserved(since) => return messages.busy_since = Some(since),
            Message::RetryIn(delay) => now + delay.min(ENTRY_RENEWAL),
            Message::Free => now + tuning::FREE_WINDOW,
        };
        messages.is_left_free |= matches!(message, Message::Free);
        messages.retry_at = Some(messages.retry_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns when to send the next request, or `None` for immediately. The key has changed at
    /// `changed_at`.
    pub(crate) fn next_request(&self, changed_at: Option<Instant>) -> Option<Instant> {
        let (position, replied_at) = self.position?;
        if self.messages.busy_since.is_some() {
            return None;
        }
        let renewal = replied_at + ENTRY_RENEWAL;
        let expiry = position
            .retry_in
            .map(|left| replied_at + left.min(ENTRY_RENEWAL) + LAG);
        let watches_key = position.ahead == 0 && !self.messages.is_left_free;
        let lag = LAG * position.holder_queues.into();
        let after_change = changed_at.filter(|_| watches_key).map(|at| at + lag);
        let after_change = after_change.map(|at| self.rate_limit.map_or(at, |limit| at.max(limit)));
        let times = [Some(renewal), expiry, after_change, self.messages.retry_at];
        times.into_iter().flatten().min()
    }
}
