use lock_runtime::redis_lock;

#[redis_lock(key = "cache:<id>", ttl = "30s",
             or_else = |error| if error.is_unavailable() { Ok(None) } else { Err(error.into()) })]
async fn refresh_locked(id: u64) -> anyhow::Result<Option<u64>> {
    refresh(id).await.map(Some)
}

async fn refresh_best_effort(id: u64) -> anyhow::Result<u64> {
    match refresh_locked(id).await? {
        Some(value) => Ok(value),
        None => refresh(id).await,
    }
}
