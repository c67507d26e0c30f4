#![allow(warnings)]

use lock_runtime::{LockError, redis_lock};

struct Order {
    id: u64,
}

#[redis_lock(key = "order:{id}", ttl = "30s")]
async fn copied_from_format(order: &Order) -> Result<(), LockError> {
    let id = order.id;
    Ok(())
}

#[redis_lock(key = "#orderId", ttl = "30s")]
async fn copied_from_spring(order_id: u64, amount: u64) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "{jobs}:leader", ttl = "30s")]
async fn hash_tag(order: &Order) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
