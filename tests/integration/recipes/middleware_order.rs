use axum::{Router, http::StatusCode};
use lock_runtime::LockManager;
use std::time::Duration;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_http::timeout::TimeoutLayer;

fn with_layers(routes: Router, locks: &LockManager) -> Router {
    // The last layer is the outermost. `tower::ServiceBuilder` and tonic use the opposite order.
    routes
        .layer(GlobalConcurrencyLimitLayer::new(100))
        .layer(locks.layer().finish_on_cancel().give_up_after(Duration::from_mins(1)))
        .layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, Duration::from_secs(10)))
}
