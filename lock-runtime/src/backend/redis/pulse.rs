//! One timer for all requests of a busy connection.
//!
//! Each request has a time limit, and nearly all are answered long before it. A timer for each would be set and taken back in
//! vain, under a lock that all threads of the runtime share. So a busy connection has a *pulse*. A request waits for its answer or
//! for the next beat, and only one that sees a beat sets a timer of its own.
//!
//! Why this is right: a request relies on the pulse only while the timer of the next beat is set, and that beat comes before its
//! first time limit. The pulse ends with a beat, so no request is left without a timer.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::sleep;

/// Beats in one response timeout. The first time limit of a request is after a third of it.
const BEATS: u32 = 8;
/// So many requests start the pulse, and keep it going for one more beat. Fewer are cheaper with a timer each.
const BUSY: usize = 32;

#[derive(Default)]
pub(super) struct Pulse {
    is_beating: AtomicBool,
    /// Since the last beat.
    requests: AtomicUsize,
    start: Notify,
    beat: Notify,
}

impl Pulse {
    /// Counts a request. Gives what is ready at the next beat, if there will be one.
    pub(super) fn next_beat(&self) -> Option<Notified<'_>> {
        // First: it is ready at any beat from here on, and so at the last one.
        let beat = self.beat.notified();
        let requests = self.requests.fetch_add(1, Ordering::Relaxed);
        if self.is_beating.load(Ordering::SeqCst) {
            return Some(beat);
        }
        if requests >= BUSY {
            self.start.notify_one();
        }
        None
    }

    /// Beats whenever the connection is busy, without an end.
    pub(super) async fn run(&self, response_timeout: Duration) {
        loop {
            self.start.notified().await;
            while self.requests.swap(0, Ordering::Relaxed) >= BUSY {
                let _beat = Beat::announce(self);
                sleep(response_timeout / BEATS).await;
            }
        }
    }
}

/// A beat that requests rely on. It comes when this is dropped, so also when the runtime ends.
struct Beat<'a>(&'a Pulse);

impl<'a> Beat<'a> {
    fn announce(pulse: &'a Pulse) -> Self {
        pulse.is_beating.store(true, Ordering::SeqCst);
        Self(pulse)
    }
}

impl Drop for Beat<'_> {
    fn drop(&mut self) {
        self.0.is_beating.store(false, Ordering::SeqCst);
        self.0.beat.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::{JoinHandle, yield_now};
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(800);

    async fn after(requests: usize) -> (Arc<Pulse>, JoinHandle<()>) {
        let pulse = Arc::<Pulse>::default();
        let running = Arc::clone(&pulse);
        let task = tokio::spawn(async move { running.run(TIMEOUT).await });
        for _ in 0..requests {
            assert!(pulse.next_beat().is_none(), "its timer is not set yet");
        }
        yield_now().await;
        (pulse, task)
    }

    /// Promise 5.
    #[tokio::test(start_paused = true)]
    async fn a_beat_comes_before_the_first_time_limit() {
        let (pulse, _) = after(BUSY + 1).await;
        timeout(TIMEOUT / 4, pulse.next_beat().unwrap()).await.unwrap();
    }

    /// Promise 5.
    #[tokio::test(start_paused = true)]
    async fn it_ends_with_a_beat() {
        let (pulse, task) = after(BUSY + 1).await;
        let beat = pulse.next_beat().unwrap();
        task.abort();
        timeout(TIMEOUT / 4, beat).await.unwrap();
        assert!(pulse.next_beat().is_none());
    }

    /// Promise 8: an idle process is not woken.
    #[tokio::test(start_paused = true)]
    async fn a_quiet_connection_has_none() {
        assert!(after(2).await.0.next_beat().is_none());
        let (pulse, _) = after(BUSY + 1).await;
        sleep(TIMEOUT / 4).await;
        assert!(pulse.next_beat().is_none());
    }

    /// Promise 5.
    #[tokio::test(start_paused = true)]
    async fn requests_that_come_one_by_one_start_it_too() {
        let (pulse, _) = after(0).await;
        for _ in 0..=BUSY {
            assert!(pulse.next_beat().is_none());
            yield_now().await;
        }
        assert!(pulse.next_beat().is_some());
    }
}
