#![allow(unused)]

use lock_runtime::{Key, LockError, lock_key, redis_lock};

fn stock(sku: &str) -> Key {
    lock_key!("stock:<sku>")
}

#[redis_lock(key = stock(sku), verbatim, ttl = "30s")]
async fn sell(sku: &str) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
