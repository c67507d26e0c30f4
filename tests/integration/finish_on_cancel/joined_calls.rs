//! A request joins several locked calls, and one fails before the others have their locks. Its error
//! must not invite a retry (guarantee 4).

use axum::response::IntoResponse as _;
use futures_util::future::join_all;
use tests::locks::hold;
use tests::managers::both;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::*;

const FAILURES: [&str; 3] = ["busy", "unavailable", ""];

#[redis_lock(key = "order:<order>", ttl = TTL, manager = locks)]
async fn pay(locks: &LockManager, order: &str) -> Result<(), LockError> {
    Ok(())
}

/// Pays the orders in one request and returns the first error. A call that can succeed starts only
/// after another one has failed.
async fn pay_all(locks: &LockManager, orders: [&'static str; 3]) -> LockError {
    let (up, down) = (locks.clone(), LockManager::in_memory());
    down.faults().unwrap().go_down();
    let handler = async move {
        let has_failed = watch::Sender::new(false);
        let calls = orders.map(async |order| {
            if !FAILURES.contains(&order) {
                has_failed.subscribe().wait_for(|it| *it).await.unwrap();
            }
            let locks = if order == "unavailable" { &down } else { &up };
            let paid = pay(locks, order).await;
            has_failed.send_replace(true);
            paid
        });
        join_all(calls).await.into_iter().collect()
    };
    requests::request(locks, handler).await.unwrap_err()
}

/// Returns the status and `Retry-After` of axum and actix-web, and the gRPC code.
fn responses(error: &LockError) -> (u16, bool, Code) {
    let axum = error.clone().into_response();
    let actix = actix_web::Error::from(error.clone()).error_response();
    let status = axum.status().as_u16();
    let has_retry_after = axum.headers().contains_key("retry-after");
    assert_eq!(actix.status().as_u16(), status);
    assert_eq!(actix.headers().contains_key("retry-after"), has_retry_after);
    (status, has_retry_after, Status::from(error.clone()).code())
}

#[tokio::test]
async fn error_is_not_retryable_once_a_sibling_has_acquired_a_lock() {
    let (_server, managers) = both().await;
    for locks in &managers {
        let _busy = hold(locks.lock("order:busy", TTL)).await;
        for (failure, status, code) in [
            ("busy", 409, Code::FailedPrecondition),
            ("unavailable", 500, Code::Internal),
            ("", 500, Code::Internal),
        ] {
            for position in 0..3 {
                let mut orders = ["0", "1", "2"];
                orders[position] = failure;
                let error = pay_all(locks, orders).await;
                assert_eq!(responses(&error), (status, false, code), "{orders:?}");
                assert!(!error.is_retryable(), "{orders:?}");
                assert_eq!(error.held(), Some(Duration::ZERO), "{orders:?}");
            }
        }
    }
}

#[tokio::test]
async fn request_in_which_every_call_has_failed_can_be_retried() {
    let locks = LockManager::in_memory();
    let _busy = hold(locks.lock("order:busy", TTL)).await;
    for (failure, expected) in [
        ("busy", (409, true, Code::Aborted)),
        ("unavailable", (503, true, Code::Unavailable)),
        ("", (400, false, Code::InvalidArgument)),
    ] {
        let error = pay_all(&locks, [failure; 3]).await;
        // The lock of another request does not count.
        pay_all(&locks, [failure, "1", "2"]).await;
        assert_eq!(responses(&error), expected, "{failure:?}");
        assert_eq!(error.held(), None, "{failure:?}");
    }
}

/// The clone outlives its request, and must not keep a shutdown waiting for it.
#[tokio::test]
async fn clone_of_the_error_changes_too() {
    let locks = LockManager::in_memory();
    let busy = hold(locks.lock("order:busy", TTL)).await;
    let (sender, clone) = oneshot::channel();
    let in_handler = locks.clone();
    let handler = async move {
        let error = pay(&in_handler, "busy").await.unwrap_err();
        assert!(error.is_retryable());
        sender.send(error.clone()).unwrap();
        pay(&in_handler, "1").await
    };
    requests::request(&locks, handler).await.unwrap();
    let clone = clone.await.unwrap();
    assert!(!clone.is_retryable());
    drop(busy);
    locks.shutdown(Duration::ZERO).await.unwrap();
}
