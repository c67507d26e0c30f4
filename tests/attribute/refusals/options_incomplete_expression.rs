use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = id.pow(2 + ), ttl = "30s")]
async fn f(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
