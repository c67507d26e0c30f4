use lock_runtime::redis_lock;

async fn request_rebuild(site: &Site) -> anyhow::Result<()> {
    let wanted = site.increment_version().await?;
    rebuild_up_to(site, wanted).await
}

#[redis_lock(key = "rebuild:<site.id>", ttl = "30s", max_hold = "20m", on_lost = cancel,
             wait = "1h")]
async fn rebuild_up_to(site: &Site, wanted: u64) -> anyhow::Result<()> {
    if site.built_version().await? < wanted {
        // Read this before the work, so that a later request causes another run.
        let version = site.version().await?;
        site.rebuild().await?;
        site.set_built_version(version).await?;
    }
    Ok(())
}
