//! A borrowed transaction of sqlx is refused, unless the caller holds the lock.

use lock_runtime::__private::is_borrowed_transaction_type as is_refused;
use lock_runtime::redis_lock;
use sqlx::{PgConnection, PgPool, PgTransaction, query, query_scalar};

use crate::assert_fails;
use crate::bank::{ACCOUNT, Bank, Statement, outcome};

#[redis_lock(key = "account:<id>", ttl = "30s", wait = "20s")]
async fn increment(transaction: &mut PgTransaction<'_>, id: i64) -> anyhow::Result<i64> {
    let read = query_scalar("SELECT balance FROM accounts WHERE id = $1");
    let balance: i64 = read.bind(id).fetch_one(&mut **transaction).await?;
    let write = query("UPDATE accounts SET balance = $1 WHERE id = $2");
    let write = write.bind(balance + 1).bind(id);
    write.execute(&mut **transaction).await?;
    Ok(balance + 1)
}

async fn deposit(pool: PgPool, id: i64) -> anyhow::Result<i64> {
    let mut transaction = pool.begin().await?;
    let balance = increment(&mut transaction, id).await?;
    transaction.commit().await?;
    Ok(balance)
}

#[tokio::test]
async fn call_fails_before_its_body() {
    let bank = Bank::open().await;
    let call = bank.spawn(deposit(bank.pool.clone(), ACCOUNT));
    assert_fails(outcome(call).await, "borrows a database transaction");
    assert_eq!(bank.history().await, [0; 0]);
}

/// Follows the advice in the error.
#[tokio::test]
async fn lock_around_the_transaction_loses_no_increment() {
    #[redis_lock(key = "account:<id>", ttl = "30s", wait = "20s")]
    async fn locked_deposit(pool: PgPool, id: i64) -> anyhow::Result<i64> {
        deposit(pool, id).await
    }
    let bank = Bank::open().await;
    let calls = [(); 10].map(|()| bank.spawn(locked_deposit(bank.pool.clone(), ACCOUNT)));
    for call in calls {
        outcome(call).await.unwrap();
    }
    assert_eq!(bank.history().await, Vec::from_iter(101..=110));
}

/// The manual warns of this: the second call gets the lock before the first has committed.
#[tokio::test]
async fn lock_below_the_transaction_loses_an_increment_without_an_error() {
    #[redis_lock(key = "account:<id>", ttl = "30s", wait = "20s")]
    async fn add_one(db: &mut PgConnection, id: i64) -> anyhow::Result<i64> {
        let read = query_scalar("SELECT balance FROM accounts WHERE id = $1");
        let balance: i64 = read.bind(id).fetch_one(&mut *db).await?;
        let write = query("UPDATE accounts SET balance = $1 WHERE id = $2");
        write.bind(balance + 1).bind(id).execute(db).await?;
        Ok(balance + 1)
    }
    async fn deposit(pool: PgPool) -> anyhow::Result<i64> {
        let mut tx = pool.begin().await?;
        let balance = add_one(&mut tx, ACCOUNT).await?;
        tx.commit().await?;
        Ok(balance)
    }
    let bank = Bank::open().await;
    let stall = bank.stall(Statement::Commit).await;
    let calls = [(); 2].map(|()| bank.spawn(deposit(bank.pool.clone())));
    bank.wait_until_blocked(2).await;
    drop(stall);
    for call in calls {
        assert_eq!(outcome(call).await, Ok(101));
    }
    assert_eq!(bank.history().await, [101, 101]);
}

#[test]
fn owned_transaction_is_accepted() {
    assert!(!is_refused::<PgTransaction<'_>>());
}
