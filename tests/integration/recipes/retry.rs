use backon::{ExponentialBuilder, Retryable};
use lock_runtime::{LockError, redis_lock};
use std::time::Duration;
use tokio::time::timeout;

#[redis_lock(key = "invoice:<id>", ttl = "20s", hold_after_ok = "1h", on_cancel = finish,
             or_else = lock_runtime::skip_done)]
async fn send_once(id: u64) -> anyhow::Result<()> {
    // Give the provider the id as its idempotency key.
    timeout(Duration::from_secs(8), send_invoice(id)).await?
}

async fn send_with_retries(id: u64) -> anyhow::Result<()> {
    (|| send_once(id))
        .retry(
            ExponentialBuilder::default()
                .with_jitter()
                .with_max_times(5),
        )
        .when(|error| error.downcast_ref().is_some_and(LockError::is_retryable))
        .notify(|error, pause| eprintln!("retrying in {pause:?}: {error}"))
        .await
}
