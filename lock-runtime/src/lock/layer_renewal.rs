//! Renews the leases of a request under the web layer, until that request ends.
//!
//! Without the layer, the server would drop a request whose client has left. So the layer must not
//! let it outlive its locks and run beside its client's retry. A lease is renewed until the later of:
//!
//! - Its own limit, which is `give_up_after` from the start of the *plain* call that holds it, so
//!   that it is still valid at the move. A call is plain unless it has `renew`, `on_lost = cancel` or
//!   `on_cancel = release`.
//! - The time at which the moved parts of the request end or are given up.
//!
//! An ordinary renewal with `max_hold` would not do, because it belongs to the lease and not to the
//! request. It would continue for a guard that outlives the request, override the `renew` of a nested
//! call that may outlast the request, and reject the nested calls of a `finish` body at its limit.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::lease::LeaseRef;
use super::renew::Renewal;
use super::renewal_schedule::EARLY;
use super::web_request::WebRequest;
use crate::types::lease::Stage;
use crate::types::options::RenewPolicy;
use crate::types::renewal::{RenewalPlan, SharedDeadline, TimeLimit};
use crate::util::mutex::lock;

/// How long the shared deadline outlasts the last moved part. A part that moves within this time
/// reuses it, so a handler that drops one part after another does not restart each lease each time.
const LINGER: Duration = Duration::from_secs(1);

/// The leases of one request.
pub(crate) struct RequestLeases {
    /// The `give_up_after` of the outermost layer.
    limit: TimeLimit,
    state: Mutex<Leases>,
}

#[derive(Default)]
struct Leases {
    all: Vec<Weak<LayerRenewal>>,
    /// The number of moved tasks. Nested layers share their request, and each can move a part.
    tasks: usize,
    deadline: Option<SharedDeadline>,
}

impl RequestLeases {
    pub(super) fn new(limit: TimeLimit) -> Self {
        let state = Mutex::default();
        Self { limit, state }
    }

    /// Renews all leases until the result is dropped, which should happen within `limit`.
    pub(crate) fn renew_for(&self, limit: Duration) -> impl Sized {
        let until = Instant::now() + limit;
        let mut state = lock(&self.state);
        state.tasks += 1;
        if !state.deadline.as_ref().is_some_and(|it| prolong(it, until)) {
            state.deadline = Some(Arc::new(Mutex::new(until)));
            // Starting a renewal needs the state, and can log.
            drop(state);
            self.list().iter().for_each(|lease| lease.restart());
        }
        DropGuard::new(self, |leases| {
            let mut state = lock(&leases.state);
            state.tasks -= 1;
            if let Some(deadline) = state.deadline.as_deref().filter(|_| state.tasks == 0) {
                let mut deadline = lock(deadline);
                *deadline = (Instant::now() + LINGER).min(*deadline);
            }
        })
    }

    /// Returns `true` if a plain call still has a lease that has expired after its renewal reached
    /// the limit.
    ///
    /// Other losses do not count. They can happen at any time, so dropping the request then would
    /// often come between an effect and its record.
    pub(crate) fn has_outlasted_a_lease(&self) -> bool {
        self.list().iter().any(|it| {
            let state = lock(&it.state);
            let has_expired = |plan| it.lease.has_expired_after(plan);
            state.plain_calls > 0 && state.plan.as_ref().is_some_and(has_expired)
        })
    }

    fn list(&self) -> Vec<Arc<LayerRenewal>> {
        let state = lock(&self.state);
        state.all.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Drop for RequestLeases {
    fn drop(&mut self) {
        // A guard or a `finish` body can outlive its request.
        self.list().iter().for_each(|lease| lease.stop());
    }
}

/// Moves `deadline` to at least `until`. Returns `false` if it has passed, because some renewals may
/// have ended then, and the in-memory backend would compute them as if they had not.
fn prolong(deadline: &SharedDeadline, until: Instant) -> bool {
    let mut deadline = lock(deadline);
    let is_ahead = Instant::now() + EARLY < *deadline;
    if is_ahead {
        *deadline = until.max(*deadline);
    }
    is_ahead
}

/// One lease of a request, and its renewal by the layer.
pub(super) struct LayerRenewal {
    lease: LeaseRef,
    request: Weak<WebRequest>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of plain calls that hold the lease.
    plain_calls: usize,
    /// When the first of those calls started.
    plain_since: Option<Instant>,
    /// The latest plan from before the lease was lost.
    plan: Option<RenewalPlan>,
    renewal: Option<Renewal>,
}

impl LayerRenewal {
    /// Makes `lease` one of the leases of `request`, until the result is dropped.
    pub(super) fn new(request: &Arc<WebRequest>, lease: &LeaseRef, is_plain: bool) -> Arc<Self> {
        let added = Arc::new(Self {
            lease: lease.clone(),
            request: Arc::downgrade(request),
            state: Mutex::new(State {
                plain_calls: is_plain.into(),
                plain_since: is_plain.then(|| lease.granted.instant()),
                ..State::default()
            }),
        });
        let mut state = lock(&request.leases.state);
        let all = &mut state.all;
        if all.len() == all.capacity() {
            all.retain(|lease| lease.strong_count() > 0);
            // Otherwise a nearly full list would be pruned for each new lease.
            all.reserve(all.len());
        }
        all.push(Arc::downgrade(&added));
        drop(state);
        added.restart();
        added
    }

    /// Renews the lease according to the current limits, unless a nested call renews it.
    pub(super) fn restart(&self) {
        // Declared first, because dropping the request locks the state.
        let request = self.request.upgrade();
        let (lease, mut state) = (&self.lease, lock(&self.state));
        state.renewal = None;
        let Some(WebRequest { leases, .. }) = request.as_deref() else {
            return;
        };
        let Some(until_due) = lease.time_until_renewal() else {
            return;
        };
        let now = Instant::now();
        let own = (state.plain_since).map_or(now, |since| since + leases.limit.get());
        let moved = lock(&leases.state).deadline.clone();
        let moved = moved.filter(|deadline| now < *lock(deadline));
        // Otherwise nothing would be sent, and the lease can stay in the metric of the ttl share.
        let is_needed = moved.is_some() || now + until_due < own;
        let plan = RenewalPlan::of_layer(now, own, moved);
        if is_needed && lease.stage() == Stage::Held {
            state.renewal = Renewal::start(lease, plan.clone());
        }
        state.plan = Some(plan);
    }

    pub(super) fn stop(&self) {
        lock(&self.state).renewal = None;
    }

    /// Starts the renewal of a nested call, which replaces this one until it is dropped.
    pub(super) fn replace(self: &Arc<Self>, policy: RenewPolicy) -> Option<Renewal> {
        let mut state = lock(&self.state);
        state.renewal = None;
        let mut nested = Renewal::start(&self.lease, policy)?;
        nested.replaced = Arc::downgrade(self);
        Some(nested)
    }

    /// Gives the lease its own limit for a plain call that has re-entered it, if it has none.
    pub(super) fn reenter(self: &Arc<Self>) -> PlainCall {
        let mut state = lock(&self.state);
        state.plain_calls += 1;
        if state.plain_calls == 1 {
            state.plain_since = Some(Instant::now());
            drop(state);
            self.restart();
        }
        PlainCall(Arc::clone(self))
    }
}

/// A plain call that has re-entered a lease of a request.
pub(super) struct PlainCall(Arc<LayerRenewal>);

impl Drop for PlainCall {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.plain_calls -= 1;
        if state.plain_calls == 0 {
            state.plain_since = None;
            drop(state);
            self.0.restart();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::lock::renew;
    use crate::lock::tests::{MS, Scripted};
    use crate::types::error::{StoreError, StoreErrorKind};
    use crate::util::clock::tests::ONE_CLOCK;

    /// Guarantee 5. The request is never dropped, as if it blocked its thread.
    #[tokio::test(start_paused = true)]
    async fn renewal_thread_follows_the_shared_deadline() {
        let (ttl, limit) = (MS * 600, MS * 5_000);
        let (_, manager) = Scripted::start(&[]);
        let schedule = Arc::clone(&manager.renewal_schedule);
        tokio::spawn(ONE_CLOCK.scope((), renew::run(schedule, Arc::downgrade(&manager))));
        let lease = manager.granted(ttl);
        let request = WebRequest::current_or_new(&manager.registry, TimeLimit(Some(limit)));
        let _added = LayerRenewal::new(&request, &lease, true);
        let mut parts = Vec::new();
        for _ in 0..3 {
            sleep(limit.saturating_sub(ttl)).await;
            assert!(lease.is_renewed() && !lease.is_lost());
            parts.push(request.leases.renew_for(limit));
        }
        sleep(limit + ttl / 3).await;
        assert!(!lease.is_renewed() && !lease.is_past_max_hold() && !lease.is_lost());
        assert!(!request.leases.has_outlasted_a_lease());
        sleep(ttl).await;
        assert!(lease.is_lost() && request.leases.has_outlasted_a_lease());
    }

    /// No thread renews the lease, as if the process was paused.
    #[tokio::test(start_paused = true)]
    async fn lease_that_expired_before_the_limit_is_not_outlasted() {
        let (_, manager) = Scripted::start(&[]);
        let lease = manager.granted(MS * 600);
        let request = WebRequest::current_or_new(&manager.registry, TimeLimit::default());
        let _added = LayerRenewal::new(&request, &lease, true);
        sleep(TimeLimit::default().get() * 2).await;
        assert!(lease.is_lost() && !request.leases.has_outlasted_a_lease());
    }

    #[tokio::test(start_paused = true)]
    async fn lease_is_outlasted_although_its_last_renewal_failed() {
        let (_, manager) = Scripted::start(&[]);
        let lease = manager.granted(MS * 600);
        let request = WebRequest::current_or_new(&manager.registry, TimeLimit(Some(MS * 300)));
        let _added = LayerRenewal::new(&request, &lease, true);
        lease.set_renewal_error(Some(StoreError::new(StoreErrorKind::Timeout, "no reply")));
        sleep(MS * 600).await;
        assert!(request.leases.has_outlasted_a_lease());
    }

    /// Guarantee 5.
    #[tokio::test(start_paused = true)]
    async fn only_the_first_of_many_moved_parts_restarts_the_leases() {
        let (_, manager) = Scripted::start(&[]);
        let request = WebRequest::current_or_new(&manager.registry, TimeLimit::default());
        let granted = || manager.granted(MS * 30_000);
        let _added = [(); 100].map(|()| LayerRenewal::new(&request, &granted(), true));
        let schedule = &manager.renewal_schedule;
        let next_id = || schedule.insert(&granted().state, RenewPolicy::default(), 0);
        let first_id = next_id();
        for _ in 0..1_000 {
            drop(request.leases.renew_for(MS * 60_000));
            sleep(MS * 10).await;
        }
        assert_eq!(next_id() - first_id, 101);
    }
}
