//! Rate-limits warnings that would otherwise repeat with every call or retry, such as usage errors.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::types::call_site::SiteId;
use crate::util::mutex::lock;

/// The minimum time between two log events for the same outcome and call site.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The last log event for each call site and outcome. The size is bounded, because a program has a
/// fixed number of both.
pub(super) struct LogLimiter(Mutex<BTreeMap<(SiteId, &'static str), LastEvent>>);

struct LastEvent {
    at: Instant,
    /// The number of occurrences that were not logged since `at`.
    suppressed: u64,
}

impl LogLimiter {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns `true` for the first occurrence only.
    pub(super) fn is_first(&self, site: SiteId, outcome: &'static str) -> bool {
        let event = LastEvent {
            at: Instant::now(),
            suppressed: 0,
        };
        lock(&self.0).insert((site, outcome), event).is_none()
    }

    /// Counts an occurrence. If it should be logged, returns the number of occurrences suppressed
    /// since the last event.
    pub(super) fn count(&self, site: SiteId, outcome: &'static str, now: Instant) -> Option<u64> {
        let mut events = lock(&self.0);
        let Some(last) = events.get_mut(&(site, outcome)) else {
            events.insert(
                (site, outcome),
                LastEvent {
                    at: now,
                    suppressed: 0,
                },
            );
            return Some(0);
        };
        if now.saturating_duration_since(last.at) < LOG_INTERVAL {
            last.suppressed += 1;
            return None;
        }
        last.at = now;
        Some(std::mem::take(&mut last.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::call_site::CallSite;

    #[test]
    fn a_usage_error_is_logged_immediately_and_then_once_a_minute_with_a_count() {
        static SITES: [CallSite; 2] = [CallSite::new("a:<x>", "f"), CallSite::new("b:<x>", "g")];
        let limiter = LogLimiter::new();
        let start = Instant::now();
        let count = |site: usize, outcome, seconds| {
            limiter.count(
                SITES[site].id(),
                outcome,
                start + Duration::from_secs(seconds),
            )
        };
        assert_eq!(count(0, "invalid_key", 0), Some(0));
        assert_eq!(
            [count(0, "invalid_key", 1), count(0, "invalid_key", 59)],
            [None, None]
        );
        assert_eq!(
            [count(0, "reentrant", 1), count(1, "invalid_key", 1)],
            [Some(0), Some(0)]
        );
        assert_eq!(count(0, "invalid_key", 60), Some(2));
        assert_eq!(count(0, "invalid_key", 200), Some(0));
    }
}
