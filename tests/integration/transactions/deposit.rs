/// Called alone, this releases the lock before the caller commits.
#[redis_lock(key = "account:<id>", ttl = "30s", wait = "5s", on_cancel = hold)]
async fn add(transaction: &Transaction<'_>, id: u64, cents: i64) -> Result<(), AppError> {
    transaction.execute("UPDATE accounts SET balance = balance + ?1 WHERE id = ?2", (cents, id))?;
    Ok(())
}

/// `add` re-enters this lock, which is released after the commit.
#[redis_lock(key = "account:<id>", ttl = "30s", wait = "5s", on_cancel = hold)]
async fn deposit(pool: &Pool, request: &str, id: u64, cents: i64) -> Result<(), AppError> {
    let mut db = pool.get()?;
    let transaction = db.transaction()?;
    transaction.execute("INSERT INTO requests (id) VALUES (?1)", [request])?;
    add(&transaction, id, cents).await?;
    transaction.commit()?;
    Ok(())
}
