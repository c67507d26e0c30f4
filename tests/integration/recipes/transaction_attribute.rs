use lock_runtime::redis_lock;

#[redis_lock(key = "stock:<sku>", ttl = "30s", wait = "5s", max_hold = "2m", on_cancel = finish)]
async fn sell(sku: i64) -> anyhow::Result<()> {
    sell_in_transaction(sku).await
}

#[transactional]
async fn sell_in_transaction(sku: i64) -> anyhow::Result<()> {
    take_one_from_stock(sku).await
}
