use axum::{Router, http::StatusCode};
use lock_runtime::LockManager;
use std::time::Duration;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_http::timeout::TimeoutLayer;

fn with_layers(routes: Router, locks: &LockManager) -> Router {
    let timeout = Duration::from_secs(10);
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, timeout);
    // The last layer is the outermost. `tower::ServiceBuilder` and tonic use the opposite order.
    routes
        .layer(GlobalConcurrencyLimitLayer::new(100))
        .layer(locks.layer().finish_on_cancel())
        .layer(timeout)
}
