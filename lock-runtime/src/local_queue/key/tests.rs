//! Tests the queue of one key on a simulated clock.

mod arriving;
mod hand_offs;
mod in_any_order;
mod leaving;
mod preemption;
mod requests;
mod shared_callers;
mod try_only_callers;
mod turns;

use std::collections::BTreeMap;

use super::*;
use crate::backend::tests::{granted_lease, spec};
use crate::types::error::StoreErrorKind;
use crate::types::lease::Loss;
use crate::types::options::LockOptions;
use crate::util::clock::RECHECK_INTERVAL;

/// The response timeout.
const TIMEOUT: Duration = Duration::from_secs(1);
/// When the first waiter checks a long lease again.
const RECHECK: Duration = RECHECK_INTERVAL;
const TTL: Duration = Duration::from_hours(1);
/// The time after which a head that has sent a request has stalled.
const STALLED: Duration = Duration::from_millis(1500);

/// A hand-off is represented by its name.
type Handoff = &'static str;

/// The queue of one key, with a simulated clock. Dropping it asserts that the counters match the
/// waiters.
struct Key {
    queue: KeyQueue<Handoff>,
    now: Instant,
    /// The state that each waiter keeps between checks.
    open_since: BTreeMap<WaiterId, Option<Instant>>,
}

impl Key {
    fn new() -> Self {
        let queue = KeyQueue::new(TIMEOUT, Some(Fairness::default()));
        Self {
            queue,
            now: Instant::now(),
            open_since: BTreeMap::new(),
        }
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
    }

    fn arrive(&mut self, caller: Caller) -> Arrived<Handoff> {
        self.queue.arrive(
            caller,
            Some(&Arc::new(Request::new(
                spec(TTL, caller.mode),
                LockOptions::default(),
            ))),
            self.now,
        )
    }

    /// Adds a caller and expects it to be admitted.
    fn head(&mut self, caller: Caller) -> Access {
        let Arrived::Admitted(access, None) = self.arrive(caller) else {
            panic!("not admitted")
        };
        access
    }

    /// Adds a caller and expects it to be queued.
    fn waiter(&mut self, caller: Caller) -> Arc<Waiter> {
        let Arrived::Queued(waiter) = self.arrive(caller) else {
            panic!("not queued")
        };
        waiter
    }

    /// Adds a caller and grants it a long lease.
    fn holder(&mut self) -> (Access, Arc<LeaseState>) {
        let access = self.head(waiting());
        let lease = granted_lease(TTL);
        let wake = self.queue.on_grant(access, &lease);
        assert_eq!(woken(&wake), [] as [u64; 0]);
        (access, lease)
    }

    fn check(&mut self, waiter: &Arc<Waiter>) -> Checked<Handoff> {
        let open_since = self.open_since.entry(waiter.id).or_default();
        self.queue.check(waiter, open_since, self.now)
    }

    /// Checks a waiter and expects it to become the head.
    fn admitted(&mut self, waiter: &Arc<Waiter>) -> Access {
        let Checked::Admitted { .. } = self.check(waiter) else {
            panic!("not admitted")
        };
        Access::Head(waiter.id)
    }

    /// Checks a waiter and expects it to stay queued. Returns the time until its next check.
    fn waits(&mut self, waiter: &Arc<Waiter>) -> Option<Duration> {
        let Checked::Queued { check_at, .. } = self.check(waiter) else {
            panic!("not queued")
        };
        check_at.map(|at| at - self.now)
    }

    fn rejected(&mut self, waiter: &Arc<Waiter>) -> Rejection {
        let Checked::Rejected(rejection) = self.check(waiter) else {
            panic!("not rejected")
        };
        rejection
    }

    fn is_busy(&mut self, waiter: &Arc<Waiter>) -> bool {
        matches!(self.rejected(waiter), Rejection::Busy(_))
    }

    fn release(&mut self, access: Access) -> Wake<Handoff> {
        self.queue.release_guard(access, || self.now)
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let count = |of: fn(&Waiter) -> bool| {
            self.queue
                .waitlist
                .waiters
                .values()
                .filter(|waiter| of(waiter))
                .count()
        };
        let counted = [count(Waiter::is_waiting), count(Waiter::is_exclusive)];
        assert_eq!(
            [self.queue.waitlist.waiting, self.queue.waitlist.exclusive],
            counted
        );
    }
}

/// Returns an exclusive caller with a `wait`.
fn waiting() -> Caller {
    let wait = Wait::Until(None);
    Caller {
        mode: Mode::Exclusive,
        is_returning: false,
        has_several_keys: false,
        runs_once: false,
        wait,
        span: WaitSpan {
            began: Instant::now(),
            wait: Duration::MAX,
        },
        timeout: TIMEOUT,
        id: None,
    }
}

/// Returns an exclusive caller without a `wait`.
fn try_only() -> Caller {
    Caller {
        wait: Wait::No,
        ..waiting()
    }
}

/// Turns a caller into a reader.
fn shared(caller: Caller) -> Caller {
    Caller {
        mode: Mode::Shared,
        ..caller
    }
}

fn returning_at(caller: Caller, id: WaiterId) -> Caller {
    Caller {
        id: Some(id),
        is_returning: true,
        ..caller
    }
}

/// Returns the waiters that a step wakes, in this order: the new head, the rejected ones, the first
/// waiter.
fn woken(wake: &Wake<Handoff>) -> Vec<WaiterId> {
    let Wake {
        head,
        rejected,
        first,
        unclaimed,
    } = wake;
    assert_eq!(*unclaimed, None);
    head.iter()
        .chain(rejected)
        .chain(first)
        .map(|waiter| waiter.id)
        .collect()
}

fn timeout() -> StoreError {
    StoreError::new(StoreErrorKind::Timeout, "no response")
}
