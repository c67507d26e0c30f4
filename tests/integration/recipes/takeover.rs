use lock_runtime::redis_lock;

#[redis_lock(key = "job:report:<day>", ttl = "30s", max_hold = "30m", on_lost = cancel,
             wait = "2h", hold_after_ok = "24h", or_else = lock_runtime::skip_done)]
async fn nightly_report(day: &str) -> anyhow::Result<()> {
    build_report(day).await
}
