//! Attributes below `#[redis_lock]` that rewrite a function's final async block (guarantee 6).
#![cfg_attr(snapshot_compiler, deny(warnings))]
#![allow(
    clippy::manual_async_fn,
    reason = "these signatures are the subject of the tests"
)]

use std::future::Future;
use std::time::Duration;

use futures_util::future::BoxFuture;
use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::events::Recorder;
use tracing::instrument;

type Outcome = Result<u64, LockError>;

#[async_trait::async_trait]
trait Orders {
    async fn with_err(&self, id: u64) -> Outcome;

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    #[instrument(skip(self), ret)]
    async fn with_ret(&self, id: u64) -> Outcome {
        Ok(id)
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    #[attributes::nests_async_block]
    async fn nested(&self, id: u64) -> Outcome {
        Ok(id)
    }
}

struct Shop;

#[async_trait::async_trait]
impl Orders for Shop {
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    #[instrument(skip(self), err(Debug))]
    async fn with_err(&self, id: u64) -> Outcome {
        Ok(id)
    }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
#[instrument(err)]
fn block(id: u64) -> impl Future<Output = Outcome> {
    async move { Ok(id) }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
#[instrument(err, ret)]
fn pinned(id: u64) -> BoxFuture<'static, Outcome> {
    Box::pin(async move { Ok(id) })
}

/// `unused_braces` applies only to a block on one line.
#[redis_lock(key = "order:<id>", ttl = "30s")]
#[attributes::nests_async_block]
fn nested(id: u64) -> BoxFuture<'static, Outcome> {
    Box::pin(async move { Ok(id) })
}

/// Calls a function for a free and a held lock. Returns its error, and this field of the last event.
async fn busy(call: impl AsyncFn(u64) -> Outcome, field: &str) -> (LockError, String) {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    assert_eq!(locks.scope(call(7)).await.unwrap(), 7);
    let _held = locks
        .lock("order:7", Duration::from_mins(1))
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    let error = locks.scope(call(7)).await.unwrap_err();
    assert!(error.is_busy(), "{error}");
    let event = recorder.events().pop().unwrap();
    (error, event.field(field).to_owned())
}

#[tokio::test]
async fn instrument_logs_busy_for_an_async_trait_method() {
    let (error, logged) = busy(async |id| Shop.with_err(id).await, "error").await;
    assert_eq!(logged, format!("{error:?}"));
    let (error, logged) = busy(async |id| Shop.with_ret(id).await, "return").await;
    assert_eq!(logged, format!("Err({error:?})"));
}

#[tokio::test]
async fn instrument_logs_busy_for_a_returned_block() {
    for (error, logged) in [busy(block, "error").await, busy(pinned, "error").await] {
        assert_eq!(logged, error.to_string());
    }
}

#[tokio::test]
async fn attribute_may_nest_the_block_in_its_own() {
    assert_eq!(busy(nested, "outcome").await.1, "busy");
    let method = async |id| Shop.nested(id).await;
    assert_eq!(busy(method, "outcome").await.1, "busy");
}
