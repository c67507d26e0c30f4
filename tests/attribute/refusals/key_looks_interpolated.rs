#![allow(unused)]

use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "invoices:{REGION}", ttl = "30s")]
async fn constant() -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "invoices:${app.region}", ttl = "30s")]
async fn property() -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "invoices:#{@settings.region}:<id>", ttl = "30s")]
async fn bean(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
