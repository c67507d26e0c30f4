use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "hook:<id>", key = "wallet:<w>", ttl = "30s", hold_after_ok = "10m")]
async fn credit(id: u64, w: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
