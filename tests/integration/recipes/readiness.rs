use lock_runtime::{LockManager, redis_lock};

#[redis_lock(key = "probe:<instance>", ttl = "10s", manager = locks,
             or_else = |error| error.is_busy())]
async fn is_ready(locks: &LockManager, instance: &str) -> bool {
    true
}
