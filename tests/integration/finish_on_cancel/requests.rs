//! Which requests are finished, what a shutdown does with them, and what is logged.

use std::future::pending;
use std::pin::pin;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use lock_runtime::{Key, OnDrop, StoreErrorKind};
use tests::locks::hold;
use tests::poll::poll_once;
use tower::{Layer as _, Service as _, service_fn};
use tracing::Instrument as _;

use super::*;

type Outcome = Result<(), LockError>;

/// Returns the response future of `handler` under the layer, as a server gets it.
pub(super) fn request<F>(locks: &LockManager, handler: F) -> impl Future<Output = Outcome> + use<F>
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let service = service_fn(|handler: F| handler);
    locks
        .layer()
        .finish_on_cancel()
        .layer(service)
        .call(handler)
}

fn checkout(locks: &LockManager, shop: &Arc<Shop>) -> impl Future<Output = Outcome> + use<> {
    let shop = Arc::clone(shop);
    request(locks, async move { shop.checkout(7).await })
}

/// Drops a request whose handler is suspended, and returns `true` if that has dropped the handler.
fn is_dropped(locks: &LockManager, handler: BoxFuture<'static, Outcome>) -> bool {
    let alive = Arc::new(());
    let in_handler = Arc::clone(&alive);
    let handler = async move {
        let outcome = handler.await;
        drop(in_handler);
        outcome
    };
    assert!(request(locks, handler).now_or_never().is_none());
    Arc::strong_count(&alive) == 1
}

#[redis_lock(key = "feed", ttl = TTL, renew, on_cancel = release)]
async fn long_poll(work: impl Future<Output = Outcome>) -> Outcome {
    work.await
}

#[tokio::test]
async fn request_without_a_lock_is_dropped() {
    let locks = LockManager::in_memory();
    assert!(is_dropped(&locks, pending().boxed()));
    locks.shutdown(Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn request_that_waits_for_its_first_lock_is_dropped() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let held = hold(locks.lock("stock", TTL)).await;
    let in_handler = Arc::clone(&shop);
    let waiter = async move { in_handler.reserve_stock().await };
    assert!(is_dropped(&locks, waiter.boxed()));
    assert_eq!(
        locks.snapshot().waiting,
        [] as [lock_runtime::WaitingCall; 0]
    );
    held.release().await;
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (0, 0));
}

#[tokio::test]
async fn long_poll_with_release_is_dropped_and_frees_its_lock() {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let lock = || locks.lock("feed", TTL).renew().release_on_cancel();
    let with_guard = lock().acquire(OnDrop::Release).then(async |guard| {
        let _guard = guard?;
        pending().await
    });
    for handler in [
        long_poll(pending()).boxed(),
        lock().run(pending()).boxed(),
        with_guard.boxed(),
    ] {
        assert!(is_dropped(&locks, handler));
        wait_until_free(&locks, "feed").await;
    }
    let events = recorder.events().into_iter();
    assert_eq!(
        events.filter(|it| it.field("outcome") == "granted").count(),
        3
    );
    assert_eq!(warnings(&recorder), [""; 0]);
}

#[tokio::test]
async fn one_lock_without_release_protects_the_request() {
    #[redis_lock(key = Key::verbatim(key), ttl = TTL)]
    async fn update(key: &str) -> Outcome {
        Ok(())
    }
    // The first key re-enters the lease of the long poll.
    for key in ["feed", "order:7"] {
        let locks = LockManager::in_memory();
        let handler = long_poll(update(key).then(|_| pending()));
        assert!(!is_dropped(&locks, handler.boxed()), "{key}");
    }
}

#[tokio::test]
async fn request_with_on_cancel_hold_is_finished_and_releases_its_lock() {
    #[redis_lock(key = "order:7", ttl = TTL, on_cancel = hold)]
    async fn pay(shop: Arc<Shop>) -> Outcome {
        shop.charge_once(7).await.map(drop)
    }
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    shop.leave_when_charged(request(&locks, pay(Arc::clone(&shop))))
        .await;
    shop.let_gateway_reply();
    wait_until_free(&locks, "order:7").await;
    assert!(shop.paid.lock().unwrap().contains(&7));
}

#[tokio::test]
async fn lock_under_a_nested_layer_protects_the_outer_request() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let (inner_locks, inner_shop) = (locks.clone(), Arc::clone(&shop));
    let handler = async move {
        let payer = Arc::clone(&inner_shop);
        request(&inner_locks, async move { payer.pay(7).await.map(drop) }).await?;
        inner_shop.reserve_stock().await
    };
    shop.leave_when_charged(request(&locks, handler)).await;
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test]
async fn cancelled_wait_for_a_further_lock_is_a_warning() {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let _stock = hold(locks.lock("stock", TTL)).await;
    let (order, stock) = (locks.lock("order:7", TTL), locks.lock("stock", TTL));
    let handler = async move {
        order.acquire(OnDrop::Release).await?.release().await;
        // As a timeout inside the layer does.
        assert!(
            stock
                .wait(TTL)
                .acquire(OnDrop::Release)
                .now_or_never()
                .is_none()
        );
        Ok(())
    };
    request(&locks, handler).await.unwrap();
    assert_eq!(warnings(&recorder), ["body_cancelled"]);
}

/// The last order is busy, while the other payments wait for the gateway.
#[tokio::test(start_paused = true)]
async fn try_join_drops_the_other_calls_and_is_named_in_the_warning() {
    #[redis_lock(key = "order:<order_id>", ttl = TTL)]
    async fn pay(order_id: u64, paid: Arc<AtomicUsize>) -> Outcome {
        tokio::time::sleep(Duration::from_secs(1)).await;
        paid.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    for (stops_early, expected) in [(false, 3), (true, 0)] {
        let (recorder, _installed) = Recorder::install();
        let (locks, paid) = (LockManager::in_memory(), Arc::new(AtomicUsize::new(0)));
        let _busy = hold(locks.lock("order:4", TTL)).await;
        let payments = [1, 2, 3, 4].map(|order_id| pay(order_id, Arc::clone(&paid)));
        let handler = async move {
            if stops_early {
                try_join_all(payments).await.map(drop)
            } else {
                join_all(payments).await.into_iter().collect()
            }
        };
        assert!(request(&locks, handler).await.unwrap_err().is_busy());
        assert_eq!(paid.load(Ordering::SeqCst), expected);
        let mut events = recorder.events().into_iter();
        assert_eq!(
            events.any(|it| it.message.contains("`try_join`")),
            stops_early
        );
    }
}

#[tokio::test]
async fn moved_request_reenters_its_own_lock() {
    #[redis_lock(key = "stock", ttl = TTL)]
    async fn locked_checkout(shop: Arc<Shop>) -> Outcome {
        shop.checkout(7).await
    }
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    shop.leave_when_charged(request(&locks, locked_checkout(Arc::clone(&shop))))
        .await;
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test]
async fn shutdown_lets_only_protected_requests_acquire_more_locks() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let stock = hold(locks.lock("stock", TTL)).await;
    shop.leave_when_charged(checkout(&locks, &shop)).await;
    let mut shutdown = pin!(locks.shutdown(PATIENCE));
    assert!(poll_once(shutdown.as_mut()).is_pending());
    let rejected = checkout(&locks, &shop).await.unwrap_err();
    let cause = rejected.store_error().unwrap().kind();
    assert_eq!(cause, StoreErrorKind::ShutDown);
    shop.let_gateway_reply();
    eventually("the request waits for the stock", PATIENCE, async || {
        !locks.snapshot().waiting.is_empty()
    })
    .await;
    stock.release().await;
    shutdown.await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

/// The handler locks with another manager than that of the layer, and both wait for it.
#[tokio::test]
async fn shutdown_counts_a_request_that_is_between_two_locks() {
    let managers = [LockManager::in_memory(), LockManager::in_memory()];
    let [of_layer, of_handler] = managers.clone();
    let (resume, resumed) = tokio::sync::oneshot::channel();
    let handler = async move {
        of_handler
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await?
            .release()
            .await;
        resumed.await.unwrap();
        Ok(())
    };
    assert!(request(&of_layer, handler).now_or_never().is_none());
    for locks in &managers {
        let unfinished = locks.shutdown(Duration::ZERO).await.unwrap_err();
        assert_eq!((unfinished.requests, unfinished.held.len()), (1, 0));
        assert_eq!(
            unfinished.to_string(),
            "1 request still running; this manager holds no unexpired lock"
        );
    }
    resume.send(()).unwrap();
    for locks in &managers {
        locks.shutdown(PATIENCE).await.unwrap();
    }
}

#[tokio::test]
async fn protection_ends_when_the_handler_returns() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    shop.let_gateway_reply();
    // A server may keep the completed future.
    let mut request = pin!(checkout(&locks, &shop));
    request.as_mut().await.unwrap();
    locks.shutdown(PATIENCE).await.unwrap();
}

#[tokio::test]
async fn moved_request_keeps_its_span_and_is_logged_once() {
    let (recorder, _installed) = Recorder::install();
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let request = checkout(&locks, &shop).instrument(tracing::info_span!("request"));
    shop.leave_when_charged(request).await;
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();

    let mut events = recorder.events();
    events.retain(|event| event.field("outcome") == "request_moved");
    let [moved] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!(moved.level, tracing::Level::DEBUG);
    assert_eq!(moved.field("key"), "lock:order:7");
    let after_the_move = recorder.for_key("stock").events().remove(0);
    let spans: Vec<_> = after_the_move.spans.into_iter().map(|it| it.name).collect();
    assert_eq!(spans, ["request", "redis_lock"]);
    assert_eq!(warnings(&recorder), [""; 0]);
}

#[tokio::test]
async fn panic_is_logged_and_releases_the_lock() {
    #[redis_lock(key = "order:7", ttl = TTL)]
    async fn panics() -> Outcome {
        tokio::task::yield_now().await;
        panic!("out of paper")
    }
    for has_client in [true, false] {
        let (recorder, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        let request = request(&locks, panics());
        if has_client {
            let panic = tokio::spawn(request).await.unwrap_err().into_panic();
            assert_eq!(panic.downcast_ref(), Some(&"out of paper"));
        } else {
            assert!(request.now_or_never().is_none());
        }
        locks.shutdown(PATIENCE).await.unwrap();
        assert!(locks.inspect("order:7").await.unwrap().is_none());
        assert_eq!(warnings(&recorder), ["request_unfinished"]);
        recorder
            .wait_for(|it| it.message.ends_with("it panicked"))
            .await;
    }
}

#[test]
fn request_that_its_runtime_drops_is_logged() {
    for (api, is_moved) in [(Api::Run, true), (Api::Guard, true), (Api::Guard, false)] {
        let (recorder, _installed) = Recorder::install();
        let (locks, shop) = (LockManager::in_memory(), Shop::new(api));
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        let mut request = Some(Box::pin(checkout(&locks, &shop)));
        runtime.block_on(async {
            shop.leave_when_charged(request.as_mut().unwrap()).await;
            request.take_if(|_| is_moved);
        });
        drop(runtime);
        drop(request);
        assert_eq!(warnings(&recorder), ["request_unfinished"]);
        let mut events = recorder.events().into_iter();
        assert!(
            events
                .any(|it| it.message.contains("its runtime has stopped")
                    && it.blocked_for().is_some())
        );
    }
}

/// There is no `LocalSet` to continue the request, and the panic of `spawn_local` must not escape.
#[tokio::test]
async fn actix_request_that_is_dropped_outside_a_worker_is_logged() {
    use actix_web::dev::{Service as _, Transform as _};

    let (recorder, _installed) = Recorder::install();
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Guard));
    let handler = actix_web::dev::fn_service(async |shop: Arc<Shop>| shop.checkout(7).await);
    let layer = locks.layer().finish_on_cancel();
    let service = layer.new_transform(handler).await.unwrap();
    shop.leave_when_charged(service.call(Arc::clone(&shop)))
        .await;
    assert_eq!(warnings(&recorder), ["request_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn busy_second_lock_is_a_warning_only_without_a_client() {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let _stock = hold(locks.lock("stock", TTL)).await;

    let shop = Shop::new(Api::Attribute);
    shop.let_gateway_reply();
    let error = checkout(&locks, &shop).await.unwrap_err();
    assert!(error.is_busy());
    let response = axum::response::IntoResponse::into_response(error);
    assert!(
        !response.headers().contains_key("retry-after"),
        "the order has been charged"
    );
    assert_eq!(warnings(&recorder), [""; 0]);

    let shop = Shop::new(Api::Attribute);
    assert!(checkout(&locks, &shop).now_or_never().is_none());
    shop.let_gateway_reply();
    tokio::time::sleep(TTL / 2).await;
    assert_eq!(shop.totals(), (1, 0));
    assert_eq!(warnings(&recorder), ["request_busy"]);
}

/// The handler tries its second lock twice, but the request is reported only once.
#[tokio::test(start_paused = true)]
async fn unavailable_second_lock_is_reported_once_and_only_without_a_client() {
    for (has_left, expected) in [
        (false, &["unavailable", "unavailable"][..]),
        (true, &["unavailable", "request_busy", "unavailable"]),
    ] {
        let (recorder, _installed) = Recorder::install();
        let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
        let in_handler = Arc::clone(&shop);
        let mut response = Box::pin(request(&locks, async move {
            assert!(in_handler.checkout(7).await.unwrap_err().is_unavailable());
            in_handler.reserve_stock().await
        }));
        assert!(poll_once(response.as_mut()).is_pending());
        locks.faults().unwrap().go_down();
        shop.let_gateway_reply();
        if has_left {
            drop(response);
        } else {
            assert!(response.await.unwrap_err().is_unavailable());
        }
        locks.shutdown(TTL).await.unwrap();
        assert_eq!(shop.totals(), (1, 0));
        assert_eq!(warnings(&recorder), expected);
    }
}

#[tokio::test]
async fn max_hold_frees_the_lock_of_a_moved_request_that_hangs() {
    #[redis_lock(key = "order:7", ttl = "100ms", renew, max_hold = "200ms")]
    async fn hangs() -> Outcome {
        pending().await
    }
    let locks = LockManager::in_memory();
    tokio::time::pause();
    assert!(!is_dropped(&locks, hangs().boxed()));
    let next = hold(locks.lock("order:7", TTL).wait(TTL)).await;
    next.release().await;
    let unfinished = locks.shutdown(Duration::ZERO).await.unwrap_err();
    assert_eq!(unfinished.requests, 1);
}
