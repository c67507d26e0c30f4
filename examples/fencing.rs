//! Uses a fencing token to reject a write from a process that stalled until its lease expired.
//!
//! ```text
//! cargo run --example fencing                      start a temporary redis-server
//! REDIS_URL=redis://127.0.0.1/ cargo run ...       use this server, Sentinel group or Cluster
//! ```
//!
//! A lock cannot stop a paused process from resuming after its lease has expired. A fencing token
//! increases with every acquisition, so the database can reject writes from an earlier holder. A
//! quorum of independent servers does not support fencing tokens.
//!
//! The example runs two processes and pauses the first with `kill -STOP`, so it needs a Unix
//! system.

use std::process::ExitCode;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock, set_global_manager};
use rusqlite::{Connection, OptionalExtension, params};
use scenario::call_payment_gateway;

#[path = "support/fencing.rs"]
mod scenario;

const TTL: Duration = Duration::from_secs(1);

/// Sells `quantity` items. The queries block, which is acceptable here because the process does
/// nothing else.
#[redis_lock(key = "stock:<sku>", ttl = TTL, wait = "10s", fenced, lease = lock)]
async fn sell(database: &Connection, sku: &str, quantity: i64) -> Result<(), AppError> {
    let fence = lock.fence().expect("the lock is `fenced`");

    // The read stores the token too. From here on the row rejects earlier holders, even before our
    // write.
    let read = "UPDATE stock SET fence = ?2 WHERE sku = ?1 AND fence <= ?2 RETURNING available";
    let available = database
        .query_row(read, params![sku, fence], |row| row.get(0))
        .optional()?;
    let available: i64 = available.ok_or(AppError::StaleToken)?;

    // Fencing protects the row, not the payment, which a retry repeats. Give a real gateway an
    // idempotency key, as the `checkout` example does.
    call_payment_gateway().await?;

    // Checking `lock.is_lost()` is not enough, because the process can stall right after the check.
    let write = "UPDATE stock SET available = ?2, fence = ?3 WHERE sku = ?1 AND fence <= ?3";
    match database.execute(write, params![sku, available - quantity, fence])? {
        0 => Err(AppError::StaleToken),
        _ => Ok(()),
    }
}

/// Takes the same lock without a fencing token, for comparison.
#[redis_lock(key = "stock:<sku>", ttl = TTL, wait = "10s")]
async fn sell_unfenced(database: &Connection, sku: &str, quantity: i64) -> Result<(), AppError> {
    let read = "SELECT available FROM stock WHERE sku = ?1";
    let available: i64 = database.query_row(read, [sku], |row| row.get(0))?;
    call_payment_gateway().await?;
    database.execute(
        "UPDATE stock SET available = ?2 WHERE sku = ?1",
        params![sku, available - quantity],
    )?;
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("a later lock holder has accessed this row")]
    StaleToken,
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
    #[error(transparent)]
    Gateway(#[from] std::io::Error),
}

async fn connect(url: &str, prefix: &str) -> Result<LockManager, LockError> {
    // By default Redis keeps the token counter for a week. Keep that default in a service.
    let builder = LockManager::builder()
        .prefix(prefix)
        .fence_expiry(Duration::from_secs(60));
    let locks = builder.connect(url).await?;
    set_global_manager(locks.clone())?;
    Ok(locks)
}

fn main() -> ExitCode {
    support::exit_code(scenario::run())
}
