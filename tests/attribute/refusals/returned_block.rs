#![allow(unused)]

use futures_util::future::{BoxFuture, FutureExt};
use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn returns_early(id: u64) -> BoxFuture<'static, Result<u64, LockError>> {
    if id == 0 {
        return async move { Ok(0) }.boxed();
    }
    async move { Ok(id) }.boxed()
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn in_a_branch(id: u64) -> BoxFuture<'static, Result<u64, LockError>> {
    if id == 0 { async move { Ok(0) }.boxed() } else { async move { Ok(id) }.boxed() }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn chained(id: u64) -> impl Future<Output = Result<u64, LockError>> {
    async move { id }.map(Ok)
}

#[tracing::instrument]
#[redis_lock(key = "order:<id>", ttl = "30s")]
fn instrumented(id: u64) -> BoxFuture<'static, Result<u64, LockError>> {
    async move { Ok(id) }.boxed()
}

#[redis_lock(key = "order:<id>", ttl = "30s", on_cancel = finish)]
fn borrows(id: &u64) -> impl Future<Output = Result<u64, LockError>> {
    async move { Ok(*id) }
}

fn main() {}
