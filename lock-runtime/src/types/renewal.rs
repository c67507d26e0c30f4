//! How long a lease is renewed, for a call with `renew` or for the web layer.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::options::{RenewPolicy, bounded};
use crate::util::mutex::lock;

/// The web layer's `give_up_after`, or `None` if the user has not set it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TimeLimit(pub(crate) Option<Duration>);

impl TimeLimit {
    const DEFAULT: Duration = Duration::from_mins(1);

    pub(crate) fn get(self) -> Duration {
        self.0.map_or(Self::DEFAULT, bounded)
    }
}

/// When the renewal for the moved parts of a request ends. The request's leases share it, so that
/// changing it takes constant time.
pub(crate) type SharedDeadline = Arc<Mutex<Instant>>;

/// The start and the end of one lease's renewal.
#[derive(Clone)]
pub(crate) struct RenewalPlan {
    since: Instant,
    limit: Limit,
}

#[derive(Clone)]
enum Limit {
    /// The end of the call's `max_hold`, if it has one.
    Call(Option<Instant>),
    /// The later of these times. It is not a `max_hold`, so it logs nothing, and rejects no nested
    /// call.
    Layer(Instant, Option<SharedDeadline>),
}

impl From<RenewPolicy> for RenewalPlan {
    /// Starts the renewal of a call now.
    fn from(policy: RenewPolicy) -> Self {
        let since = Instant::now();
        let limit = Limit::Call(policy.max_hold.map(|limit| since + limit));
        Self { since, limit }
    }
}

impl RenewalPlan {
    /// Starts the web layer's renewal at `since`. It lasts until the later of `own` and `moved`.
    pub(crate) fn of_layer(since: Instant, own: Instant, moved: Option<SharedDeadline>) -> Self {
        let limit = Limit::Layer(own, moved);
        Self { since, limit }
    }

    pub(crate) fn is_of_layer(&self) -> bool {
        matches!(self.limit, Limit::Layer(..))
    }

    /// Returns the end of the user's `max_hold`.
    pub(crate) fn max_hold(&self) -> Option<Instant> {
        match self.limit {
            Limit::Call(end) => end,
            Limit::Layer(..) => None,
        }
    }

    /// Returns `true` if only the warning `still_held` would reveal a body that hangs. Within its
    /// default limit, the layer ends the renewal soon anyway.
    pub(crate) fn hides_a_hang(&self) -> bool {
        match self.limit {
            Limit::Call(end) => end.is_none(),
            Limit::Layer(..) => !self.is_over(Instant::now() + TimeLimit::DEFAULT),
        }
    }

    fn end(&self) -> Option<Instant> {
        match &self.limit {
            Limit::Call(end) => *end,
            Limit::Layer(own, moved) => moved.as_deref().map(|it| *lock(it)).max(Some(*own)),
        }
    }

    pub(crate) fn is_over(&self, at: Instant) -> bool {
        self.end().is_some_and(|end| at >= end)
    }

    /// Returns the time of the latest renewal, assuming that all renewals were on time.
    pub(crate) fn last_renewal(&self, ttl: Duration, now: Instant) -> Instant {
        let until = self.end().map_or(now, |end| now.min(end));
        let held = until.saturating_duration_since(self.since).as_nanos();
        let period = RenewPolicy::period(ttl).as_nanos().max(1);
        self.since + Duration::from_nanos(u64::try_from(held / period * period).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_the_last_renewal_assumes_no_delays() {
        let after = |max_hold, millis| {
            let plan = RenewalPlan::from(RenewPolicy { max_hold });
            let now = plan.since + Duration::from_millis(millis);
            plan.last_renewal(Duration::from_secs(3), now) - plan.since
        };
        assert_eq!(after(None, 999), Duration::ZERO);
        assert_eq!(after(None, 2_500), Duration::from_secs(2));
        let limit = Some(Duration::from_millis(4_500));
        assert_eq!(after(limit, 60_000), Duration::from_secs(4));
    }
}
