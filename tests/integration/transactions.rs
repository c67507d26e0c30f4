//! Checks the advice of the manual's `orders.md` on transactions against `SQLite`.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager};
use rusqlite::{Connection, Transaction};
use tests::{PATIENCE, TempDir};

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
}

fn balance(db: &Connection, id: i64) -> Result<i64, rusqlite::Error> {
    db.query_row("SELECT balance FROM accounts WHERE id = ?1", [id], |row| {
        row.get(0)
    })
}

include!("recipes/withdraw.rs");

fn run_transaction(pool: &Pool, request: &str, id: i64, cents: i64) -> anyhow::Result<i64> {
    let mut db = pool.get()?;
    db.busy_timeout(Duration::from_secs(2))?;
    let transaction = db.transaction()?;
    transaction.execute("INSERT INTO requests (id) VALUES (?1)", [request])?;
    let left = balance(&transaction, id)? - cents;
    transaction.execute("UPDATE accounts SET balance = ?1 WHERE id = ?2", (left, id))?;
    transaction.commit()?;
    Ok(left)
}

#[redis_lock(key = "account:<id>", ttl = "30s")]
async fn add(transaction: &Transaction<'_>, id: i64, cents: i64) -> Result<(), AppError> {
    let update = "UPDATE accounts SET balance = balance + ?1 WHERE id = ?2";
    transaction.execute(update, (cents, id))?;
    Ok(())
}

/// Like an async client, this keeps its transaction in the future. `add` re-enters the lock.
#[redis_lock(key = "account:<id>", ttl = "30s", on_lost = cancel)]
async fn deposit(pool: &Pool, id: i64, cents: i64) -> Result<(), AppError> {
    let mut db = pool.get()?;
    let transaction = db.transaction()?;
    add(&transaction, id, cents).await?;
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
    Ok(transaction.commit()?)
}

/// Opens a new connection for each caller. As in most databases, it has no timeout by default.
#[derive(Clone)]
struct Pool(Arc<TempDir>);

impl Pool {
    fn get(&self) -> Result<Connection, rusqlite::Error> {
        let mut db = Connection::open(self.0.path().join("bank.sqlite"))?;
        db.busy_handler(Some(|_| true))?;
        Ok(db)
    }
}

/// Creates a database in which account 7 has a balance of 100, and opens a connection to it.
fn bank() -> (Pool, Connection) {
    let pool = Pool(tests::temp_dir().into());
    let db = pool.get().unwrap();
    db.execute_batch(
        "CREATE TABLE requests (id TEXT PRIMARY KEY);
         CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER);
         INSERT INTO accounts VALUES (7, 100)",
    )
    .unwrap();
    (pool, db)
}

/// Returns the balance that the next holder sees. This function has no `wait` option, so it fails
/// unless the lock is free.
#[redis_lock(key = "account:<id>", ttl = "30s")]
async fn read(db: &Connection, id: i64) -> Result<i64, AppError> {
    Ok(balance(db, id)?)
}

/// If the body commits its transaction before it returns, the lock also protects the data
/// (guarantee 1).
#[tokio::test]
async fn next_holder_sees_data_committed_inside_the_previous_body() {
    let (pool, other) = bank();
    let scenario = async {
        assert_eq!(withdraw(pool.clone(), "a".into(), 7, 30).await.unwrap(), 70);
        assert_eq!(read(&other, 7).await.unwrap(), 70);
        deposit(&pool, 7, 5).await.unwrap();
        assert_eq!(read(&other, 7).await.unwrap(), 75);
    };
    LockManager::in_memory().scope(scenario).await;
}

#[tokio::test]
async fn retry_after_the_commit_fails_and_changes_nothing() {
    let (pool, other) = bank();
    let scenario = async {
        for is_first in [true, false] {
            assert_eq!(
                withdraw(pool.clone(), "a".into(), 7, 30).await.is_ok(),
                is_first
            );
            assert_eq!(balance(&other, 7).unwrap(), 70);
        }
    };
    LockManager::in_memory().scope(scenario).await;
}

#[tokio::test]
async fn blocked_database_fails_the_withdrawal_and_frees_the_account() {
    let ((pool, other), locks) = (bank(), LockManager::in_memory());
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let call = locks.scope(withdraw(pool, "a".into(), 7, 30));
    let result = tests::clock::timeout(PATIENCE * 3, call).await;
    let error = result.expect("the withdrawal hangs").unwrap_err();
    assert_eq!(error.to_string(), "database is locked");
    assert_eq!(locks.scope(read(&other, 7)).await.unwrap(), 100);
}

/// A documented limit: if the caller owns the transaction, the lock is released before the caller
/// commits.
#[tokio::test]
async fn lock_is_released_before_the_callers_commit() {
    let (pool, other) = bank();
    let mut db = pool.get().unwrap();
    let scenario = async {
        let transaction = db.transaction().unwrap();
        add(&transaction, 7, 5).await.unwrap();
        assert_eq!(
            read(&other, 7).await.unwrap(),
            100,
            "the next holder should read the old balance"
        );
        transaction.commit().unwrap();
        assert_eq!(read(&other, 7).await.unwrap(), 105);
    };
    LockManager::in_memory().scope(scenario).await;
}

/// In WAL mode, the first query fixes a transaction's snapshot, as under `REPEATABLE READ`.
#[tokio::test]
async fn only_a_transaction_that_begins_after_the_lock_sees_the_previous_holder() {
    let (pool, mut db) = bank();
    db.pragma_update(None, "journal_mode", "WAL").unwrap();
    let scenario = async {
        let early = db.transaction().unwrap();
        early
            .query_row("SELECT count(*) FROM requests", [], |_| Ok(()))
            .unwrap();
        deposit(&pool, 7, 5).await.unwrap();
        assert_eq!(read(&early, 7).await.unwrap(), 100);
        drop(early);
        assert_eq!(read(&db, 7).await.unwrap(), 105);
    };
    LockManager::in_memory().scope(scenario).await;
}

/// A body that is cancelled because its lease was lost leaves no changes (guarantees 1 and 4).
#[tokio::test]
async fn lost_lease_rolls_back_the_transaction() {
    let (pool, other) = bank();
    let locks = LockManager::in_memory();
    let call = locks.scope(deposit(&pool, 7, 5));
    let lost = locks
        .faults()
        .unwrap()
        .take_away_at_poll("account:7", 2, call)
        .await;
    std::assert_matches!(lost, Err(AppError::Lock(error)) if error.kind() == LockErrorKind::Lost);
    assert_eq!(balance(&other, 7).unwrap(), 100);
    locks.scope(deposit(&pool, 7, 5)).await.unwrap();
    assert_eq!(balance(&other, 7).unwrap(), 105);
}

/// `hold_after_ok` belongs on the outermost function, which commits, with an exclusive lock.
mod hold_after_ok {
    use super::*;

    #[redis_lock(key = "account:7", ttl = "30s", hold_after_ok = "1h")]
    async fn add_once(transaction: &Transaction<'_>) -> Result<(), AppError> {
        add(transaction, 7, 5).await
    }

    #[redis_lock(key = "account:7", ttl = "30s")]
    async fn pay(db: &mut Connection, commits: bool) -> anyhow::Result<()> {
        let transaction = db.transaction()?;
        add_once(&transaction).await?;
        anyhow::ensure!(commits, "rolled back");
        Ok(transaction.commit()?)
    }

    #[redis_lock(key = "account:7", ttl = "30s", hold_after_ok = "1h")]
    async fn pay_once(db: &mut Connection, commits: bool) -> anyhow::Result<()> {
        pay(db, commits).await
    }

    #[tokio::test]
    async fn outermost_function_is_done_only_after_its_commit() {
        let ((_pool, mut db), locks) = (bank(), LockManager::in_memory());
        locks.scope(pay_once(&mut db, false)).await.unwrap_err();
        locks.scope(pay_once(&mut db, true)).await.unwrap();
        let duplicate = locks.scope(pay_once(&mut db, true)).await.unwrap_err();
        assert!(duplicate.downcast_ref().is_some_and(LockError::is_done));
        assert_eq!(balance(&db, 7).unwrap(), 105);
    }

    #[tokio::test]
    async fn inner_function_retains_the_key_after_a_rollback() {
        let ((_pool, mut db), locks) = (bank(), LockManager::in_memory());
        locks.scope(pay(&mut db, false)).await.unwrap_err();
        let retry = locks.scope(pay(&mut db, true)).await.unwrap_err();
        assert!(retry.downcast_ref().is_some_and(LockError::is_retryable));
        assert_eq!(balance(&db, 7).unwrap(), 100);
    }
}

/// A documented limit: like any other caller, a middleware commits after the lock is released.
mod transaction_middleware {
    use axum::extract::{Path, Request, State};
    use axum::middleware::{Next, from_fn_with_state};
    use axum::response::Response;
    use axum::{Router, routing::post};

    use super::*;

    struct Bank {
        db: Mutex<Connection>,
        other: Mutex<Connection>,
        /// The balance that the next holder saw before the commit.
        seen: Mutex<Option<i64>>,
    }

    fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
        mutex.lock().unwrap()
    }

    #[redis_lock(key = "account:<id>", ttl = "30s")]
    async fn pay_in(State(bank): State<Arc<Bank>>, Path(id): Path<i64>) -> Result<(), LockError> {
        lock(&bank.db)
            .execute(
                "UPDATE accounts SET balance = balance + 5 WHERE id = ?1",
                [id],
            )
            .unwrap();
        Ok(())
    }

    #[redis_lock(key = "account:<id>", ttl = "30s")]
    async fn next_holder(bank: &Bank, id: i64) -> Result<i64, LockError> {
        Ok(balance(&lock(&bank.other), id).unwrap())
    }

    async fn transaction(State(bank): State<Arc<Bank>>, request: Request, next: Next) -> Response {
        lock(&bank.db).execute_batch("BEGIN").unwrap();
        let response = next.run(request).await;
        let seen = next_holder(&bank, 7).await.unwrap();
        *lock(&bank.seen) = Some(seen);
        lock(&bank.db).execute_batch("COMMIT").unwrap();
        response
    }

    #[tokio::test]
    async fn middleware_commits_after_the_lock_is_released() {
        let (pool, other) = bank();
        let bank = Arc::new(Bank {
            db: pool.get().unwrap().into(),
            other: other.into(),
            seen: Mutex::default(),
        });
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
            .await
            .unwrap();
        let server = listener.local_addr().unwrap();
        let routes = Router::new()
            .route("/accounts/{id}", post(pay_in))
            .layer(from_fn_with_state(Arc::clone(&bank), transaction))
            .layer(LockManager::in_memory().layer())
            .with_state(Arc::clone(&bank));
        // The server stops with the test's runtime.
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let (status, _) = crate::frameworks::send(server, "POST", "/accounts/7", "").await;
        assert_eq!((status, *lock(&bank.seen)), (200, Some(100)));
        assert_eq!(balance(&lock(&bank.other), 7).unwrap(), 105);
    }
}
