use lock_runtime::{LockError, LockManager, LockManagerBuilder, redis_lock};

fn builder() -> LockManagerBuilder {
    LockManager::builder().prefix("lock:{bank}:")
}

#[redis_lock(key = "account:<from>", key = "account:<to>", ttl = "30s", wait = "5s", on_cancel = finish)]
async fn transfer(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}
