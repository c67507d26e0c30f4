use std::time::Duration;

use lock_runtime::{LockError, LockManager};

async fn f(locks: &LockManager) -> Result<(), LockError> {
    let lock = || locks.lock("o", Duration::from_secs(30));
    let _first = lock().acquire().await?;
    let _second = lock().try_acquire().await?;
    let _third = lock().await?;
    Ok(())
}

fn main() {}
