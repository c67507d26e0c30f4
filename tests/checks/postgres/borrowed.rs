//! A borrowed transaction of each supported driver is refused, unless the caller holds the lock.

use lock_runtime::__private::is_borrowed_transaction_type as is_refused;
use lock_runtime::redis_lock;
use sqlx::{PgPool, PgTransaction, query, query_scalar};

use crate::assert_fails;
use crate::bank::{ACCOUNT, Bank, outcome};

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

/// The generated code calls this function. Using it directly needs no server for each driver.
#[test]
fn transaction_of_each_driver_is_recognized() {
    assert!(is_refused::<&mut tokio_postgres::Transaction<'_>>());
    assert!(is_refused::<&deadpool_postgres::Transaction<'_>>());
    assert!(is_refused::<&sea_orm::DatabaseTransaction>());
    assert!(is_refused::<&mut mysql_async::Transaction<'_>>());
    assert!(!is_refused::<PgTransaction<'_>>());
    assert!(!is_refused::<&mut sqlx::PgConnection>());
    assert!(!is_refused::<&sea_orm::DatabaseConnection>());
}
