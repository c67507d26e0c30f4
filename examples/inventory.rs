//! Locks all items of an order atomically.
//!
//! ```text
//! cargo run --example inventory                    keep the locks in memory
//! REDIS_URL=redis://127.0.0.1/ cargo run ...       keep the locks in Redis
//! ```
//!
//! One order lists a teapot and then cups, and another lists cups and then a teapot. Locking their
//! items one by one could deadlock. The `for` option acquires all keys or none.

use std::env;
use std::process::ExitCode;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock, set_global_manager};
use shop::Shop;

#[path = "support/inventory/load.rs"]
mod load;
#[path = "support/inventory/shop.rs"]
mod shop;

struct Order {
    id: u64,
    lines: Vec<Line>,
}

struct Line {
    sku: &'static str,
    quantity: i64,
}

/// Sells every line of an order, or nothing. Orders that have no item in common run concurrently.
///
/// `{stock}` is a hash tag. In Redis Cluster, keys that are locked together must be in the same
/// slot.
///
/// A second call for the same order sells it again. If callers retry, check for the order's sales
/// under the lock, as the `checkout` example does.
#[redis_lock(key = "{stock}:<line.sku>", for line in &order.lines, ttl = "10s", wait = "30s")]
async fn place_order(shop: &Shop, order: &Order) -> Result<(), AppError> {
    shop.sell(order).await
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{0} is sold out")]
    SoldOut(&'static str),
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

async fn run() -> support::Result {
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(std::io::stderr)
        .init();

    // In production, use `LockManager::from_env()`, which fails without REDIS_URL. In-memory locks
    // do not exclude other processes.
    let locks = match env::var("REDIS_URL") {
        Ok(url) => LockManager::connect(&url).await?,
        Err(_) => LockManager::in_memory(),
    };
    set_global_manager(locks.clone())?;

    let result = load::run().await;

    // Wait for pending releases before the process exits.
    locks.shutdown(Duration::from_secs(5)).await?;
    result
}

#[tokio::main]
async fn main() -> ExitCode {
    support::exit_code(run().await)
}
