use lock_runtime::redis_lock;

async fn report(cache: &Cache, id: u64) -> anyhow::Result<String> {
    match cache.get(id).await? {
        Some(report) => Ok(report),
        None => fill(cache.clone(), id).await,
    }
}

#[redis_lock(key = "report:<id>", ttl = "30s", wait = "40s", on_lost = cancel, on_cancel = finish)]
async fn fill(cache: Cache, id: u64) -> anyhow::Result<String> {
    if let Some(report) = cache.get(id).await? {
        return Ok(report);
    }
    let report = build_report(id).await?;
    cache.set(id, &report).await?;
    Ok(report)
}
