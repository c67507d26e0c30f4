//! How long the keys of a lease are retained after its release, for `hold_at_least` and
//! `hold_after_ok`.
//!
//! Nested calls share the lease of the outermost call, and the longest retention wins. If the
//! outermost call has `hold_after_ok`, a retained key means that its work is done. So nothing that
//! a nested call requested takes effect unless the outermost call succeeds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::call_site::SiteId;
use super::request::LockSpec;
use crate::util::clock::Moment;

#[derive(Default)]
pub(crate) struct Retention {
    /// The end of the retention, if the lock were released now.
    until: Option<Moment>,
    /// The outermost call has `hold_after_ok` and has not succeeded yet.
    needs_success: bool,
    /// A call with `hold_after_ok` has succeeded, and its retention applies.
    is_done: bool,
    /// What nested calls have requested in the meantime.
    deferred: Option<Moment>,
    /// Work of nested calls with `hold_after_ok`. It stops a body from running the same payment
    /// twice under one lease.
    completed: Vec<Completed>,
}

struct Completed {
    function: SiteId,
    key: Arc<str>,
    until: Moment,
    scope: Arc<WorkScope>,
}

/// The work of one nested call. If a call with `hold_after_ok` fails, all work inside it may run
/// again.
pub(crate) struct WorkScope {
    parent: Option<Arc<WorkScope>>,
    has_failed: AtomicBool,
}

impl WorkScope {
    pub(crate) fn new(parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            parent,
            has_failed: AtomicBool::new(false),
        })
    }

    pub(crate) fn fail(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    fn is_valid(&self) -> bool {
        !self.has_failed.load(Ordering::Acquire)
            && self.parent.as_deref().is_none_or(Self::is_valid)
    }
}

fn extend(end: &mut Option<Moment>, until: Moment) {
    *end = Some(end.map_or(until, |end| end.max(until)));
}

impl Retention {
    pub(super) fn new(until: Option<Moment>, needs_success: bool) -> Self {
        Self {
            until,
            needs_success,
            ..Self::default()
        }
    }

    pub(super) fn until(&self) -> Option<Moment> {
        self.until
    }

    pub(crate) fn needs_success(&self) -> bool {
        self.needs_success
    }

    /// Returns `true` if the release retains the keys because work has succeeded.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Applies the `hold_at_least` of a nested call.
    pub(crate) fn add_nested(&mut self, until: Moment) {
        extend(
            if self.needs_success {
                &mut self.deferred
            } else {
                &mut self.until
            },
            until,
        );
    }

    /// Applies the `hold_after_ok` of the outermost call, which has succeeded.
    pub(crate) fn on_success(&mut self, until: Moment) {
        self.needs_success = false;
        self.is_done = true;
        extend(
            &mut self.until,
            self.deferred.map_or(until, |deferred| deferred.max(until)),
        );
    }

    /// Applies the `hold_after_ok` of a nested call, which has succeeded.
    pub(crate) fn on_nested_success(
        &mut self,
        call: &LockSpec,
        scope: &Arc<WorkScope>,
        retention: Duration,
    ) {
        let function = call.site.id();
        let now = call.now();
        self.completed
            .retain(|work| now.is_before(work.until) && work.scope.is_valid());
        let until = now + retention;
        let completed = |key| Completed {
            function,
            key: Arc::clone(key),
            until,
            scope: Arc::clone(scope),
        };
        self.completed
            .extend(call.target.keys.iter().map(completed));
    }

    /// Returns a key for which the same function has completed its work under this lease, and the
    /// remaining retention.
    pub(crate) fn find_completed(&self, call: &LockSpec) -> Option<(Arc<str>, Duration)> {
        let now = call.now();
        let is_same = |work: &&Completed| {
            work.function == call.site.id() && call.target.keys.contains(&work.key)
        };
        let work = self
            .valid_work()
            .filter(is_same)
            .find(|work| now.is_before(work.until))?;
        Some((Arc::clone(&work.key), work.until.left_at(now)))
    }

    /// Returns the end of the retention including the completed work of nested calls, which counts
    /// only once the release starts.
    pub(super) fn until_after_release(&self) -> Option<Moment> {
        if self.needs_success {
            return self.until;
        }
        let ends = self.valid_work().map(|work| work.until);
        ends.chain(self.until).reduce(Moment::max)
    }

    #[inline]
    pub(super) fn on_release(&mut self) {
        if !self.completed.is_empty() {
            self.until = self.until_after_release();
            self.is_done |= !self.needs_success && self.valid_work().next().is_some();
        }
    }

    fn valid_work(&self) -> impl Iterator<Item = &Completed> {
        self.completed.iter().filter(|work| work.scope.is_valid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::tests::{granted_lease, spec};
    use crate::types::options::Mode;

    const KEYS: [&str; 3] = ["a", "b", "c"];
    const TTL: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn the_longest_retention_of_nested_calls_wins() {
        let lease = granted_lease(TTL);
        assert!(lease.retained_for().is_zero());
        for seconds in [9, 3] {
            lease
                .retention()
                .add_nested(lease.now() + Duration::from_secs(seconds));
        }
        assert_eq!(lease.retained_for(), Duration::from_secs(9));
    }

    /// Guarantee 5: a lease that is joined in a loop does not grow.
    #[tokio::test(start_paused = true)]
    async fn expired_and_failed_nested_calls_are_not_retained() {
        let lease = granted_lease(TTL);
        let done = WorkScope::new(None);
        let failed = WorkScope::new(None);
        let mut retention = Retention::default();
        retention.on_nested_success(&lease, &done, TTL / 2);
        retention.on_nested_success(&lease, &failed, TTL);
        failed.fail();
        tokio::time::advance(TTL / 2).await;
        retention.on_nested_success(&lease, &done, TTL);
        assert_eq!(retention.completed.len(), 1);
    }

    fn call(keys: &[&str]) -> LockSpec {
        let mut call = spec(TTL, Mode::Exclusive);
        call.target.keys = keys.iter().copied().map(Arc::from).collect();
        call
    }

    /// Guarantee 7: work that is done for one key must not run again.
    #[tokio::test(start_paused = true)]
    async fn completed_work_is_found_by_any_key() {
        for key in KEYS {
            for (done, next) in [(&KEYS[..], &[key][..]), (&[key], &KEYS)] {
                let mut retention = Retention::default();
                retention.on_nested_success(&call(done), &WorkScope::new(None), TTL);
                let found = retention.find_completed(&call(next));
                assert_eq!(found, Some((key.into(), TTL)), "{next:?} after {done:?}");
                assert_eq!(retention.find_completed(&call(&["d"])), None);
            }
        }
    }

    /// Guarantee 2.
    #[tokio::test(start_paused = true)]
    async fn longest_completed_work_decides_the_retention_in_any_order() {
        for longest in KEYS {
            let lease = granted_lease(TTL);
            let period = |key| if key == longest { TTL } else { TTL / 2 };
            let mut retention = Retention::default();
            for key in KEYS {
                retention.on_nested_success(&call(&[key]), &WorkScope::new(None), period(key));
            }
            for key in KEYS {
                let found = retention.find_completed(&call(&[key]));
                assert_eq!(found, Some((key.into(), period(key))));
            }
            retention.on_release();
            assert_eq!(
                retention.until().unwrap().left_at(lease.now()),
                TTL,
                "{longest}"
            );
        }
    }

    /// Guarantee 7.
    #[tokio::test(start_paused = true)]
    async fn work_may_run_again_if_any_enclosing_call_has_failed() {
        for failed in 0..3 {
            let outer = WorkScope::new(None);
            let middle = WorkScope::new(Some(Arc::clone(&outer)));
            let inner = WorkScope::new(Some(Arc::clone(&middle)));
            let mut retention = Retention::default();
            retention.on_nested_success(&call(&KEYS), &inner, TTL);
            [outer, middle, inner][failed].fail();
            assert_eq!(retention.find_completed(&call(&KEYS)), None, "{failed}");
            retention.on_release();
            assert!(retention.until().is_none(), "{failed}");
        }
    }
}
