#![allow(unused)]

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop};

#[deny(unused_must_use)]
async fn f(locks: &LockManager) -> Result<(), LockError> {
    locks.lock("o", Duration::from_secs(30)).acquire(OnDrop::Release).await?;
    Ok(())
}

fn main() {}
