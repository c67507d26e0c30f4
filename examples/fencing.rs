//! Uses a fencing token to reject a write from a holder that stalled until its lease expired.
//!
//! A lock cannot stop a paused process from resuming after its lease has expired. A fencing token
//! increases with every acquisition, so the database can reject writes from an earlier holder. A
//! quorum of independent servers does not support fencing tokens.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_runtime::{LockManager, redis_lock, set_global_manager};
use rusqlite::{Connection, OptionalExtension, Params};
use tokio::sync::{Mutex, oneshot};

const REJECTED: &str = "the item is unknown, or a later holder has written to its row";

/// Sells `quantity` items, and returns how many are left.
///
/// A retry gets a higher token, so fencing does not prevent a repeated sale. If callers retry,
/// record each order as the `inventory` example does.
///
/// `stall` and the short ttl are only for the demonstration.
#[redis_lock(key = "stock:<sku>", ttl = "1s", wait = "10s", fenced, lease = lock, on_cancel = finish)]
async fn sell(
    database: Database,
    sku: &'static str,
    quantity: u32,
    stall: impl Future<Output = ()> + Send + 'static,
) -> Result<u32> {
    let fence = i64::try_from(lock.fence().context("the lock is not `fenced`")?)?;

    // The read stores the token too, so the row rejects earlier holders from here on.
    let read = "UPDATE stock SET fence = ?2 WHERE sku = ?1 AND fence <= ?2 RETURNING available";
    let row = database.query(read, (sku, fence)).await?;
    let available = row.context(REJECTED)?;
    println!("token {fence}: selling {quantity} of {available}");
    let left = available.checked_sub(quantity).context("sold out")?;

    // Checking `lock.is_lost()` is not enough, because the process can stall right after the check.
    stall.await;

    let write = "UPDATE stock SET available = ?3, fence = ?2 WHERE sku = ?1 AND fence <= ?2
                 RETURNING available";
    let row = database.query(write, (sku, fence, left)).await?;
    row.context(REJECTED)
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().init(); // shows warnings about lost locks
    let builder = LockManager::builder().prefix("example:");
    let locks = if let Ok(url) = env::var("REDIS_URL") {
        builder.connect(&url).await?
    } else {
        // Remove this fallback in production: in-memory locks do not exclude other processes.
        println!("Locks are in memory. Set REDIS_URL to use Redis.");
        builder.build_in_memory()
    };
    set_global_manager(locks.clone())?;
    let database = Database::create()?;

    // The first seller stalls between its read and its write.
    let (report_stall, stalled) = oneshot::channel();
    let (resume, resumed) = oneshot::channel();
    let first = tokio::spawn(sell(database.clone(), "teapot", 10, async {
        report_stall.send(()).ok();
        resumed.await.ok();
    }));
    stalled.await.ok();

    // The second seller acquires the lock when the first lease expires.
    let second = sell(database.clone(), "teapot", 30, async {}).await;
    resume.send(()).ok();
    let first = first.await?.map_err(|error| error.to_string());
    // Waits for the calls whose callers have left, and for pending releases.
    locks.shutdown(Duration::from_secs(5)).await?;

    println!("the second sale leaves {}", second?);
    println!("the stalled sale returns {first:?}");
    let left = database.query("SELECT available FROM stock", ()).await?;
    ensure!(
        first == Err(REJECTED.into()) && left == Some(70),
        "the database has not rejected the late write"
    );
    println!("70 are still in stock. Without fencing, the late write would have made that 90.");
    Ok(())
}

#[derive(Clone)]
struct Database(Arc<Mutex<Connection>>);

impl Database {
    fn create() -> Result<Self> {
        let connection = Connection::open_in_memory()?;
        connection.execute_batch(
            "CREATE TABLE stock (
                 sku TEXT PRIMARY KEY, available INTEGER NOT NULL, fence INTEGER NOT NULL DEFAULT 0
             );
             INSERT INTO stock (sku, available) VALUES ('teapot', 100);",
        )?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    /// Runs a statement to its end, and returns its value, or `None` if no row matches.
    async fn query(
        &self,
        sql: &'static str,
        params: impl Params + Send + 'static,
    ) -> Result<Option<u32>> {
        let connection = Arc::clone(&self.0).lock_owned().await;
        let query = move || connection.query_one(sql, params, |row| row.get(0));
        Ok(tokio::task::spawn_blocking(query).await?.optional()?)
    }
}
