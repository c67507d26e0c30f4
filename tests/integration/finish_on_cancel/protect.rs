//! `protect` runs a future as the layer runs a request, without any framework.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use lock_runtime::{FinishOnCancelLayer, LockError, LockManager, OnDrop, Problem};
use tests::events::Recorder;
use tests::locks::hold;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::{Api, Shop, TTL, warnings};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(20);

fn open() -> (LockManager, FinishOnCancelLayer, Arc<Shop>) {
    let locks = LockManager::in_memory();
    let layer = locks.layer().finish_on_cancel().give_up_after(LIMIT);
    (locks, layer, Shop::new(Api::Attribute))
}

/// Pays, pauses without a lock, and reserves the stock.
async fn checkout(shop: Arc<Shop>) -> Result<(), LockError> {
    shop.pay(1).await?;
    sleep(2 * SECOND).await;
    shop.reserve_stock().await
}

async fn leave_after_a_second(request: impl Future) {
    assert!(timeout(SECOND, request).await.is_err(), "it ended early");
}

#[tokio::test(start_paused = true)]
async fn request_is_dropped_before_its_first_lock() {
    let (locks, layer, shop) = open();
    let held = hold(locks.lock("stock", TTL)).await;
    let own = Arc::clone(&shop);
    leave_after_a_second(layer.protect(async move { own.reserve_stock().await })).await;
    held.release().await;
    sleep(LIMIT).await;
    assert_eq!(shop.totals(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn request_that_is_dropped_during_its_first_lock_keeps_it_and_finishes() {
    let (_locks, layer, shop) = open();
    let request = || layer.protect(checkout(Arc::clone(&shop)));
    leave_after_a_second(request()).await;
    let retry = timeout(SECOND, request()).await.expect("it charges again");
    let problem = Problem::from(retry.unwrap_err());
    assert_eq!((problem.status(), problem.retry_after()), (409, Some(1)));
    shop.let_gateway_reply();
    sleep(LIMIT).await;
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn request_that_is_dropped_between_two_locks_finishes_before_shutdown_returns() {
    let (locks, layer, shop) = open();
    shop.let_gateway_reply();
    leave_after_a_second(layer.protect(checkout(Arc::clone(&shop)))).await;
    let unfinished = locks.shutdown(Duration::ZERO).await.unwrap_err();
    assert_eq!((unfinished.requests, unfinished.held.len()), (1, 0));
    let new_request = layer.protect(checkout(Arc::clone(&shop)));
    assert!(new_request.await.unwrap_err().is_unavailable());
    locks.shutdown(LIMIT).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn error_after_the_first_lock_is_not_retryable() {
    let (locks, layer, shop) = open();
    shop.let_gateway_reply();
    let _held = hold(locks.lock("stock", TTL)).await;
    let error = layer.protect(checkout(shop)).await.unwrap_err();
    assert!(error.is_busy() && !error.is_retryable(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn moved_request_is_dropped_at_the_time_limit() {
    let (events, _installed) = Recorder::install();
    let (locks, layer, shop) = open();
    leave_after_a_second(layer.protect(checkout(shop))).await;
    let moved = Instant::now();
    locks.shutdown(TTL).await.unwrap();
    assert_eq!(moved.elapsed(), LIMIT);
    assert_eq!(warnings(&events), ["request_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn panic_releases_the_lock_and_is_reported() {
    for leaves in [false, true] {
        let (events, _installed) = Recorder::install();
        let (locks, layer, _) = open();
        let lock = locks.lock("order:1", TTL);
        let request = layer.protect(async {
            let _guard = hold(lock).await;
            sleep(2 * SECOND).await;
            panic!("the handler has a bug");
        });
        if leaves {
            leave_after_a_second(request).await;
        } else {
            assert!(tokio::spawn(request).await.unwrap_err().is_panic());
        }
        locks.shutdown(LIMIT / 2).await.unwrap();
        assert!(locks.inspect("order:1").await.unwrap().is_none());
        assert_eq!(warnings(&events), ["request_unfinished"]);
    }
}

/// The inner lock protects the handler's later steps, and only the outer limit applies.
#[tokio::test(start_paused = true)]
async fn protect_inside_a_layer_is_part_of_its_request() {
    let (events, _installed) = Recorder::install();
    let (locks, layer, shop) = open();
    let service = layer.layer(service_fn(|shop: Arc<Shop>| {
        let inner = layer.clone().give_up_after(SECOND);
        async move {
            inner.protect(checkout(Arc::clone(&shop))).await?;
            shop.reserve_stock().await?;
            inner.protect(pending::<Result<(), LockError>>()).await
        }
    }));
    leave_after_a_second(service.oneshot(Arc::clone(&shop))).await;
    let moved = Instant::now();
    shop.let_gateway_reply();
    locks.shutdown(TTL).await.unwrap();
    assert_eq!((shop.totals(), moved.elapsed()), ((1, 2), LIMIT));
    assert_eq!(warnings(&events), ["request_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn nested_future_finishes_after_another_one_has_reached_its_time_limit() {
    let (locks, layer, shop) = open();
    let (inner, own) = (layer.clone(), Arc::clone(&shop));
    let handler = async move {
        own.reserve_stock().await.unwrap();
        leave_after_a_second(inner.protect(pending::<()>())).await;
        sleep(LIMIT * 2).await;
        leave_after_a_second(inner.protect(checkout(own))).await;
    };
    layer.protect(handler).await;
    shop.let_gateway_reply();
    locks.shutdown(TTL).await.unwrap();
    assert_eq!(shop.totals(), (1, 2));
}

/// Nothing polls the work in a stream that is merely kept, so it cannot finish.
#[tokio::test(start_paused = true)]
async fn shutdown_finishes_the_work_of_a_stream_only_if_the_stream_is_dropped_first() {
    for (is_dropped, totals) in [(true, (3, 3)), (false, (3, 0))] {
        let (locks, layer, shop) = open();
        let protect = |order_id| {
            let shop = Arc::clone(&shop);
            layer.protect(async move { shop.checkout(order_id).await })
        };
        let mut orders = stream::iter(1..=9).map(protect).buffer_unordered(3);
        leave_after_a_second(orders.next()).await;
        shop.let_gateway_reply();
        if is_dropped {
            drop(orders);
        }
        assert_eq!(locks.shutdown(LIMIT).await.is_ok(), is_dropped);
        assert_eq!(shop.totals(), totals);
    }
}

/// Spawns `job` from a request that has locked. `protect` is called in the new task, or else in the
/// request.
async fn spawn_from_a_request(
    layer: &FinishOnCancelLayer,
    protects_in_task: bool,
    job: impl Future<Output = Result<(), LockError>> + Send + 'static,
) -> JoinHandle<Result<(), LockError>> {
    let inner = layer.clone();
    let request = layer.protect(async move {
        let locks = LockManager::current().unwrap();
        let _guard = locks.lock("cart", TTL).acquire(OnDrop::Release).await?;
        Ok::<_, LockError>(if protects_in_task {
            tokio::spawn(async move { inner.protect(job).await })
        } else {
            tokio::spawn(inner.protect(job))
        })
    });
    request.await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn spawned_job_is_a_separate_request_only_if_its_task_calls_protect() {
    for protects_in_task in [true, false] {
        let (locks, layer, shop) = open();
        let held = hold(locks.lock("stock", TTL)).await;
        let spawn_job = || {
            let shop = Arc::clone(&shop);
            let job = async move { shop.reserve_stock().await };
            spawn_from_a_request(&layer, protects_in_task, job)
        };
        let error = spawn_job().await.await.unwrap().unwrap_err();
        assert!(error.is_busy(), "{error}");
        assert_eq!(error.is_retryable(), protects_in_task);

        let waiting = spawn_job().await;
        sleep(SECOND).await;
        waiting.abort();
        sleep(SECOND).await;
        held.release().await;
        sleep(SECOND).await;
        assert_eq!(shop.totals(), (0, usize::from(!protects_in_task)));
    }
}
