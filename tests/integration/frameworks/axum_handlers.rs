//! Annotated axum handlers.

use std::net::SocketAddr;
use std::pin::pin;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use lock_runtime::redis_lock;
use tests::{PATIENCE, clock};

use super::{AppError, Fixture, Shop, conflict, ok, send};

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        let status = axum::http::StatusCode::from_u16(self.status())
            .expect("409 and 503 are valid status codes");
        (status, self.to_string()).into_response()
    }
}

#[redis_lock(key = "order:<order_id>", ttl = "30s", manager = shop.locks, lease = lock)]
async fn pay(State(shop): State<Shop>, Path(order_id): Path<u64>) -> Result<Json<u64>, AppError> {
    shop.work(lock).await;
    Ok(Json(order_id))
}

#[axum::debug_handler(state = Shop)]
#[redis_lock(key = "ship:<order_id>:<lines.len()>", ttl = "30s", manager = shop.locks)]
async fn debug_above(
    State(shop): State<Shop>,
    Path((order_id, carrier)): Path<(u64, String)>,
    Json(lines): Json<Vec<u64>>,
) -> Result<String, AppError> {
    // If `debug_handler` is the first attribute, it checks a copy of the body in which the
    // lease variable is not defined.
    shop.work_without_lease().await;
    Ok(format!("{carrier} takes {lines:?} of {order_id}"))
}

#[redis_lock(key = "cancel:<order_id>", ttl = "30s", manager = shop.locks, lease = lock)]
#[axum::debug_handler]
async fn debug_below(
    State(shop): State<Shop>,
    Path(order_id): Path<u64>,
) -> Result<impl IntoResponse, AppError> {
    shop.work(lock).await;
    Ok(format!("cancelled {order_id}"))
}

#[redis_lock(
    key = "report:<day>",
    ttl = "30s",
    manager = shop.locks,
    lease = lock,
    or_else = |error| AppError(error).into_response()
)]
async fn report(State(shop): State<Shop>, Path(day): Path<String>) -> Response {
    shop.work(lock).await;
    day.into_response()
}

async fn serve(shop: &Shop) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
        .await
        .unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Router::new()
        .route("/orders/{order_id}/pay", post(pay))
        .route("/orders/{order_id}/ship/{carrier}", post(debug_above))
        .route("/orders/{order_id}", axum::routing::delete(debug_below))
        .route("/reports/{day}", get(report))
        .with_state(shop.clone());
    // The server stops with the test's runtime.
    tokio::spawn(async move { axum::serve(listener, routes).await });
    address
}

#[tokio::test]
async fn key_can_use_destructured_parameters() {
    let fixture = Fixture::start().await;
    let server = serve(&fixture.shop).await;
    let pay = || send(server, "POST", "/orders/7/pay", "");
    fixture
        .assert_locks("lock:order:7", ok("7"), conflict("lock:order:7"), pay)
        .await;
}

#[tokio::test]
async fn debug_handler_works_in_either_attribute_order() {
    let fixture = Fixture::start().await;
    let server = serve(&fixture.shop).await;
    let ship = || send(server, "POST", "/orders/7/ship/dhl", "[1, 2]");
    let key = "lock:ship:7:2";
    fixture
        .assert_locks(key, ok("dhl takes [1, 2] of 7"), conflict(key), ship)
        .await;
    let cancel = || send(server, "DELETE", "/orders/7", "");
    let key = "lock:cancel:7";
    fixture
        .assert_locks(key, ok("cancelled 7"), conflict(key), cancel)
        .await;
}

#[tokio::test]
async fn or_else_option_builds_a_response_for_a_handler_without_result() {
    let fixture = Fixture::start().await;
    let server = serve(&fixture.shop).await;
    let report = || send(server, "GET", "/reports/2025-11-29%20a%3Ab", "");
    let key = "lock:report:2025-11-29%20a%3Ab";
    fixture
        .assert_locks(key, ok("2025-11-29 a:b"), conflict(key), report)
        .await;
}

/// The server drops the handler when its client disconnects, which leaves the lock to expire
/// (guarantee 3).
#[tokio::test]
async fn client_disconnect_leaves_the_lock_to_expire() {
    let fixture = Fixture::start().await;
    let server = serve(&fixture.shop).await;
    {
        let mut call = pin!(send(server, "POST", "/orders/7/pay", ""));
        let started = fixture.wait_for_body("lock:order:7", call.as_mut());
        clock::timeout(PATIENCE, started)
            .await
            .expect("the body should start");
    }
    fixture.shop.locks.shutdown(PATIENCE).await.unwrap();
    assert!(fixture.redis.pttl("lock:order:7").await > 0);
}
