//! The pauses of a waiter that has no entry in the server queue.

use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{
    AGE_PER_PAUSE, LONGEST_POLL, LONGEST_SLEEP, RACING_POLL, SAME_EXPIRY, SHORTEST_POLL,
};
use crate::util::backoff::{Backoff, Jitter};

/// When a waiter sends its next request.
#[derive(Clone, Copy)]
pub(crate) struct Poll {
    pub(crate) pause: Duration,
    /// A notification does not end the pause.
    pub(crate) ignores_changes: bool,
}

impl Poll {
    pub(crate) fn after(pause: Duration) -> Self {
        let ignores_changes = false;
        Self {
            pause,
            ignores_changes,
        }
    }
}

/// Decides when a waiter polls. The pauses grow while one holder keeps the key. They become short
/// again when the holder changes, because a busy key is free only briefly between two holders.
pub(crate) struct Polling {
    backoff: Backoff,
    jitter: Jitter,
    expiry: Option<Instant>,
    paused: Duration,
    /// The index of the key and the token, from the last reply that named a holder.
    holder: Option<(usize, Box<str>)>,
    /// When that holder was first seen, if it has replaced another one.
    new_holder_at: Option<Instant>,
    is_poll_due: bool,
}

impl Polling {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            backoff: Backoff::new(SHORTEST_POLL, LONGEST_POLL),
            jitter: Jitter::new(seed),
            expiry: None,
            paused: Duration::ZERO,
            holder: None,
            new_holder_at: None,
            is_poll_due: false,
        }
    }

    /// Returns a random number, for other delays that must differ between waiters.
    pub(crate) fn random(&mut self) -> u32 {
        self.jitter.byte()
    }

    /// Returns the next poll of a waiter that Redis notifies. It does not poll while it has seen only
    /// one holder of the key that blocks it. `holder` has the index of that key.
    ///
    /// A notified request arrives one round trip after the release, and so misses every yield of a
    /// process that is closer to Redis. A poll at a random time can hit one.
    pub(crate) fn beside_notifications(
        &mut self,
        holder: Option<(usize, &str)>,
        now: Instant,
    ) -> Poll {
        let mut is_new = false;
        if let Some((key, token)) = holder {
            match self.holder.replace((key, token.into())) {
                Some((same, before)) if same == key => is_new = *before != *token,
                // Other keys may be busy while one holder keeps this key for long.
                _ => self.new_holder_at = None,
            }
        }
        if is_new {
            self.new_holder_at = Some(now);
        }
        let Some(new_holder_at) = self.new_holder_at else {
            return Poll::after(LONGEST_SLEEP);
        };
        let longest = RACING_POLL.max((now - new_holder_at) / AGE_PER_PAUSE);
        Poll {
            pause: LONGEST_SLEEP.min(longest * self.random() / 256),
            // If a body takes one to two round trips, each notified request is still in flight at
            // the next release. Skipping some notifications breaks that rhythm.
            ignores_changes: is_new && self.random().is_multiple_of(3),
        }
    }

    /// Records that a pause has ended without a notification.
    pub(crate) fn on_pause_elapsed(&mut self) {
        self.is_poll_due = self.new_holder_at.is_some();
    }

    /// Returns `true` if the next request is a poll of a notified waiter.
    pub(crate) fn take_due_poll(&mut self) -> bool {
        std::mem::take(&mut self.is_poll_due)
    }

    /// Stops the polls of a waiter that is queued, or that has seen tokens which may not be holders.
    pub(crate) fn without_holders(&mut self) -> Poll {
        (self.holder, self.new_holder_at) = (None, None);
        Poll::after(LONGEST_SLEEP)
    }

    /// Returns the next pause of a waiter that Redis does not notify. It grows exponentially.
    pub(crate) fn pause(&mut self, expiry: Option<Instant>) -> Duration {
        let same = SAME_EXPIRY.max(self.paused / 8);
        let has_new_holder = self
            .expiry
            .zip(expiry)
            .is_some_and(|(before, now)| now > before + same);
        if has_new_holder {
            self.backoff.reset();
        }
        self.expiry = expiry;
        self.paused = self.backoff.pause();
        self.jitter.shorten(self.paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_restarts_for_a_new_holder() {
        let mut polling = Polling::new(1);
        let expiry = Instant::now() + Duration::from_secs(30);
        (0..8).for_each(|_| assert!(polling.pause(Some(expiry)) > Duration::ZERO));
        assert!(polling.pause(Some(expiry)) > Duration::from_millis(100));
        assert!(
            polling.pause(Some(expiry + Duration::from_millis(20))) > Duration::from_millis(100),
            "a slow reply"
        );
        assert!(polling.pause(Some(expiry + Duration::from_millis(120))) <= SHORTEST_POLL);
    }

    /// Guarantee 10: a renewal also causes a notification, and a reply may name no holder.
    #[test]
    fn notified_waiter_does_not_poll_behind_one_holder() {
        let mut polling = Polling::new(1);
        for holder in [None, Some((0, "a")), Some((0, "a")), None, Some((0, "a"))] {
            let poll = polling.beside_notifications(holder, Instant::now());
            assert_eq!(poll.pause, LONGEST_SLEEP);
        }
    }

    /// Guarantee 10: a hand-written lock that retries every 30 ms sends 2,000 requests in that time.
    #[test]
    fn notified_waiter_polls_less_often_the_longer_a_new_holder_stays() {
        let mut polling = Polling::new(1);
        let began = Instant::now();
        let (mut now, mut polls) = (began, 0);
        polling.beside_notifications(Some((0, "a")), now);
        while now - began < Duration::from_mins(1) {
            let poll = polling.beside_notifications(Some((0, "b")), now);
            assert!(
                polls == 0 || !poll.ignores_changes,
                "the release is noticed late"
            );
            now += poll.pause;
            polls += 1;
        }
        assert!((90..180).contains(&polls), "{polls}");
        let poll = polling.beside_notifications(Some((0, "c")), now);
        assert!(poll.pause < Duration::from_millis(8));
    }

    /// Guarantee 10: jitter does not keep the pauses short.
    #[test]
    fn polls_grow_while_the_expiry_is_nearly_the_same() {
        let mut polling = Polling::new(1);
        let expiry = Instant::now();
        let pauses = [0, 1, 2].map(|n| polling.pause(Some(expiry + SAME_EXPIRY * n)));
        assert!(pauses[2] > SHORTEST_POLL);
    }
}
