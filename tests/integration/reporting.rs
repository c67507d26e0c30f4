//! Events, spans and metrics have the documented names and fields.
//!
//! These tests cover guarantee 4 unless they name another one.

mod blocked_subscriber;
mod ending_thread;
mod formatting;
mod lock_events;
mod lock_metrics;
mod logger;
mod opposite_orders;
mod panicking_subscriber;
mod queued_events;
mod refused_calls;
mod repeated_prefix;
mod spans;
mod test_output;
mod ttl_share;
mod warnings;

use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::PATIENCE;
use tests::locks::hold;

#[redis_lock(key = "order:<id>", ttl = "10s", manager = locks, tag = "trace-9")]
async fn work(locks: &LockManager, id: u64, seconds: u64) -> Result<(), LockError> {
    tracing::info!("in the body");
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(())
}

/// Waits until the manager's thread has queued the events of the losses that it has found.
///
/// `is_lost()` becomes `true` before that. The thread runs one task at a time, so it completes a
/// later release only after it has queued them.
async fn wait_until_losses_are_queued(locks: &LockManager) {
    let guard = hold(locks.lock("later", PATIENCE)).await;
    // Outside a runtime, the release is left to the manager's thread.
    thread::spawn(|| drop(guard)).join().unwrap();
    // The harness's timer does not exist in a forked child.
    let deadline = Instant::now() + PATIENCE;
    while !locks.snapshot().releasing.is_empty() {
        assert!(Instant::now() < deadline, "the release does not end");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
