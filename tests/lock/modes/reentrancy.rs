//! Re-entrancy: a nested call for a key that its caller holds re-enters the lease, or fails
//! immediately.

mod causes;
mod concurrent_nested_calls;
mod executors;
mod nesting;
mod outage;
mod release;
mod renewal;
mod retention;
mod unpolled_calls;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::managers::patient_behind_a_proxy;
use tests::proxy::Proxy;
use tests::server::RedisServer;

const TTL: Duration = Duration::from_mins(1);

/// Counts the bodies that are running, and panics if two overlap.
#[derive(Clone, Default)]
struct OverlapCheck(Arc<AtomicUsize>);

impl OverlapCheck {
    async fn run_briefly(&self) {
        assert_eq!(
            self.0.fetch_add(1, Ordering::SeqCst),
            0,
            "two nested calls ran concurrently"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[redis_lock(key = "order:<id>", ttl = "10s", manager = locks, lease = lock)]
async fn inner(locks: &LockManager, id: u64, overlap: &OverlapCheck) -> Result<String, LockError> {
    overlap.run_briefly().await;
    Ok(lock.token().to_owned())
}

/// Returns a server, a proxy, and two managers: one connects through the proxy, and one is in
/// memory.
async fn both() -> (RedisServer, Proxy, [LockManager; 2]) {
    let (server, proxy, redis) = patient_behind_a_proxy().await;
    (server, proxy, [redis, LockManager::in_memory()])
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks, lease = lock)]
async fn outer(
    locks: &LockManager,
    id: u64,
    overlap: &OverlapCheck,
) -> Result<(String, String), LockError> {
    let outer_token = lock.token().to_owned();
    Ok((outer_token, inner(locks, id, overlap).await?))
}
