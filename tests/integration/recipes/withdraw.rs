use lock_runtime::redis_lock;

#[redis_lock(key = "account:<id>", ttl = "30s", wait = "5s", max_hold = "2m", on_cancel = finish)]
async fn withdraw(pool: Pool, request: String, id: i64, cents: i64) -> anyhow::Result<i64> {
    tokio::task::spawn_blocking(move || run_transaction(&pool, &request, id, cents)).await?
}
