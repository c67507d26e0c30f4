#![allow(unused)]

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};

const TTL: Duration = Duration::from_secs(30);

#[redis_lock(key = name, ttl = "30s")]
async fn attribute(name: &str) -> Result<(), LockError> {
    Ok(())
}

fn parameter(locks: &LockManager, name: &str) {
    locks.lock(name, TTL);
}

fn local(locks: &LockManager, name: String) {
    locks.lock(name.as_str(), TTL);
}

fn several(locks: &LockManager, names: Vec<&str>) {
    locks.lock_all(names, TTL);
}

fn main() {}
