use futures_util::FutureExt;
use lock_runtime::redis_lock;
use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

#[redis_lock(key = "leader", ttl = "10s", max_hold = Duration::MAX, wait = Duration::MAX,
             on_lost = cancel, on_cancel = finish)]
async fn lead(node: Arc<Node>, stop: CancellationToken) -> anyhow::Result<()> {
    // The leader stops only between steps.
    while !stop.is_cancelled() {
        let work = AssertUnwindSafe(node.do_one_step()).catch_unwind();
        timeout(Duration::from_secs(30), work)
            .await?
            .map_err(|_| anyhow::anyhow!("a step panicked"))??;
    }
    Ok(())
}

async fn run_node(node: Arc<Node>, stop: CancellationToken) {
    while let Some(Err(error)) = stop
        .run_until_cancelled(lead(node.clone(), stop.clone()))
        .await
    {
        eprintln!("not the leader: {error}");
        sleep(Duration::from_secs(1)).await;
    }
}
