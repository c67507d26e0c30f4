//! The events that 33711a5 added. It added no metrics or alert rules.

use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tokio::task::yield_now;
use tower::{Layer as _, Service as _, service_fn};
use tracing::Level;

use super::telemetry_408c863::{LEASE, assert_event};

#[tokio::test]
async fn request_without_a_client_keeps_its_events() {
    async fn handler(locks: LockManager) -> Result<(), LockError> {
        let lock = || locks.lock("order", Duration::from_secs(600));
        let _held = lock().acquire().await?;
        yield_now().await;
        lock().acquire().await.unwrap_err();
        panic!("on purpose")
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let mut service = locks.layer().finish_on_cancel().layer(service_fn(handler));
    assert!(service.call(locks.clone()).now_or_never().is_none());
    assert_event(&events, "request_moved", Level::DEBUG, LEASE, "").await;
    assert_event(&events, "request_busy", Level::WARN, LEASE, "").await;
    assert_event(&events, "request_unfinished", Level::WARN, LEASE, "").await;
}

#[tokio::test]
async fn body_without_a_caller_keeps_its_event() {
    #[redis_lock(key = "report", ttl = "10m", on_cancel = finish)]
    async fn panics() -> Result<(), LockError> {
        yield_now().await;
        panic!("on purpose")
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    assert!(locks.scope(panics()).now_or_never().is_none());
    assert_event(&events, "body_unfinished", Level::WARN, LEASE, "").await;
}
