#[lock_runtime::redis_lock(key = "order:<id>", ttl = "30s", max_hold = "2m", on_cancel = finish)]
async fn sync_order(id: u64) -> anyhow::Result<()> {
    copy_to_warehouse(id).await
}
