#![allow(warnings)]

use lock_runtime::{LockError, redis_lock};
// The macro sees only the name.
use tracing::instrument as transactional;

#[redis_lock(key = "stock:<sku>", ttl = "30s")]
#[transactional]
async fn sell(sku: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
