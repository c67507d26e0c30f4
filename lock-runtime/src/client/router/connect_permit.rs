//! The permit to connect, which makes concurrent callers open only one connection.
//!
//! Unlike `tokio::sync::Mutex`, the permit is never handed to a waiter, which may no longer be
//! polled. Its end wakes all waiters, and one of them takes it while it is polled.
//!
//! Waking them together has two costs. 1,000 callers that retry without a pause make several times as
//! many attempts as under a mutex, although one such caller alone makes far more with either design.
//! And all send on the next connection, so more fail if every connection closes after a few replies.

use std::sync::Arc;

use crate::util::sync::Notify;
use crate::util::sync::atomic::{AtomicBool, Ordering};

#[cfg(all(test, shuttle))]
mod schedules;

/// Issues one [`ConnectPermit`] at a time.
#[derive(Default)]
pub(super) struct Connecting {
    is_taken: AtomicBool,
    ended: Notify,
}

/// The right to connect. Move it to a spawned task before the next `await`, so that no caller's
/// future holds it.
pub(super) struct ConnectPermit(Arc<Connecting>);

impl Connecting {
    /// Waits for the permit, or returns the `outcome` of another caller's attempt as soon as there
    /// is one. An attempt must record its outcome before it drops its permit.
    pub(super) async fn permit_unless<T>(
        self: Arc<Self>,
        outcome: impl Fn() -> Option<T>,
    ) -> Result<ConnectPermit, T> {
        loop {
            // Both come before the check, so that no attempt can end unnoticed.
            let ended = self.ended.notified();
            let was_taken = self.is_taken.swap(true, Ordering::AcqRel);
            let permit = (!was_taken).then(|| ConnectPermit(Arc::clone(&self)));
            match (outcome(), permit) {
                (Some(outcome), _) => return Err(outcome),
                (None, Some(permit)) => return Ok(permit),
                (None, None) => ended.await,
            }
        }
    }
}

impl Drop for ConnectPermit {
    fn drop(&mut self) {
        self.0.is_taken.store(false, Ordering::Release);
        self.0.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    /// Guarantee 9.
    #[test]
    fn waiter_that_is_not_polled_does_not_get_the_permit() {
        let connecting = Arc::<Connecting>::default();
        let wait = || Arc::clone(&connecting).permit_unless(|| None::<()>);
        let permit = wait().now_or_never();
        let (mut parked, mut polled) = (pin!(wait()), pin!(wait()));
        assert!(parked.as_mut().now_or_never().is_none());
        assert!(polled.as_mut().now_or_never().is_none());
        drop(permit);
        let permit = polled.now_or_never();
        assert!(matches!(permit, Some(Ok(_))));
        assert!(parked.now_or_never().is_none());
    }

    #[test]
    fn waiter_shares_an_outcome_although_the_next_attempt_has_begun() {
        let (connecting, outcome) = (Arc::<Connecting>::default(), Cell::new(None));
        let begin = || Arc::clone(&connecting).permit_unless(|| None::<()>);
        let first = begin().now_or_never();
        let mut waiter = pin!(Arc::clone(&connecting).permit_unless(|| outcome.get()));
        assert!(waiter.as_mut().now_or_never().is_none());
        outcome.set(Some("refused"));
        drop(first);
        let _second = begin().now_or_never();
        assert!(matches!(waiter.now_or_never(), Some(Err("refused"))));
    }
}
