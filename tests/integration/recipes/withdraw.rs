use lock_runtime::redis_lock;
use std::time::Duration;

#[redis_lock(key = "account:<id>", ttl = "30s", wait = "5s", renew, max_hold = "10m", on_cancel = finish)]
async fn withdraw(pool: Pool, request: String, id: i64, cents: i64) -> anyhow::Result<i64> {
    tokio::task::spawn_blocking(move || {
        let mut db = pool.get()?;
        db.busy_timeout(Duration::from_secs(2))?;
        let transaction = db.transaction()?; // rolled back after an error
        transaction.execute("INSERT INTO requests (id) VALUES (?1)", [request])?; // unique, so a duplicate fails
        let left = balance(&transaction, id)? - cents;
        transaction.execute("UPDATE accounts SET balance = ?1 WHERE id = ?2", (left, id))?;
        transaction.commit()?; // still under the lock
        Ok(left)
    })
    .await?
}
