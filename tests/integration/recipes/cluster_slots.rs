use lock_runtime::{LockError, LockManager, LockManagerBuilder, redis_lock};

fn builder() -> LockManagerBuilder {
    LockManager::builder().prefix("lock:{bank}:")
}

#[redis_lock(key = "account:<one>", key = "account:<other>", ttl = "30s", wait = "5s")]
async fn reconcile(one: u64, other: u64) -> Result<(), LockError> {
    Ok(())
}
