//! The whole axum service around the README's handler. It serves requests until SIGTERM or Ctrl-C.
//!
//! ```text
//! REDIS_URL=redis://127.0.0.1/ cargo run --example web_service
//! curl -X POST 127.0.0.1:3000/orders/123/pay
//! ```
//!
//! Set `ADDRESS` to start a second instance. lock-runtime/docs/guide.md builds the same service with
//! a real database, and completes the payments of clients that stop retrying.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::{Router, extract::Path, http::StatusCode, routing::post};
use lock_runtime::{LockError, LockManager, redis_lock, set_global_manager};
use tokio::{net::TcpListener, signal, sync::Mutex};
use tower_http::timeout::TimeoutLayer;

#[redis_lock(key = "order:<id>", ttl = "30s", wait = "5s")]
async fn pay(Path(id): Path<i64>) -> Result<&'static str, AppError> {
    // A retry gets the lock too. It finds the order paid, or resends the stored key.
    if let Some(idempotency_key) = set_charging(id).await? {
        charge(id, &idempotency_key).await?;
        set_paid(id).await?;
    }
    Ok("paid")
}

fn routes(locks: &LockManager) -> Router {
    let limit = Duration::from_secs(10);
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, limit);
    // Keep this order: all routes, the lock's layer, the timeout.
    Router::new()
        .route("/orders/{id}/pay", post(pay))
        .layer(locks.layer().finish_on_cancel())
        .layer(timeout)
}

/// Replace this with your database, which all instances must share.
static PAID: Mutex<BTreeSet<i64>> = Mutex::const_new(BTreeSet::new());

/// Returns the idempotency key of the order's charge, or `None` if the order is paid.
///
/// With a database, commit the state `charging` and a new key, or return the key that is stored.
/// Fail for a cancelled order, and for a key so old that the gateway may have forgotten it.
async fn set_charging(id: i64) -> Result<Option<String>, AppError> {
    if id < 1 {
        return Err(AppError::NotFound);
    }
    let is_paid = PAID.lock().await.contains(&id);
    Ok((!is_paid).then(|| format!("order-{id}")))
}

/// Replace this with your payment gateway.
async fn charge(id: i64, idempotency_key: &str) -> Result<(), AppError> {
    println!("charging order {id} with the key {idempotency_key}");
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(())
}

async fn set_paid(id: i64) -> Result<(), AppError> {
    PAID.lock().await.insert(id);
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("order not found")]
    NotFound,
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        eprintln!("request failed: {self}"); // the client may have left
        match self {
            Self::Lock(error) => error.into_response(), // 409 if busy, 503 if Redis is down
            Self::NotFound => StatusCode::NOT_FOUND.into_response(),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // shows warnings about lost locks
    let locks = LockManager::from_env().await?; // reads REDIS_URL
    set_global_manager(locks.clone())?; // for jobs, consumers and spawned tasks

    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = signal::ctrl_c() => {}
        }
    };
    let address = std::env::var("ADDRESS").unwrap_or_else(|_| "127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;

    let (stop_server, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = axum::serve(listener, routes(&locks));
    let server = server.with_graceful_shutdown(async { _ = stopped.await });
    let server = tokio::spawn(std::future::IntoFuture::into_future(server));
    stop.await;
    drop(stop_server);
    let limit = Duration::from_secs(10);
    _ = tokio::time::timeout(limit, server).await; // a stalled client would block the exit
    Ok(locks.shutdown(limit).await?) // waits for the requests whose clients have left
}
