//! A process's *turn*: the time after a grant in which its callers pass the lock on among
//! themselves, ahead of other processes.
//!
//! A hand-off to another process takes one more round trip, during which the lock is idle. So a
//! longer turn serves more callers, but each process ahead in the queue delays a waiter by its
//! turn and one body.

use std::time::Duration;

use tokio::time::Instant;

use super::urgency::{Urgency, WaitSpan};
use crate::util::millis::millis_ceil;

/// The interval at which a busy lock is left free briefly. It is prime, so that a client that polls
/// at a round interval does not miss every time.
pub(crate) const FREE_WINDOW_INTERVAL: Duration = Duration::from_millis(173);
/// The length of a turn for any caller. Short bodies share the cost of moving the lock.
pub(crate) const TURN: Duration = Duration::from_millis(20);
/// Its length for the callers that were already waiting when it began, so that it grows with the
/// backlog. Beside a body this long, the cost of moving the lock is too small to delay others.
const BACKLOG_TURN: Duration = Duration::from_millis(120);
/// Its length for those of them that are [pressed](Follower::is_pressed), while all other processes
/// have slack. This serves a burst in one process.
const PRESSED_TURN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Turn {
    began: Instant,
    /// The time from its beginning to the next free window.
    until_window: Duration,
    /// `None` until the queue script has granted the lock.
    pub(crate) busy: Option<BusyPeriod>,
}

/// A time in which a lock is passed on without a break.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BusyPeriod {
    /// Its start, in milliseconds of the server clock.
    pub(crate) since: u64,
    /// No reservation was made in it, so the next hand-off to another process is open too.
    pub(crate) is_open: bool,
}

/// The local caller that is next after a release.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    arrived: Instant,
    /// It has used a quarter of its `wait`, or a waiter of its process has no slack.
    pub(crate) is_pressed: bool,
}

impl Follower {
    /// `urgency` is that of all local waiters for the key.
    pub(crate) fn new(span: WaitSpan, urgency: Urgency, now: Instant) -> Self {
        let waited = now.saturating_duration_since(span.began);
        Self {
            arrived: span.began,
            is_pressed: waited > span.wait / 4 || urgency > Urgency::Slack,
        }
    }
}

/// The other processes that wait for a held lock.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct OtherWaiters {
    pub(crate) count: u32,
    pub(crate) urgency: Urgency,
}

impl OtherWaiters {
    pub(crate) const NONE: Self = Self {
        count: 0,
        urgency: Urgency::Slack,
    };

    /// Combines two reports, which may describe the same processes.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            count: self.count.max(other.count),
            urgency: self.urgency.max(other.urgency),
        }
    }
}

impl Turn {
    /// Begins a turn at `now`, which is `server_ms` on the server's clock.
    pub(crate) fn begin(now: Instant, server_ms: u64, busy: Option<BusyPeriod>) -> Self {
        let period = millis_ceil(FREE_WINDOW_INTERVAL);
        Self {
            began: now,
            until_window: Duration::from_millis(period - server_ms % period),
            busy,
        }
    }

    /// Begins a turn with a grant that has not told the server's time.
    pub(crate) fn begin_at(granted: Instant) -> Self {
        Self {
            began: granted,
            until_window: FREE_WINDOW_INTERVAL,
            busy: None,
        }
    }

    /// Returns `true` if the caller `next` may follow a release at `now`. Most turns end when a free
    /// window is due, so that all locks are free at about the same time.
    pub(crate) fn covers(self, next: Follower, others: OtherWaiters, now: Instant) -> bool {
        let shortest = TURN.min(self.until_window);
        let length = match others.urgency {
            _ if next.arrived >= self.began => shortest,
            Urgency::ShortWait => shortest.max(BACKLOG_TURN / others.count.max(1)),
            _ if !next.is_pressed => BACKLOG_TURN.min(self.until_window),
            Urgency::NoSlack => BACKLOG_TURN,
            Urgency::Slack => PRESSED_TURN,
        };
        now < self.began + length
    }
}

#[cfg(test)]
mod tests {
    use super::Urgency::{NoSlack, ShortWait, Slack};
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the length in ms of a turn that begins `until_window` ms before a free window. The
    /// next caller has a `wait` of 8 s, and has `waited` this many ms by then.
    fn length(until_window: u64, waited: u32, count: u32, urgency: Urgency) -> u32 {
        let next = WaitSpan {
            began: Instant::now(),
            wait: MS * 8_000,
        };
        let began = next.began + MS * waited;
        let turn = Turn::begin(began, 1_730 - until_window, None);
        let others = OtherWaiters { count, urgency };
        let covers = |now| turn.covers(Follower::new(next, Slack, now), others, now);
        (0..2_000).find(|ms| !covers(began + MS * *ms)).unwrap()
    }

    #[test]
    fn turn_covers_a_later_caller_for_20_ms_or_until_the_next_free_window() {
        for urgency in [Slack, NoSlack, ShortWait] {
            assert_eq!([173, 5].map(|due| length(due, 0, 1, urgency)), [20, 5]);
        }
    }

    #[test]
    fn turn_covers_an_earlier_caller_for_120_ms_or_until_the_next_free_window() {
        for urgency in [Slack, NoSlack] {
            assert_eq!([173, 50].map(|due| length(due, 1, 9, urgency)), [120, 50]);
        }
    }

    #[test]
    fn turn_covers_a_pressed_caller_for_a_second_if_the_others_have_slack() {
        assert_eq!(length(173, 1_800, 1, Slack), 120);
        assert_eq!(length(5, 2_001, 9, Slack), 1_000);
        assert_eq!(length(5, 2_001, 9, NoSlack), 120);
    }

    /// Otherwise a short `wait` behind two patient callers could need two rounds.
    #[test]
    fn caller_is_pressed_if_a_waiter_behind_it_has_no_slack() {
        let (began, wait) = (Instant::now(), Duration::MAX);
        let is_pressed = |behind| Follower::new(WaitSpan { began, wait }, behind, began).is_pressed;
        assert_eq!(
            [Slack, NoSlack, ShortWait].map(is_pressed),
            [false, true, true]
        );
    }

    #[test]
    fn processes_share_120_ms_beside_a_short_wait() {
        let lengths = [1, 3, 6, 32].map(|count| length(173, 2_001, count, ShortWait));
        assert_eq!(lengths, [120, 40, 20, 20]);
    }
}
