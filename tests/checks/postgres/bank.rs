//! A database with two accounts, in which a test can stall a statement.

use std::env;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lock_runtime::LockManager;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, PgPool, PgTransaction, query_scalar, raw_sql};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::relay::Relay;

/// Longer than any step takes on a busy machine, and shorter than the recipe's ttl.
pub const PATIENCE: Duration = Duration::from_secs(25);

/// The account on which statements stall. Its balance starts at 100, like that of account 8.
pub const ACCOUNT: i64 = 7;

pub type Call = JoinHandle<anyhow::Result<i64>>;

#[derive(Clone, Copy)]
pub enum Statement {
    Select,
    Update,
    Commit,
}

pub struct Bank {
    /// The application's pool, which has two connections.
    pub pool: PgPool,
    pub locks: LockManager,
    name: String,
    observer: PgPool,
}

impl Bank {
    /// Creates a separate database and key prefix.
    pub async fn open() -> Self {
        static BANKS: AtomicU32 = AtomicU32::new(0);
        let name = format!("bank{}", BANKS.fetch_add(1, Ordering::Relaxed));
        let server: PgConnectOptions = env::var("DATABASE_URL").unwrap().parse().unwrap();
        let admin = PgPool::connect_with(server.clone()).await.unwrap();
        let create = AssertSqlSafe(format!("CREATE DATABASE {name}"));
        raw_sql(create).execute(&admin).await.unwrap();

        let connect = |size| {
            let options = PgPoolOptions::new().max_connections(size);
            options.connect_with(server.clone().database(&name))
        };
        let (pool, observer) = (connect(2).await.unwrap(), connect(3).await.unwrap());
        let schema = raw_sql(include_str!("schema.sql"));
        schema.execute(&observer).await.unwrap();
        let locks = manager(&name, &env::var("REDIS_URL").unwrap()).await;
        Self {
            pool,
            locks,
            name,
            observer,
        }
    }

    /// Returns the same bank as another host sees it, and that host's relays to the database and
    /// to Redis.
    pub async fn behind_relays(&self) -> (Self, Relay, Relay) {
        let options = PgConnectOptions::clone(&self.pool.connect_options());
        let port = options.get_port();
        let database = Relay::start(move || TcpStream::connect(("127.0.0.1", port))).await;
        let socket = env::var("REDIS_URL").unwrap().replace("unix://", "");
        let redis = Relay::start(move || UnixStream::connect(socket.clone())).await;
        let pool = PgPool::connect_with(options.port(database.port));
        let bank = Self {
            pool: pool.await.unwrap(),
            locks: manager(&self.name, &format!("redis://127.0.0.1:{}", redis.port)).await,
            name: self.name.clone(),
            observer: self.observer.clone(),
        };
        (bank, database, redis)
    }

    pub fn spawn(&self, call: impl Future<Output = anyhow::Result<i64>> + Send + 'static) -> Call {
        let locks = self.locks.clone();
        tokio::spawn(async move { locks.scope(call).await })
    }

    /// Blocks this statement until the returned transaction is dropped.
    pub async fn stall(&self, statement: Statement) -> PgTransaction<'static> {
        let sql = match statement {
            Statement::Select => "LOCK TABLE accounts",
            Statement::Update => "SELECT FROM accounts WHERE id = 7 FOR UPDATE",
            Statement::Commit => "SELECT pg_advisory_xact_lock(7)",
        };
        let mut transaction = self.observer.begin().await.unwrap();
        raw_sql(sql).execute(&mut *transaction).await.unwrap();
        transaction
    }

    /// Returns the number of statements that are blocked in the database.
    pub async fn blocked(&self) -> i64 {
        let sql = "SELECT count(*) FROM pg_stat_activity
                   WHERE datname = current_database() AND wait_event_type = 'Lock'";
        query_scalar(sql).fetch_one(&self.observer).await.unwrap()
    }

    pub async fn wait_until_blocked(&self, statements: i64) {
        eventually(async || self.blocked().await == statements).await;
    }

    /// Waits until this many calls are queued for a lock, or one has passed it and is blocked
    /// behind the stalled statement.
    pub async fn wait_until_queued(&self, calls: usize) {
        eventually(async || {
            let snapshot = self.locks.snapshot();
            let is_queued = !snapshot.held.is_empty() && snapshot.waiting.len() == calls;
            is_queued || self.blocked().await > 1
        })
        .await;
    }

    /// Waits for the account's lock to expire, which must take at most `limit`.
    pub async fn wait_until_unlocked(&self, limit: Duration) {
        let key = format!("account:{ACCOUNT}");
        let poll = async {
            while self.locks.inspect(&key).await.unwrap().is_some() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let result = timeout(limit + PATIENCE, poll).await;
        result.expect("the account stays locked");
    }

    /// Returns the balance after each committed update, once no statement is running.
    pub async fn history(&self) -> Vec<i64> {
        let running = "SELECT count(*) FROM pg_stat_activity
                       WHERE datname = current_database() AND backend_type = 'client backend'
                       AND state <> 'idle' AND pid <> pg_backend_pid()";
        let running = || query_scalar::<_, i64>(running).fetch_one(&self.observer);
        eventually(async || running().await.unwrap() == 0).await;
        let history = query_scalar("SELECT balance FROM history ORDER BY position");
        history.fetch_all(&self.observer).await.unwrap()
    }
}

async fn manager(bank: &str, url: &str) -> LockManager {
    let builder = LockManager::builder()
        .prefix(format!("{bank}:"))
        .connect_timeout(PATIENCE)
        .response_timeout(PATIENCE);
    builder.connect(url).await.unwrap()
}

/// Returns the balance that a call has left, or its error.
pub async fn outcome(call: Call) -> Result<i64, String> {
    let joined = timeout(PATIENCE, call).await.expect("the call hangs");
    joined.unwrap().map_err(|error| error.to_string())
}

pub async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let result = timeout(PATIENCE, poll).await;
    result.expect("the condition never held");
}
