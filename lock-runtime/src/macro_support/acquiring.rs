//! A call that asks for its lock: it takes it, or joins the lease that the calling body holds.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use super::reentrancy::{self, Joinable, Level};
use crate::acquire::acquire;
use crate::error::{KeptKey, LockError, LockName};
use crate::exclusive::{Exclusive, inside};
use crate::holder::Holder;
use crate::lease::LeaseRef;
use crate::observe::{self, Section};
use crate::options::LockOptions;
use crate::renewal::Renewal;

/// A future whose type is not known here, and with it not whether that is `Sync`.
pub(super) struct BoxedFuture<T>(Exclusive<Pin<Box<dyn Future<Output = T> + Send>>>);

impl<T> BoxedFuture<T> {
    pub(super) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Exclusive::new(Box::pin(future)))
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<T> {
        inside(&mut self.0).as_mut().poll(cx)
    }
}

/// An acquisition under way, and the span of its call. If it is dropped, that happens inside the span.
pub(super) struct AcquiringCall {
    acquisition: Option<BoxedFuture<Result<Arc<Level>, LockError>>>,
    span: Option<Section>,
}

impl AcquiringCall {
    /// Takes a lock that the calling body does not hold.
    pub(super) fn take(asked: LeaseRef, options: LockOptions) -> Self {
        // One that does not wait cannot be part of a circle of those who wait for each other.
        if !options.wait.is_zero() {
            watch_order(&asked);
        }
        let span = Section::new(&asked, asked.token());
        let note_body = reentrancy::note_body();
        let acquisition = async move {
            let guard = acquire(&asked, &options).await.map_err(note_body)?;
            Ok(Arc::new(Level::outermost(asked, guard)))
        };
        Self::new(acquisition, span)
    }

    /// Joins the lease that the calling body holds.
    pub(super) fn join(joinable: Joinable, asked: LeaseRef, options: LockOptions) -> Self {
        let span = Section::new(&asked, joinable.lease().token());
        let joined = async move {
            let level = join(joinable, &asked, options).await.map(Arc::new);
            // That the work is done already is no mistake.
            level.inspect_err(|error| {
                if !error.is_busy() {
                    observe::refused(error);
                }
            })
        };
        Self::new(joined, span)
    }

    fn new(
        acquisition: impl Future<Output = Result<Arc<Level>, LockError>> + Send + 'static,
        span: Section,
    ) -> Self {
        Self { acquisition: Some(BoxedFuture::new(acquisition)), span: Some(span) }
    }

    /// The lock, and the span in which the body runs.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(Arc<Level>, Section), LockError>> {
        let Some((acquisition, span)) = self.acquisition.as_mut().zip(self.span.as_ref()) else {
            // Ready once already.
            return Poll::Pending;
        };
        let answer = ready!(span.within(|| acquisition.poll(cx)));
        self.acquisition = None;
        match &answer {
            Ok(level) => span.answered("granted", Some(level.lease().token())),
            Err(error) => span.answered(observe::outcome_of(error), None),
        }
        let span = self.span.take();
        answer.map(|level| span.map(|span| (level, span))).transpose().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for AcquiringCall {
    fn drop(&mut self) {
        if let (Some(acquisition), Some(span)) = (self.acquisition.take(), &self.span) {
            span.within(|| drop(acquisition));
            span.answered("cancelled", None);
        }
    }
}

/// Notes which locks are held while this one is waited for.
fn watch_order(asked: &LeaseRef) {
    let Some(order) = asked.core().lock_order() else { return };
    let mut inversions = Vec::new();
    reentrancy::each_held(|held| {
        if Arc::ptr_eq(held.core(), asked.core()) {
            inversions.extend(order.note(held, asked));
        }
    });
    // Only now: a subscriber may call a locked function itself.
    for inversion in &inversions {
        observe::lock_order(asked, inversion);
    }
}

/// The error of a call whose work another one has done that joined the same lease: as it would be without that lease.
fn done_already(lease: &LeaseRef, asked: &LeaseRef) -> Option<LockError> {
    let (key, left) = lease.done_already(asked)?;
    let holder = Holder::kept(lease.token().as_str(), left);
    let kept = KeptKey::of(true, asked.claim().keys.len());
    let name = LockName::new(&*key, asked.site());
    let error = LockError::busy(name, Duration::ZERO, None, Some(Box::new(holder)), kept);
    Some(error.in_body(lease.granted().elapsed()))
}

/// Joins a lease that the calling body holds. No command, unless the lease is shorter than this call asks for.
async fn join(joinable: Joinable, asked: &LeaseRef, options: LockOptions) -> Result<Level, LockError> {
    let (lease, part) = (joinable.lease().clone(), joinable.part());
    let mut level = joinable.join().await.ok_or_else(|| LockError::reentrant(asked.name()))?;
    let joined = lease.now();
    let is_for_once = options.hold_after_ok.is_some();
    if let Some(error) = is_for_once.then(|| done_already(&lease, asked)).flatten() {
        return Err(error);
    }
    if lease.remaining() < asked.ttl() {
        if lease.is_past_max_hold() {
            return Err(LockError::reentrant(asked.name()));
        }
        lease.extend(asked.ttl()).await.map_err(|error| error.named(asked.name()))?;
    }
    level.begin(part, asked, is_for_once);
    // Only now that the body will run.
    if let Some(least) = options.hold_at_least {
        lease.hold_joined_until(joined + least);
    }
    if let Some(policy) = options.renew
        && let Some(renewal) = Renewal::begin(&lease, policy)
    {
        level.renew_with(renewal);
    }
    Ok(level)
}
