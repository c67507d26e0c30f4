use lock_runtime::{LockError, LockManager};
use std::time::Duration;

/// Returns `false` if another call is already queued.
async fn request_rebuild(locks: &LockManager, site: &Site) -> Result<bool, LockError> {
    let lock = |key| locks.lock(key, Duration::from_secs(30)).renew();
    let Some(queued) = lock("rebuild:queued").try_acquire().await? else {
        return Ok(false);
    };
    let running = lock("rebuild:running").wait(Duration::MAX).acquire().await?;
    queued.release().await; // before the work, so that a later request queues another run
    site.rebuild().await;
    running.release().await;
    Ok(true)
}
