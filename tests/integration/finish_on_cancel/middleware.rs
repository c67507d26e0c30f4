//! The position of timeouts and concurrency limits. `with_layers` is the manual's example.

use axum::body::Body;
use axum::extract::{Path, Request};
use futures_util::FutureExt as _;
use tower::ServiceExt as _;

use super::{Api, Arc, PATIENCE, Recorder, Shop, eventually, serve_axum, warnings};
use crate::frameworks::send;

include!("../recipes/middleware_order.rs");

fn routes(shop: &Arc<Shop>) -> Router {
    let shop = Arc::clone(shop);
    let checkout = async move |Path(order_id)| shop.checkout(order_id).await;
    Router::new().route("/{order_id}", axum::routing::post(checkout))
}

async fn post(app: &Router, order_id: u64) -> StatusCode {
    let request = Request::post(format!("/{order_id}")).body(Body::empty());
    let response = app.clone().oneshot(request.unwrap()).await;
    response.unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn timeout_outside_the_layer_responds_and_lets_the_request_finish() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let app = with_layers(routes(&shop), &locks);
    assert_eq!(post(&app, 7).await, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(post(&app, 7).await, StatusCode::CONFLICT);
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn timeout_inside_the_layer_drops_the_handler_and_is_named_in_the_warning() {
    for api in [Api::Attribute, Api::Run] {
        let (recorder, _installed) = Recorder::install();
        let (locks, shop) = (LockManager::in_memory(), Shop::new(api));
        let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, PATIENCE);
        let app = routes(&shop)
            .layer(timeout)
            .layer(locks.layer().finish_on_cancel());
        assert_eq!(post(&app, 7).await, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(post(&app, 7).await, StatusCode::CONFLICT);
        assert_eq!(post(&app, 8).await, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(shop.totals(), (2, 0));
        assert_eq!(warnings(&recorder), ["body_cancelled"; 2]);
        let advice = "move timeout middleware outside";
        let warning = recorder.wait_for(|it| it.message.contains(advice)).await;
        assert_eq!(warning.blocked_for(), super::TTL.checked_sub(PATIENCE));
    }
}

#[tokio::test]
async fn concurrency_limit_counts_moved_requests_only_inside_the_layer() {
    for (is_inside, expected) in [(true, 100), (false, 120)] {
        let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
        let app = if is_inside {
            with_layers(routes(&shop), &locks)
        } else {
            let app = routes(&shop).layer(locks.layer().finish_on_cancel());
            app.layer(GlobalConcurrencyLimitLayer::new(100))
        };
        for order_id in 0..120 {
            // Each client leaves after the first poll, in which a free lock in memory is granted.
            let request = tokio::task::unconstrained(post(&app, order_id));
            assert_eq!(request.now_or_never(), None);
        }
        shop.let_gateway_reply();
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(shop.totals(), (expected, expected));
    }
}

/// A gateway leaves as many calls unanswered as the concurrency limit admits. The plain layer is
/// the control: the timeout drops its requests.
#[tokio::test]
async fn service_recovers_after_hung_requests_have_filled_the_concurrency_limit() {
    /// Skips time without leaving the clock paused, which would fire timers during network I/O.
    async fn skip(seconds: u64) {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    }

    for (finishes, given_up) in [(false, 0), (true, 100)] {
        let (recorder, _installed) = Recorder::install();
        let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Guard));
        let routes = routes(&shop).route("/health", axum::routing::get(async || ()));
        let app = if finishes {
            with_layers(routes, &locks)
        } else {
            let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, PATIENCE);
            let limit = GlobalConcurrencyLimitLayer::new(100);
            routes.layer(limit).layer(locks.layer()).layer(timeout)
        };
        let address = serve_axum(app).await;
        let pay = |id| async move { send(address, "POST", &format!("/{id}"), "").await.0 };
        let clients: Vec<_> = (0..100).map(|id| tokio::spawn(pay(id))).collect();
        eventually("every order is charged", PATIENCE, async || {
            shop.totals().0 == 100
        })
        .await;
        skip(11).await;
        for client in clients {
            assert_eq!(client.await.unwrap(), 504);
        }
        skip(61).await;
        assert_eq!(send(address, "GET", "/health", "").await.0, 200);
        locks.shutdown(PATIENCE).await.unwrap();
        let mut warnings = warnings(&recorder);
        warnings.retain(|outcome| outcome == "request_unfinished");
        assert_eq!(warnings.len(), given_up);
    }
}
