//! Limits the undos that cleanups send to each server.
//!
//! A proxy that answers with errors keeps accepting calls while its server is down, and each call
//! leaves a cleanup. If each cleanup retried only by its own timer, the retries would grow with the
//! length of the outage. So a retry also needs one of a few *permits*. The permits of
//! failed retries return one at a time, or all together as soon as any undo succeeds.
//!
//! A few cleanups never run out of permits. A backlog is retried at a fixed rate while the server
//! fails, and as fast as the server replies once it has recovered.
//!
//! That alone can fill the server's queue until a proxy times out again, so that new calls fail and
//! leave more cleanups. So behind a proxy that has timed out, the permit of a retry that succeeds
//! slowly returns only after a pause.
//!
//! Slowness is measured against the server's fastest reply ever, so that distance alone causes no
//! pause. A shard still causes one if it is much farther away than another shard of the proxy, or than
//! before a failover.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use crate::util::collections::LiveMap;
use crate::util::mutex::lock;

/// The most retries in flight. More would delay new calls on a server that has just recovered.
const RETRY_PERMITS: usize = 8;
/// The interval at which the permits of failed retries return.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a slow retry, as a multiple of its excess time. It leaves at least one of the
/// [`RETRY_PERMITS`] in use on average.
const PAUSE_FACTOR: u32 = 7;
/// The longest such pause, because a stall that has delayed the reply may be over.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A separate [`Throttle`] for each server of a backend, so that one that is down cannot delay the
/// cleanup on the others.
pub(crate) struct Throttles {
    max_concurrent: usize,
    by_server: Mutex<LiveMap<usize, Weak<Throttle>>>,
}

impl Throttles {
    /// `max_concurrent` is the limit of concurrent undos for one server.
    pub(crate) fn new(max_concurrent: usize) -> Self {
        Self {
            max_concurrent,
            by_server: Mutex::default(),
        }
    }

    /// Returns the throttle for a [server](crate::backend::Backend::server_of). It exists only while
    /// it is in use.
    pub(super) fn of(&self, server: usize) -> Arc<Throttle> {
        let mut by_server = lock(&self.by_server);
        if let Some(throttle) = by_server.get(&server).and_then(Weak::upgrade) {
            return throttle;
        }
        let throttle = Arc::new(Throttle {
            undos: Semaphore::new(self.max_concurrent),
            retries: Arc::new(Semaphore::new(RETRY_PERMITS)),
            last_return: Mutex::new(Instant::now()),
            has_succeeded: Arc::default(),
        });
        by_server.retain(|_, throttle| throttle.strong_count() > 0);
        by_server.insert(server, Arc::downgrade(&throttle));
        throttle
    }
}

/// The limits of one server.
pub(super) struct Throttle {
    undos: Semaphore,
    retries: Arc<Semaphore>,
    /// When the permit of the latest failed retry returns.
    last_return: Mutex<Instant>,
    has_succeeded: Arc<Notify>,
}

impl Throttle {
    /// Returns the permits of all failed retries. Otherwise a server that fails only some commands
    /// would get fewer undos than it needs.
    pub(super) fn on_success(&self) {
        *lock(&self.last_return) = Instant::now();
        self.has_succeeded.notify_waiters();
    }

    /// Waits until another undo may be in flight.
    pub(super) async fn undo_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.undos.acquire().await.ok()
    }

    /// Waits until an undo may follow a request or an undo that has failed.
    pub(super) async fn retry_permit(self: Arc<Self>) -> Option<RetryPermit> {
        let permit = Arc::clone(&self.retries).acquire_owned().await.ok()?;
        Some(RetryPermit {
            _permit: permit,
            taken: Instant::now(),
            throttle: self,
        })
    }
}

/// Allows one retry. Dropping it admits the next one.
pub(super) struct RetryPermit {
    _permit: OwnedSemaphorePermit,
    taken: Instant,
    throttle: Arc<Throttle>,
}

impl RetryPermit {
    /// Returns the permit of a retry that has succeeded, after a pause if it took longer than
    /// `slow_after`.
    pub(super) fn return_after_success(self, slow_after: Duration) {
        let excess = self.taken.elapsed().saturating_sub(slow_after);
        if !excess.is_zero() {
            tokio::spawn(async move {
                sleep(MAX_PAUSE.min(excess * PAUSE_FACTOR)).await;
                drop(self);
            });
        }
    }

    /// Returns the permit of a failed retry, one interval after the previous such permit. If the keys
    /// have moved to the server of another throttle, the failure says nothing about this one.
    pub(super) fn return_later(self, current: &Arc<Throttle>) {
        if !Arc::ptr_eq(&self.throttle, current) {
            return;
        }
        let at = {
            let mut last_return = lock(&self.throttle.last_return);
            *last_return = Instant::now().max(*last_return) + RETRY_INTERVAL;
            *last_return
        };
        let has_succeeded = Arc::clone(&self.throttle.has_succeeded).notified_owned();
        tokio::spawn(async move {
            timeout_at(at, has_succeeded).await.ok();
            drop(self);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guarantee 3: after a failover, the old primary rejects the first undo of its whole backlog.
    #[tokio::test(start_paused = true)]
    async fn permit_returns_immediately_if_the_keys_have_moved() {
        let (throttles, began) = (Throttles::new(1), Instant::now());
        let (old, new) = (throttles.of(0), throttles.of(1));
        for _ in 0..100 {
            let permit = Arc::clone(&old).retry_permit().await;
            permit.unwrap().return_later(&new);
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    /// Guarantee 5: the nodes of a Cluster are replaced over time.
    #[test]
    fn unused_throttles_are_forgotten() {
        let throttles = Throttles::new(1);
        let in_use = throttles.of(0);
        (1..100).for_each(|server| drop(throttles.of(server)));
        assert_eq!(lock(&throttles.by_server).len(), 2);
        assert!(Arc::ptr_eq(&in_use, &throttles.of(0)));
    }
}
