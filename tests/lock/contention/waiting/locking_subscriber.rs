//! A `tracing` subscriber may be slow or acquire locks, so no event is emitted while the local
//! queue's mutex is held.

use std::task::{Context, Waker};
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::PATIENCE;
use tests::locks::hold;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Layer, SubscriberExt};

use super::{TTL, spawn_waiter};

/// Tries to acquire the lock on each event, and forwards the event's outcome.
struct LockingLayer {
    locks: LockManager,
    reported: std::sync::mpsc::Sender<String>,
}

impl<S: Subscriber> Layer<S> for LockingLayer {
    fn on_event(&self, event: &Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        let mut call = Box::pin(self.locks.lock("order:1", TTL).acquire(OnDrop::Release));
        drop(call.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        let mut outcome = String::new();
        event.record(
            &mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
                if field.name() == "outcome" {
                    outcome = format!("{value:?}");
                }
            },
        );
        self.reported.send(outcome).ok();
    }
}

/// Covers guarantee 8 (no panics, no secrets).
#[test]
fn tracing_subscriber_that_locks_on_a_max_hold_event_does_not_deadlock() {
    let (reported, reports) = std::sync::mpsc::channel();
    let (done, is_done) = std::sync::mpsc::channel();
    // Run on a separate thread, so that a deadlock fails the test with a timeout instead of
    // hanging it.
    std::thread::spawn(move || {
        let locks = LockManager::in_memory();
        let layer = LockingLayer {
            locks: locks.clone(),
            reported,
        };
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::dispatcher::with_default(&Dispatch::new(subscriber), || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().start_paused(true).build().unwrap();
            runtime.block_on(async {
                let most = Duration::from_millis(700);
                let ttl = Duration::from_millis(300);
                let hung = hold(locks.lock("order:1", ttl).renew().max_hold(most)).await;
                let guard = spawn_waiter(&locks, Duration::from_secs(10))
                    .await
                    .unwrap()
                    .unwrap()
                    .0;
                done.send((hung.is_lost(), guard.is_lost())).unwrap();
            });
        });
    });
    let ended = is_done
        .recv_timeout(PATIENCE)
        .expect("the subscriber does not deadlock");
    assert_eq!(ended, (true, false));
    assert!(reports.iter().any(|outcome| outcome.contains("max_hold")));
}
