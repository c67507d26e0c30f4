use lock_runtime::{LockError, LockGuard, LockManager};
use std::time::Duration;

async fn claim_shard(locks: &LockManager, shards: u32) -> Result<(u32, LockGuard), LockError> {
    loop {
        for shard in 0..shards {
            let lock = locks.lock(format!("shard:{shard}"), Duration::from_secs(30)).renew();
            if let Some(guard) = lock.try_acquire().await? {
                return Ok((shard, guard));
            }
        }
        // The shard of a killed process stays locked until its ttl expires.
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}
