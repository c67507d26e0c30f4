//! The advice for a handler whose work continues in a spawned task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::routing::{MethodRouter, post};
use futures_util::{future::join_all, stream};
use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, redis_lock};
use tokio::{sync::mpsc, time::sleep};
use tower::ServiceExt as _;

const TTL: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_hours(1);

/// The number of updates of each order.
type Orders = Arc<[AtomicU32; 20]>;

/// Outlasts the ttl, and overwrites any concurrent update.
async fn update(order: &AtomicU32) {
    let count = order.load(SeqCst);
    sleep(TTL * 3).await;
    order.store(count + 1, SeqCst);
}

async fn lock_order(id: usize) -> Result<LockGuard, LockError> {
    let lock = LockManager::current()
        .unwrap()
        .lock(Key::verbatim(format!("order:{id}")), TTL);
    lock.max_hold(HOUR).acquire(OnDrop::Release).await
}

/// Has two requests accepted for each order, and returns the number of updates. Each client retries
/// after a 409, and leaves without reading the response's body.
async fn updates_after_40_requests(handler: MethodRouter<Orders>) -> u32 {
    let (orders, locks) = (Orders::default(), LockManager::in_memory());
    let routes = axum::Router::new()
        .route("/{id}", handler)
        .layer(locks.layer().finish_on_cancel())
        .with_state(Arc::clone(&orders));
    let clients = (0..40).map(async |client| {
        loop {
            let request = Request::post(format!("/{}", client / 2)).body(Body::empty());
            let status = routes
                .clone()
                .oneshot(request.unwrap())
                .await
                .unwrap()
                .status();
            if status.is_success() {
                return;
            }
            assert_eq!(status, StatusCode::CONFLICT);
            sleep(TTL / 3).await;
        }
    });
    join_all(clients).await;
    sleep(HOUR).await;
    orders.iter().map(|order| order.load(SeqCst)).sum()
}

#[tokio::test(start_paused = true)]
async fn task_that_feeds_a_stream_loses_no_update_if_the_client_leaves() {
    async fn progress(
        State(orders): State<Orders>,
        Path(id): Path<usize>,
    ) -> Result<Body, LockError> {
        let guard = lock_order(id).await?;
        let (sender, mut receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            sender.send(Ok::<_, !>("started")).await.ok();
            update(&orders[id]).await;
            guard.release().await
        });
        Ok(Body::from_stream(stream::poll_fn(move |cx| {
            receiver.poll_recv(cx)
        })))
    }

    assert_eq!(updates_after_40_requests(post(progress)).await, 40);
}

#[tokio::test(start_paused = true)]
async fn task_with_a_guard_applies_every_accepted_request() {
    async fn accept(
        State(orders): State<Orders>,
        Path(id): Path<usize>,
    ) -> Result<StatusCode, LockError> {
        let guard = lock_order(id).await?;
        tokio::spawn(async move {
            update(&orders[id]).await;
            guard.release().await
        });
        Ok(StatusCode::ACCEPTED)
    }

    assert_eq!(updates_after_40_requests(post(accept)).await, 40);
}

#[tokio::test(start_paused = true)]
async fn locked_task_with_wait_applies_every_accepted_request() {
    #[redis_lock(key = "order:<id>", ttl = "2m", wait = "5m", manager = locks,
                 or_else = |error| eprintln!("not applied: {error}"))]
    async fn apply(locks: LockManager, orders: Orders, id: usize) {
        update(&orders[id]).await;
    }

    async fn accept(State(orders): State<Orders>, Path(id): Path<usize>) -> StatusCode {
        tokio::spawn(apply(LockManager::current().unwrap(), orders, id));
        StatusCode::ACCEPTED
    }

    assert_eq!(updates_after_40_requests(post(accept)).await, 40);
}
