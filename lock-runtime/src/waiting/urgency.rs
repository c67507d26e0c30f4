//! How much of its `wait` a caller has used, and what its process tells other processes about that.

use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{SHORT_WAIT, SLACK_DIVISOR};
use crate::types::request::Request;

/// How long the waiters of a process let the turn of another process last. The most urgent waiter
/// counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The waiter has used less than half of its `wait`.
    Slack,
    /// It has used more. This is also assumed of a waiter that reports nothing.
    #[default]
    NoSlack,
    /// Its whole `wait` is shorter than [`SHORT_WAIT`].
    ShortWait,
}

/// When a call began, and for how long it may wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitSpan {
    pub(crate) began: Instant,
    pub(crate) wait: Duration,
}

impl WaitSpan {
    pub(crate) fn of(request: &Request) -> Self {
        let (began, wait) = (request.created, request.options.wait);
        Self { began, wait }
    }

    pub(crate) fn is_short(self) -> bool {
        self.wait < SHORT_WAIT
    }

    /// Returns when the call stops having [slack](Urgency::Slack), or `None` for never.
    pub(crate) fn slack_ends(self) -> Option<Instant> {
        if self.is_short() {
            return Some(self.began);
        }
        self.began.checked_add(self.wait / SLACK_DIVISOR)
    }

    /// An overdue call has no slack, because the keys that are reserved for it are idle.
    pub(crate) fn urgency(self, is_overdue: bool, now: Instant) -> Urgency {
        let slack_ends = is_overdue.then_some(now).or(self.slack_ends());
        Urgency::of(self.is_short(), slack_ends, now)
    }
}

impl Urgency {
    /// Returns the urgency of some waiters, whose least slack ends at `slack_ends`.
    pub(crate) fn of(has_short_wait: bool, slack_ends: Option<Instant>, now: Instant) -> Self {
        if has_short_wait {
            Self::ShortWait
        } else if slack_ends.is_some_and(|at| at <= now) {
            Self::NoSlack
        } else {
            Self::Slack
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_has_slack_for_half_of_a_wait_of_at_least_a_second() {
        let ms = Duration::from_millis;
        for (wait, waited, expected) in [
            (ms(999), 0, Urgency::ShortWait),
            (ms(1_000), 499, Urgency::Slack),
            (ms(1_000), 500, Urgency::NoSlack),
            (Duration::MAX, 60_000, Urgency::Slack),
        ] {
            let began = Instant::now();
            let urgency = WaitSpan { began, wait }.urgency(false, began + ms(waited));
            assert_eq!(urgency, expected, "{waited} ms of {wait:?}");
        }
    }

    #[test]
    fn overdue_call_has_no_slack() {
        let (began, wait) = (Instant::now(), Duration::MAX);
        let urgency = WaitSpan { began, wait }.urgency(true, began);
        assert_eq!(urgency, Urgency::NoSlack);
    }
}
