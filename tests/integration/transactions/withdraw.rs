#[redis_lock(key = "account:<id>", ttl = "30s", wait = "5s", on_lost = cancel, on_cancel = hold)]
async fn withdraw(pool: &Pool, request: &str, id: u64, cents: i64) -> Result<i64, AppError> {
    let mut db = pool.get()?;
    let transaction = db.transaction()?; // rolled back if dropped
    transaction.execute("INSERT INTO requests (id) VALUES (?1)", [request])?; // unique, so a duplicate fails
    let left = balance(&transaction, id)? - cents;
    transaction.execute("UPDATE accounts SET balance = ?1 WHERE id = ?2", (left, id))?;
    approved(id, left).await?; // a lost lease cancels the body here
    transaction.commit()?; // still under the lock
    Ok(left)
}
