//! The events about a body or request whose caller has left.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::events::Recorder;
use tokio::task::yield_now;
use tokio::time::timeout;
use tower::{Layer as _, Service as _, service_fn};
use tracing::Level;

use super::{LEASE, assert_event};

#[redis_lock(key = "report", ttl = "10m", manager = locks)]
async fn never_ends(locks: &LockManager) -> Result<(), LockError> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn dropped_body_keeps_its_event() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    timeout(Duration::from_secs(1), never_ends(&locks))
        .await
        .unwrap_err();
    assert_event(
        &events,
        "body_cancelled",
        Level::WARN,
        LEASE,
        "held_ms repeated",
    )
    .await;
}

#[tokio::test]
async fn request_without_a_client_keeps_its_events() {
    async fn handler(locks: LockManager) -> Result<(), LockError> {
        let lock = || locks.lock("order", Duration::from_mins(10));
        let _held = lock().acquire(OnDrop::Release).await?;
        yield_now().await;
        lock().acquire(OnDrop::Release).await.unwrap_err();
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

#[tokio::test]
async fn multi_key_lock_keeps_its_fields() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let cart = locks.lock_all(["a", "b"], Duration::from_mins(10));
    drop(cart.acquire(OnDrop::Hold).await.unwrap());
    let fields = "keys key_count";
    assert_event(&events, "body_cancelled", Level::WARN, LEASE, fields).await;
}
