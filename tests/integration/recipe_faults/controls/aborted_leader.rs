use lock_runtime::redis_lock;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

#[redis_lock(key = "leader", ttl = "10s", renew, wait = Duration::MAX, on_cancel = release)]
async fn lead(node: &Node) -> anyhow::Result<()> {
    loop {
        node.do_one_step().await?;
    }
}

async fn run_node(node: Arc<Node>, stop: CancellationToken) {
    tokio::select! {
        _ = lead(&node) => {}
        () = stop.cancelled() => {}
    }
}
