//! A request does locked work, and then requests a lock with an invalid key or option. Its error
//! must not invite a retry (guarantee 4).

use axum::extract::Path;
use lock_runtime::{Key, MAX_KEY_BYTES, MAX_KEYS, OnDrop};

use super::*;
use crate::frameworks::send;

const INVALID_KEYS: [&str; 6] = [
    "blank_placeholder",
    "empty_list",
    "long_list",
    "blank_guard",
    "long_guard",
    "blank_run",
];

#[redis_lock(key = "coupon:<code>", ttl = TTL)]
async fn redeem(code: &str) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "stock:<sku>", for sku in skus, ttl = TTL)]
async fn reserve(skus: &[usize]) -> Result<(), LockError> {
    Ok(())
}

async fn invalid_call(name: &str) -> Result<(), LockError> {
    let locks = LockManager::current().unwrap();
    let long = "x".repeat(MAX_KEY_BYTES + 1);
    match name {
        "blank_placeholder" => redeem("").await,
        "empty_list" => reserve(&[]).await,
        "long_list" => reserve(&(0..=MAX_KEYS).collect::<Vec<_>>()).await,
        "blank_guard" => locks.lock("", TTL).acquire(OnDrop::Release).await.map(drop),
        "long_guard" => locks
            .lock(Key::verbatim(long), TTL)
            .acquire(OnDrop::Release)
            .await
            .map(drop),
        "blank_run" => locks.lock("", TTL).run(async { Ok(()) }).await,
        "zero_ttl" => locks
            .lock("stock", Duration::ZERO)
            .acquire(OnDrop::Release)
            .await
            .map(drop),
        "needs_run" => locks
            .lock("stock", TTL)
            .hold_after_ok(TTL)
            .acquire(OnDrop::Release)
            .await
            .map(drop),
        _ => unreachable!("{name}"),
    }
}

/// The controls are a request that has done no locked work, and the plain layer, which does not
/// know about earlier locks.
#[tokio::test]
async fn invalid_key_after_a_charge_is_a_server_error() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    shop.let_gateway_reply();
    let handler = async move |Path((pays, name)): Path<(bool, String)>| {
        if pays {
            shop.pay(7).await?;
        }
        invalid_call(&name).await
    };
    let routes = axum::Router::new().route("/{pays}/{name}", axum::routing::post(handler));
    let plain = serve_axum(routes.clone().layer(locks.layer())).await;
    let finishing = serve_axum(routes.layer(locks.layer().finish_on_cancel())).await;
    for name in INVALID_KEYS {
        let mut statuses = Vec::new();
        for (address, pays) in [(finishing, true), (finishing, false), (plain, true)] {
            statuses.push(
                send(address, "POST", &format!("/{pays}/{name}"), "")
                    .await
                    .0,
            );
        }
        assert_eq!(statuses, [500, 400, 400], "{name}");
    }
}

/// An application's own error type reads `held` to decide whether the client may retry.
#[tokio::test]
async fn error_reports_earlier_locked_work() {
    let locks = LockManager::in_memory();
    for name in INVALID_KEYS.into_iter().chain(["zero_ttl", "needs_run"]) {
        let alone = locks.scope(invalid_call(name)).await.unwrap_err();
        assert_eq!(alone.held(), None, "{name}");

        let order = || locks.lock("order:7", TTL);
        let nested = locks.scope(order().run(invalid_call(name))).await;
        let first = order();
        let later = requests::request(&locks, async move {
            first.acquire(OnDrop::Release).await?.release().await;
            invalid_call(name).await
        });
        for outcome in [nested, later.await] {
            assert!(outcome.unwrap_err().held().is_some(), "{name}");
        }
    }
}
