use std::time::Duration;

async fn before(locks: &rslock::LockManager, id: u64) -> anyhow::Result<()> {
    let lock = locks.lock(format!("lock:order:{id}").as_bytes(), Duration::from_secs(30)).await?;
    println!("syncing {id}");
    locks.unlock(&lock).await;
    Ok(())
}

#[lock_runtime::redis_lock(key = "order:<id>", ttl = "30s", wait = "500ms", on_cancel = finish)]
async fn after(id: u64) -> anyhow::Result<()> {
    println!("syncing {id}");
    Ok(())
}
