use lock_runtime::{Key, LockError, lock_key, redis_lock};

#[redis_lock(key = Key::verbatim("invoices:<id>"), ttl = "30s")]
async fn invoice(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn stock(sku: &str) -> Key {
    lock_key!("{{shop:7}}:stock:<sku>")
}

fn main() {}
