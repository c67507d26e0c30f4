#![allow(warnings)]

use std::pin::Pin;

use futures_util::stream::{Empty, Stream};
use lock_runtime::{LockError, redis_lock};
use tokio::task::{JoinHandle, JoinSet};

#[redis_lock(key = "o:<id>", ttl = "30s")]
async fn task(id: u64) -> Result<JoinHandle<u64>, LockError> {
    Ok(tokio::spawn(async move { id }))
}

#[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| panic!())]
async fn future(id: u64) -> impl Future<Output = u64> {
    async move { id }
}

#[redis_lock(key = "o:<id>", ttl = "30s")]
async fn stream(id: u64) -> Result<impl Stream<Item = u64>, LockError> {
    Ok(futures_util::stream::iter([id]))
}

#[redis_lock(key = "o", ttl = "30s")]
async fn join_set() -> Result<JoinSet<()>, LockError> {
    Ok(JoinSet::new())
}

#[redis_lock(key = "o", ttl = "30s")]
async fn stream_in_a_tuple() -> Result<(u8, u8, u8, Empty<u8>), LockError> {
    Ok((1, 2, 3, futures_util::stream::empty()))
}

#[redis_lock(key = "o", ttl = "30s")]
async fn future_and_stream<W: Future + Stream>(work: W) -> Result<W, LockError> {
    Ok(work)
}

type Later<T> = Pin<Box<dyn Future<Output = T> + Send>>;

#[redis_lock(key = "o:<id>", ttl = "30s", on_lost = cancel)]
async fn behind_an_alias(id: u64) -> Result<Option<Later<u64>>, LockError> {
    Ok(Some(Box::pin(async move { id })))
}

struct S;

#[async_trait::async_trait]
trait T {
    async fn f(&self, id: u64) -> Result<JoinHandle<u64>, LockError>;
}

#[async_trait::async_trait]
impl T for S {
    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn f(&self, id: u64) -> Result<JoinHandle<u64>, LockError> {
        Ok(tokio::spawn(async move { id }))
    }
}

fn main() {}
