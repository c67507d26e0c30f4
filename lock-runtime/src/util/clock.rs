//! Time measurement that includes system suspend.
//!
//! On Linux, Android and Apple systems, the clock behind `Instant` stops while the machine is
//! suspended. A remote server keeps running and expires the key. By `Instant` alone, the lease
//! would have as much time left after the resume as it had before the suspend. So leases are also
//! checked against a *boot clock* that keeps running, and the shorter remaining time applies.
//!
//! On Windows, `Instant` itself includes suspend. Other systems use only `Instant`, and their
//! behaviour during suspend is unknown.

use std::ops::Add;
use std::time::Duration;

use tokio::time::Instant;

#[cfg(test)]
pub(crate) mod tests;

/// How often a task that waits for a lease to expire checks the clock, because timers also stop
/// during suspend.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A point in time on both clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    at: Instant,
    /// The boot clock. `None` if the platform has none, or if only tokio's clock applies.
    boot_time: Option<Duration>,
}

impl Moment {
    pub(crate) fn now() -> Self {
        Self {
            at: Instant::now(),
            boot_time: boot_time(),
        }
    }

    /// Returns the time on tokio's clock, which may be paused and stops during suspend.
    pub(crate) fn instant(self) -> Instant {
        self.at
    }

    /// Returns the later time on each clock.
    pub(crate) fn max(self, other: Self) -> Self {
        let boot_time = self
            .boot_time
            .zip(other.boot_time)
            .map(|(one, other)| one.max(other));
        Self {
            at: self.at.max(other.at),
            boot_time,
        }
    }

    /// Returns `true` if `self` is before `then` on both clocks.
    pub(crate) fn is_before(self, then: Self) -> bool {
        self.at < then.at
            && self
                .boot_time
                .zip(then.boot_time)
                .is_none_or(|(now, then)| now < then)
    }

    /// Returns the time from `now` until `self`, on the clock that gives the shorter time.
    pub(crate) fn left_at(self, now: Self) -> Duration {
        let left = self.at.saturating_duration_since(now.at);
        let boot_time = self.boot_time.zip(now.boot_time);
        boot_time.map_or(left, |(then, now)| left.min(then.saturating_sub(now)))
    }

    /// Returns the time from `earlier` until `self`, on the clock that gives the longer time.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        let passed = self.at.saturating_duration_since(earlier.at);
        let boot_time = self.boot_time.zip(earlier.boot_time);
        boot_time.map_or(passed, |(now, then)| passed.max(now.saturating_sub(then)))
    }

    /// Returns how long the machine was suspended since `earlier`.
    pub(crate) fn suspended_since(self, earlier: Self) -> Duration {
        self.since(earlier)
            .saturating_sub(self.at.saturating_duration_since(earlier.at))
    }
}

/// Creates a moment that uses only tokio's clock.
impl From<Instant> for Moment {
    fn from(at: Instant) -> Self {
        Self {
            at,
            boot_time: None,
        }
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, by: Duration) -> Self {
        Self {
            at: self.at + by,
            boot_time: self.boot_time.map(|boot_time| boot_time.saturating_add(by)),
        }
    }
}

#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn boot_time() -> Option<Duration> {
    use rustix::time::{ClockId, clock_gettime};

    // On Apple systems, `CLOCK_MONOTONIC` includes suspend, and `Instant` uses a different clock.
    let clock = cfg_select! {
        target_vendor = "apple" => ClockId::Monotonic,
        _ => ClockId::Boottime,
    };
    let now = clock_gettime(clock);
    let now = Duration::new(
        u64::try_from(now.tv_sec).ok()?,
        u32::try_from(now.tv_nsec).ok()?,
    );
    #[cfg(test)]
    let now = now + tests::suspended()?;
    Some(now)
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
fn boot_time() -> Option<Duration> {
    None
}
