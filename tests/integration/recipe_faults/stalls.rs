//! The examples that finish a dropped call keep their lock while its work stalls beyond the ttl
//! (guarantee 1), and free their key if the work hangs (guarantee 5).

use std::cell::Cell;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::{Router, routing::post};
use lock_runtime::{LockError, LockManager, redis_lock};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt as _;

use super::assert_documented;

// These times are in seconds since the first call.
const CALLER_LEAVES: u64 = 8;
const TTL: u64 = 30;
const STALL: u64 = 40;
const GIVE_UP_AFTER: u64 = 60;
const MAX_HOLD: u64 = 120;
const HANG: u64 = 3600;

/// Where the first run of the work stalls.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Stall {
    BeforeEffect,
    AfterEffect,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    /// The second in which a retry first got 200. Every earlier one got 409.
    retry_succeeds: u64,
    effects: u32,
}

thread_local! {
    static NEXT_STALL: Cell<Option<(Stall, u64)>> = const { Cell::new(None) };
    static EFFECTS: Cell<u32> = const { Cell::new(0) };
    static IS_PAID: Cell<bool> = const { Cell::new(false) };
}

async fn stall_at(position: Stall) {
    if let Some((_, seconds)) = NEXT_STALL.get().filter(|(at, _)| *at == position) {
        NEXT_STALL.set(None);
        sleep(Duration::from_secs(seconds)).await;
    }
}

/// A write that has no idempotency key.
async fn write() -> Result<(), LockError> {
    stall_at(Stall::BeforeEffect).await;
    EFFECTS.set(EFFECTS.get() + 1);
    stall_at(Stall::AfterEffect).await;
    Ok(())
}

async fn send(routes: Router, path: &str) -> u16 {
    let request = Request::post(path).body(String::new()).unwrap();
    routes.oneshot(request).await.unwrap().status().as_u16()
}

/// Sends a request to a handler under the layer, as the examples configure it.
async fn send_protected(routes: Router, locks: &LockManager) -> u16 {
    send(routes.layer(locks.layer().finish_on_cancel()), "/7").await
}

/// Makes a call whose work stalls, and whose caller waits for `patience` seconds. A retry arrives
/// every second from [`CALLER_LEAVES`] on. `call` returns an HTTP status.
async fn run(
    stall: (Stall, u64),
    patience: u64,
    call: impl AsyncFn(&LockManager) -> u16,
) -> Outcome {
    NEXT_STALL.set(Some(stall));
    EFFECTS.set(0);
    IS_PAID.set(false);
    let (locks, began) = (LockManager::in_memory(), Instant::now());
    let first = timeout(Duration::from_secs(patience), locks.scope(call(&locks)));
    let retries = async {
        // The half second keeps a retry from coinciding with another event.
        sleep(Duration::from_millis(CALLER_LEAVES * 1000 + 500)).await;
        loop {
            match locks.scope(call(&locks)).await {
                200 => return began.elapsed().as_secs(),
                status => assert_eq!(status, 409),
            }
            sleep(Duration::from_secs(1)).await;
        }
    };
    let (_, retry_succeeds) = tokio::join!(first, retries);
    // The first call's work ends meanwhile.
    sleep(Duration::from_secs(stall.1)).await;
    Outcome {
        retry_succeeds,
        effects: EFFECTS.get(),
    }
}

/// Asserts the outcome of a stall before and after the effect, if the caller leaves.
async fn assert_stall(retry_succeeds: u64, effects: u32, call: impl AsyncFn(&LockManager) -> u16) {
    let expected = Outcome {
        retry_succeeds,
        effects,
    };
    for position in [Stall::BeforeEffect, Stall::AfterEffect] {
        let outcome = run((position, STALL), CALLER_LEAVES, &call).await;
        assert_eq!(outcome, expected, "{position:?}");
    }
}

/// Asserts that hung work keeps its key until `max_hold`, and for at most one more ttl.
async fn assert_hang_ends_after_max_hold(call: impl AsyncFn(&LockManager) -> u16) {
    let outcome = run((Stall::BeforeEffect, HANG), CALLER_LEAVES, call).await;
    let expected = MAX_HOLD..=MAX_HOLD + TTL;
    assert!(expected.contains(&outcome.retry_succeeds), "{outcome:?}");
}

/// Asserts that a hung request whose client stays keeps its key until the layer's time limit, and for
/// at most one more ttl.
async fn assert_hang_ends_after_the_layers_limit(call: impl AsyncFn(&LockManager) -> u16) {
    let outcome = run((Stall::BeforeEffect, HANG), HANG, call).await;
    let expected = GIVE_UP_AFTER..=GIVE_UP_AFTER + TTL;
    assert!(expected.contains(&outcome.retry_succeeds), "{outcome:?}");
}

/// `requests.rs` checks that this handler and `pay_once` match the manual.
mod readme {
    use tower_http::timeout::TimeoutLayer;

    use super::*;

    type AppError = LockError;

    const TIMEOUT: u64 = 10;

    include!("../recipes/handler.rs");

    async fn set_charging(_id: i64) -> Result<Option<String>, AppError> {
        Ok((!IS_PAID.get()).then(String::new))
    }

    async fn charge(_id: i64, _idempotency_key: &str) -> Result<(), AppError> {
        write().await
    }

    async fn set_paid(_id: i64) -> Result<(), AppError> {
        IS_PAID.set(true);
        Ok(())
    }

    async fn call(locks: &LockManager) -> u16 {
        send(routes(locks), "/orders/7/pay").await
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_charges_once() {
        assert_stall(STALL, 1, call).await;
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_charges_once_although_its_client_stays() {
        let outcome = run((Stall::BeforeEffect, STALL), HANG, call).await;
        assert_eq!((outcome.retry_succeeds, outcome.effects), (STALL, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_request_frees_its_key_whether_its_client_leaves_or_stays() {
        for (patience, moved) in [(CALLER_LEAVES, CALLER_LEAVES), (HANG, TIMEOUT)] {
            let outcome = run((Stall::BeforeEffect, HANG), patience, call).await;
            // The last renewal was at most a third of the ttl before the request was dropped.
            let dropped = moved + GIVE_UP_AFTER;
            let expiry = dropped + TTL * 2 / 3..=dropped + TTL;
            assert!(expiry.contains(&outcome.retry_succeeds), "{outcome:?}");
            assert_eq!(outcome.effects, 1);
        }
    }
}

mod duplicates {
    use super::{STALL, TTL, assert_hang_ends_after_max_hold, assert_stall, write};

    include!("../recipes/duplicates.rs");

    async fn charge(_customer: u64, _request_id: &str) -> Result<(), LockError> {
        write().await
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_payment_charges_once() {
        let call = async |_: &_| status_of_payment(1, "7".to_owned()).await;
        assert_stall(STALL, 1, call).await;
    }

    #[tokio::test(start_paused = true)]
    async fn hung_payment_frees_its_key() {
        let call = async |_: &_| status_of_payment(1, "7".to_owned()).await;
        assert_hang_ends_after_max_hold(call).await;
    }

    mod control {
        use super::{TTL, assert_stall, charge};

        include!("controls/duplicates_without_renewal.rs");

        #[tokio::test(start_paused = true)]
        async fn stalled_payment_without_renewal_charges_twice() {
            let call = async |_: &_| status_of_payment(1, "7".to_owned()).await;
            assert_stall(TTL, 2, call).await;
        }
    }
}

mod checkout {
    use std::sync::Arc;

    use anyhow::Result;

    use super::*;

    include!("../recipes/checkout.rs");

    /// The example limits the call to the gateway, so the database stalls instead.
    struct Shop;

    impl Shop {
        async fn is_paid(&self, _order_id: u64) -> Result<bool> {
            let is_paid = IS_PAID.get();
            stall_at(Stall::BeforeEffect).await;
            Ok(is_paid)
        }

        async fn charge(&self, _idempotency_key: &str) -> Result<()> {
            EFFECTS.set(EFFECTS.get() + 1);
            Ok(())
        }

        async fn set_paid(&self, _order_id: u64) -> Result<()> {
            stall_at(Stall::AfterEffect).await;
            IS_PAID.set(true);
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_checkout_charges_once() {
        let routes = Router::new().route("/{order_id}", post(checkout));
        let routes = routes.with_state(Arc::new(Shop));
        let call = async |locks: &_| send_protected(routes.clone(), locks).await;
        assert_stall(STALL, 1, call).await;
        assert_hang_ends_after_the_layers_limit(call).await;
        let example = include_str!("../../../examples/checkout.rs");
        assert_documented(example, include_str!("../recipes/checkout.rs"));
    }
}

/// This shop does not recognize a retry, so the work runs again after the first run has ended.
mod order_service {
    use axum::response::{IntoResponse as _, Response};
    use lock_runtime::axum::refuse;

    use super::*;

    type AppError = LockError;
    type Receipt = ();

    include!("../recipes/order_service.rs");

    fn order_key(order_id: u64) -> lock_runtime::Key {
        lock_runtime::lock_key!("order:<order_id>")
    }

    #[derive(Clone)]
    struct Shop {
        warehouse: &'static str,
    }

    impl Shop {
        async fn cancel(&self, _order_id: u64) -> Result<(), AppError> {
            write().await
        }

        async fn sell(&self, _sku: &str) -> Result<Receipt, AppError> {
            write().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_cancellation_or_sale_does_not_overlap_its_retry() {
        let buy = async |State(shop): State<Shop>| shop.buy("teapot").await;
        for handler in [post(cancel_order), post(buy)] {
            let routes = Router::new().route("/{id}", handler);
            let routes = routes.with_state(Shop { warehouse: "north" });
            let call = async |locks: &_| match send_protected(routes.clone(), locks).await {
                204 => 200,
                status => status,
            };
            assert_stall(STALL, 2, call).await;
            assert_hang_ends_after_the_layers_limit(call).await;
        }
        let example = include_str!("../../../examples/order_service/main.rs");
        let code = example.lines().filter(|line| !line.contains("///"));
        let code = code.collect::<Vec<_>>().join("\n");
        assert_documented(&code, include_str!("../recipes/order_service.rs"));
    }
}

/// The example does not recognize a retry, so the work runs again after the first run has ended.
mod migration {
    use super::*;

    include!("../recipes/migration.rs");

    async fn copy_to_warehouse(_id: u64) -> anyhow::Result<()> {
        Ok(write().await?)
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_copy_does_not_overlap_its_retry() {
        let call = async |_: &_| match sync_order(7).await {
            Ok(()) => 200,
            Err(error) if error.downcast_ref().is_some_and(LockError::is_busy) => 409,
            Err(error) => panic!("{error}"),
        };
        assert_stall(STALL, 2, call).await;
        assert_hang_ends_after_max_hold(call).await;
        let page = include_str!("../../../lock-runtime/docs/migrating.md");
        assert_documented(page, include_str!("../recipes/migration.rs"));
    }
}
