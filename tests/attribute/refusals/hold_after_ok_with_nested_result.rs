use lock_runtime::{LockError, redis_lock};

type Payment = Result<u64, String>;

#[redis_lock(key = "payment:<id>", ttl = "30s", hold_after_ok = "10m")]
async fn pay(id: u64) -> Result<Payment, LockError> {
    Ok(Err(format!("the gateway has not answered for {id}")))
}

fn main() {}
