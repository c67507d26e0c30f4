use lock_runtime::{LockError, LockManager};

/// Returns `false` if the list was incomplete, so that locks may remain.
async fn clear_locks_of(locks: &LockManager, dead_owner: &str, pattern: &str) -> Result<bool, LockError> {
    let found = locks.list(pattern).most(100_000).await?;
    for lock in &found.locks {
        for holder in &lock.holders {
            // A retained key records finished work, so it is not stale.
            if holder.owner() == Some(dead_owner) && !holder.is_kept() {
                locks.remove(&lock.key, holder.token()).await?;
            }
        }
    }
    Ok(found.are_all)
}
