//! Two concurrent calls for one order exclude each other. A call for another order is not affected.

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock, set_global_manager};

#[redis_lock(key = "order:<order_id>", ttl = "30s")]
async fn sync_order(order_id: u64) -> Result<(), LockError> {
    // The work must end within the ttl, and be safe to repeat.
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), LockError> {
    tracing_subscriber::fmt().init(); // shows warnings about lost locks
    let locks = if let Ok(url) = std::env::var("REDIS_URL") {
        let builder = LockManager::builder().prefix("example:");
        builder.connect(&url).await?
    } else {
        // Remove this fallback in production: in-memory locks do not exclude other processes.
        println!("Locks are in memory. Set REDIS_URL to use Redis.");
        LockManager::in_memory()
    };
    set_global_manager(locks)?;

    let (first, second, other) = tokio::join!(sync_order(1), sync_order(1), sync_order(2));
    println!("order 1: {first:?}\norder 1: {second:?}\norder 2: {other:?}");
    let results = [first, second, other].map(|result| result.map_err(|error| error.kind()));
    assert_eq!(results, [Ok(()), Err(LockErrorKind::Busy), Ok(())]);
    Ok(())
}
