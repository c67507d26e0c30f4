#![allow(unused)]

use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "o:<id>", ttl = "30s", fenced, guard = lock)]
async fn f(id: u64) -> Result<(), LockError> {
    Ok(())
}

// Other libraries use `lease` for the ttl.
#[redis_lock(key = "o:<id>", lease = "30s")]
async fn g(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
