use lock_runtime::{LockError, redis_lock};
use std::time::Duration;

#[redis_lock(key = "leader", ttl = "10s", renew, wait = Duration::MAX, on_lost = cancel)]
async fn lead(node: &Node) -> Result<(), LockError> {
    node.do_leader_work().await;
    Ok(())
}

async fn run_node(node: &Node) {
    loop {
        if let Err(error) = lead(node).await {
            eprintln!("not the leader: {error}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
