//! The business logic of the checkout, on a SQLite file that all instances share. It takes no
//! locks.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rusqlite::Connection;

use crate::AppError;

/// The time from a charge to the gateway's reply.
const GATEWAY_LATENCY: Duration = Duration::from_millis(600);

#[derive(Clone)]
pub(crate) struct Shop(Arc<Mutex<Connection>>);

impl Shop {
    pub(crate) fn create(file: &Path, stock: i64) -> rusqlite::Result<Self> {
        let database = Connection::open(file)?;
        database.execute_batch(
            "PRAGMA journal_mode = WAL;
             CREATE TABLE charges (
                 order_id INTEGER NOT NULL, idempotency_key TEXT UNIQUE, calls INTEGER NOT NULL
             );
             CREATE TABLE done (order_id INTEGER NOT NULL, step TEXT NOT NULL);
             CREATE TABLE stock (available INTEGER NOT NULL);",
        )?;
        database.execute("INSERT INTO stock VALUES (?1)", [stock])?;
        Self::open(file)
    }

    pub(crate) fn open(file: &Path) -> rusqlite::Result<Self> {
        let database = Connection::open(file)?;
        database.execute_batch("PRAGMA synchronous = OFF")?;
        Ok(Self(Arc::new(Mutex::new(database))))
    }

    /// Runs a query, which continues even if this future is dropped.
    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, AppError> {
        let database = Arc::clone(&self.0);
        let blocking = move || query(&database.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(tokio::task::spawn_blocking(blocking).await??)
    }

    /// Simulates a payment gateway, which takes the money before it replies. It charges once for
    /// each idempotency key.
    pub(crate) async fn charge(&self, order_id: u64, key: String) -> Result<(), AppError> {
        let charge = "INSERT INTO charges VALUES (?1, ?2, 1)
                      ON CONFLICT DO UPDATE SET calls = calls + 1";
        self.query(move |db| db.execute(charge, (order_id, key)))
            .await?;
        tokio::time::sleep(GATEWAY_LATENCY).await;
        Ok(())
    }

    pub(crate) async fn is_done(
        &self,
        order_id: u64,
        step: &'static str,
    ) -> Result<bool, AppError> {
        self.query(move |db| {
            db.prepare("SELECT 1 FROM done WHERE order_id = ?1 AND step = ?2")?
                .exists((order_id, step))
        })
        .await
    }

    pub(crate) async fn set_done(&self, order_id: u64, step: &'static str) -> Result<(), AppError> {
        self.query(move |db| db.execute("INSERT INTO done VALUES (?1, ?2)", (order_id, step)))
            .await
            .map(drop)
    }

    /// Returns the order of each charge.
    pub(crate) async fn charges(&self) -> Result<Vec<u64>, AppError> {
        self.query(|db| {
            db.prepare("SELECT order_id FROM charges")?
                .query_map([], |row| row.get(0))?
                .collect()
        })
        .await
    }

    /// Returns the number of calls that the gateway has received, including duplicates.
    pub(crate) async fn gateway_calls(&self) -> Result<usize, AppError> {
        self.query(|db| db.query_row("SELECT sum(calls) FROM charges", [], |row| row.get(0)))
            .await
    }

    pub(crate) async fn stock(&self) -> Result<i64, AppError> {
        self.query(|db| db.query_row("SELECT available FROM stock", [], |row| row.get(0)))
            .await
    }

    /// Uses one transaction, so that a retry after a crash cannot take a second item.
    pub(crate) async fn set_stock_and_done(
        &self,
        order_id: u64,
        stock: i64,
    ) -> Result<(), AppError> {
        self.query(move |db| {
            let transaction = db.unchecked_transaction()?;
            transaction.execute("UPDATE stock SET available = ?1", [stock])?;
            transaction.execute("INSERT INTO done VALUES (?1, 'stock')", [order_id])?;
            transaction.commit()
        })
        .await
    }
}
