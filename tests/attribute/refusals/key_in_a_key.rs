#![allow(unused)]

use lock_runtime::{Key, LockError, lock_key, redis_lock};

#[redis_lock(key = "<key>", ttl = "30s")]
async fn whole(key: Key) -> Result<(), LockError> {
    Ok(())
}

fn printed(base: &Key, sku: &str) -> Key {
    lock_key!("<base:?>:stock:<sku>")
}

fn padded(base: &Key) -> Key {
    lock_key!("<base:20>")
}

fn inferred_later(base: Option<Key>) -> Key {
    let stock = |base| lock_key!("<base:?>:stock");
    stock(base)
}

fn main() {}
