#![allow(unused)]

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};

const TTL: Duration = Duration::from_secs(30);

#[redis_lock(key = format!("stock:{sku}"), ttl = "30s")]
async fn formatted(sku: &str) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = id, ttl = "30s")]
async fn number(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn blocks(locks: &LockManager, name: String, names: Vec<String>) {
    locks.lock(&name, TTL);
    locks.lock_all(names, TTL);
}

fn main() {}
