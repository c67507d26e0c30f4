use lock_runtime::{redis_lock, skip};
use std::time::Duration;
use tokio::time::timeout;

#[redis_lock(key = "job:nightly-report", ttl = "10m", hold_at_least = "5m", or_else = skip)]
async fn nightly_report() -> anyhow::Result<()> {
    timeout(Duration::from_mins(5), build_report()).await?
}
