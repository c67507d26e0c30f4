use lock_runtime::{LockError, LockManager, OnDrop};
use std::time::Duration;
use tokio::runtime::Handle;

fn compact(runtime: &Handle, locks: &LockManager, index: &Index) -> Result<(), LockError> {
    let lock = locks
        .lock("index", Duration::from_secs(30))
        .max_hold(Duration::from_hours(1));
    let guard = runtime.block_on(lock.acquire(OnDrop::Hold))?;
    index.compact();
    runtime.block_on(guard.release());
    Ok(())
}
