//! Recovery after a failover, a dead connection or a rejection: the first call that Redis can serve
//! succeeds, and no state from the outage persists.

mod blocked_runtime;
mod cleanup;
mod dead_connection;
mod endpoint_failover;
mod full_server;
mod handshake;
mod late_requests;
mod notifications_rejected;
mod silent_renewal;

use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::locks::is_tracking;

const TTL: Duration = Duration::from_mins(1);
const KEY: &str = "lock:order:1";

async fn acquire_order(locks: &LockManager) -> Result<LockGuard, LockError> {
    locks.lock("order:1", TTL).acquire(OnDrop::Release).await
}

async fn lock_and_release(locks: &LockManager) {
    assert_eq!(
        acquire_order(locks)
            .await
            .expect("the server is healthy")
            .release()
            .await,
        ReleaseOutcome::Released
    );
}

/// Drops a guard outside a runtime, so that the background thread releases it.
async fn drop_outside_runtime(guard: LockGuard) {
    tokio::task::spawn_blocking(|| std::thread::spawn(|| drop(guard)).join())
        .await
        .unwrap()
        .unwrap();
}
