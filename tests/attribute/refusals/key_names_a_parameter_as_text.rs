#![allow(warnings)]

use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "order:#id", ttl = "30s")]
async fn spring(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "/orders/:id", ttl = "30s")]
async fn route(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "order:$id", ttl = "30s")]
async fn shell(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "order:%s", ttl = "30s")]
async fn printf(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "order:id", ttl = "30s")]
async fn bare(id: u64) -> Result<(), LockError> {
    Ok(())
}

// The literal text may be intentional.
#[redis_lock(key = "order:<'#id'>", ttl = "30s")]
async fn text(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
