//! `give_up_after`: when the time starts, and what happens to a request that exceeds it.

use std::future::pending;

use futures_util::FutureExt as _;
use tokio::time::sleep;
use tower::{Layer as _, Service as _, service_fn};

use super::*;

const LIMIT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

type Outcome = Result<(), LockError>;

/// Returns the response future of `handler` under a layer with this limit, or with the default.
fn request<F>(
    locks: &LockManager,
    limit: Option<Duration>,
    handler: F,
) -> impl Future<Output = Outcome> + use<F>
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let mut layer = locks.layer().finish_on_cancel();
    if let Some(limit) = limit {
        layer = layer.give_up_after(limit);
    }
    layer.layer(service_fn(|handler: F| handler)).call(handler)
}

fn checkout(shop: &Arc<Shop>) -> impl Future<Output = Outcome> + use<> {
    let shop = Arc::clone(shop);
    async move { shop.checkout(7).await }
}

#[redis_lock(key = "order:7", ttl = TTL)]
async fn hangs() -> Outcome {
    pending().await
}

async fn is_locked(locks: &LockManager) -> bool {
    locks.inspect("order:7").await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn time_starts_when_the_client_leaves() {
    let locks = LockManager::in_memory();
    let client = tokio::time::timeout(3 * LIMIT, request(&locks, Some(LIMIT), hangs()));
    client.await.unwrap_err();
    sleep(LIMIT.saturating_sub(SECOND)).await;
    assert_eq!(locks.snapshot().held.len(), 1);
    sleep(2 * SECOND).await;
    locks.shutdown(Duration::ZERO).await.unwrap();
    assert!(is_locked(&locks).await);
}

#[tokio::test(start_paused = true)]
async fn request_with_the_highest_limit_runs_for_as_long_as_it_needs() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let response = request(&locks, Some(Duration::MAX), checkout(&shop)).now_or_never();
    assert!(response.is_none());
    sleep(30 * 24 * 3600 * SECOND).await;
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn zero_limit_drops_the_request_when_its_client_leaves() {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let response = request(&locks, Some(Duration::ZERO), hangs()).now_or_never();
    assert!(response.is_none());
    locks.shutdown(SECOND).await.unwrap();
    assert_eq!(warnings(&recorder), ["request_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn limit_can_be_set_after_grpc() {
    let locks = LockManager::in_memory();
    let layer = locks.layer().finish_on_cancel().grpc().give_up_after(LIMIT);
    let mut service = layer.layer(service_fn(|_| hangs()));
    let response = service.call(hyper::Request::new(String::new()));
    assert!(response.now_or_never().is_none());
    assert!(is_locked(&locks).await);
    locks.shutdown(LIMIT + SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nested_layer_does_not_continue_a_request_that_was_given_up() {
    for inner_limit in [None, Some(LIMIT)] {
        let (recorder, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        let inner_locks = locks.clone();
        let inner = async move { request(&inner_locks, inner_limit, hangs()).await };
        assert!(request(&locks, Some(LIMIT), inner).now_or_never().is_none());
        locks.shutdown(LIMIT + SECOND).await.unwrap();
        assert_eq!(warnings(&recorder), ["request_unfinished"]);
    }
}

#[tokio::test(start_paused = true)]
async fn body_with_on_cancel_finish_outlives_its_request() {
    #[redis_lock(key = "order:7", ttl = TTL, on_cancel = finish)]
    async fn pay(shop: Arc<Shop>) -> Outcome {
        shop.charge_once(7).await.map(drop)
    }
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let response = request(&locks, Some(LIMIT), pay(Arc::clone(&shop))).now_or_never();
    assert!(response.is_none());
    let unfinished = locks.shutdown(2 * LIMIT).await.unwrap_err();
    assert_eq!((unfinished.requests, unfinished.held.len()), (0, 1));
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(shop.paid.lock().unwrap().contains(&7));
}

/// Guarantee 8. The request acquires its lock in one runtime, and is dropped in another.
#[test]
fn request_that_moves_to_a_runtime_without_timers_is_finished() {
    let builder = tokio::runtime::Builder::new_current_thread;
    let complete = builder().enable_all().build().unwrap();
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let (finish, finished) = tokio::sync::oneshot::channel();
    let in_handler = Arc::clone(&shop);
    let handler = async move {
        finish.send(in_handler.pay(7).await?).unwrap();
        Ok(())
    };
    let mut request = Box::pin(request(&locks, Some(LIMIT), handler));
    complete.block_on(shop.leave_when_charged(&mut request));
    let is_paid = builder().build().unwrap().block_on(async {
        drop(request);
        shop.let_gateway_reply();
        finished.await
    });
    assert_eq!(is_paid, Ok(true));
}
