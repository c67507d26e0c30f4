//! The manual's payment handler charges an order once, however its first request ends.

use std::collections::BTreeSet;
use std::sync::Mutex;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use futures_util::FutureExt as _;
use tower::ServiceExt as _;

include!("../recipes/web_payment.rs");

/// The order and idempotency key of each call that the gateway has received.
static GATEWAY_CALLS: Mutex<Vec<(u64, String)>> = Mutex::new(Vec::new());
static PAID: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

const SLOW_ORDER: u64 = 1;
/// The gateway never replies to the first call for this order.
const HUNG_ORDER: u64 = 2;
const SECOND: Duration = Duration::from_secs(1);

fn idempotency_keys(order_id: u64) -> Vec<String> {
    let calls = GATEWAY_CALLS.lock().unwrap();
    let calls = calls.iter().filter(|(id, _)| *id == order_id);
    calls.map(|(_, key)| key.clone()).collect()
}

fn is_paid(order_id: u64) -> impl Future<Output = Result<bool>> {
    std::future::ready(Ok(PAID.lock().unwrap().contains(&order_id)))
}

fn set_paid(order_id: u64) -> impl Future<Output = Result<()>> {
    PAID.lock().unwrap().insert(order_id);
    std::future::ready(Ok(()))
}

async fn charge(order_id: u64, key: &str) -> Result<()> {
    let hangs = order_id == HUNG_ORDER && idempotency_keys(order_id).is_empty();
    GATEWAY_CALLS.lock().unwrap().push((order_id, key.into()));
    if hangs {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(SECOND).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn retry_finds_the_order_paid_or_repeats_its_idempotency_key() {
    for (order_id, expected) in [
        (SLOW_ORDER, &["order-1"][..]),
        (HUNG_ORDER, &["order-2"; 2]),
    ] {
        let locks = LockManager::in_memory();
        let pay = async || {
            let request = Request::post(format!("/orders/{order_id}/pay")).body(Body::empty());
            let response = app(&locks).oneshot(request.unwrap()).await;
            response.unwrap().status()
        };
        assert_eq!(pay().now_or_never(), None);
        assert_eq!(pay().await, StatusCode::CONFLICT);
        tokio::time::sleep(61 * SECOND).await;
        assert_eq!(pay().await, StatusCode::OK);
        assert_eq!(idempotency_keys(order_id), expected);
        locks.shutdown(SECOND).await.unwrap();
    }
}
