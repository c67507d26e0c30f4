#![allow(warnings)]

use futures_util::future::{BoxFuture, ready};
use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn pay(id: u64) -> BoxFuture<'static, Result<u64, LockError>> {
    #[cfg(unix)]
    {
        Box::pin(ready(Ok(0)))
    }
    #[cfg(not(unix))]
    Box::pin(async move { Ok(id) })
}

fn main() {}
