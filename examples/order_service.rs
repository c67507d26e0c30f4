//! An axum service that locks each order while it is paid or cancelled, and each item while it is
//! sold.
//!
//! ```text
//! cargo run --example order_service                 send concurrent requests and check the database
//! cargo run --example order_service -- --serve      keep listening and print curl commands to try
//! REDIS_URL=redis://127.0.0.1/ cargo run ...        keep the locks in Redis instead of in memory
//! ```
//!
//! The business logic reads a row from SQLite, calls a payment gateway and writes the row back. For
//! comparison, the routes under `/naive` call the same logic without a lock.

use std::env;
use std::process::ExitCode;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock, set_global_manager};
use shop::{Receipt, Shop};

#[path = "support/order_service/demo.rs"]
mod demo;
#[path = "support/order_service/load.rs"]
mod load;
#[path = "support/order_service/shop.rs"]
mod shop;

/// Pays an order. Concurrent requests for the same order fail immediately; other orders are not
/// affected.
///
/// axum drops a handler when its client disconnects. Without `on_cancel = finish`, that would
/// release the lock in the middle of a payment, and the order could be paid twice.
#[redis_lock(key = "order:<order_id>", ttl = "30s", on_cancel = finish)]
async fn pay_order(
    State(shop): State<Shop>,
    Path(order_id): Path<u64>,
) -> Result<Json<Receipt>, AppError> {
    Ok(Json(shop.pay(order_id).await?))
}

/// Cancels an order. It uses the same key as `pay_order`, so the two never run concurrently for one
/// order. A `StatusCode` cannot hold a `LockError`, so `or_else` converts the error.
#[redis_lock(key = "order:<order_id>", ttl = "30s", on_cancel = finish, or_else = lock_error_status)]
async fn cancel_order(State(shop): State<Shop>, Path(order_id): Path<u64>) -> StatusCode {
    shop.cancel(order_id)
        .await
        .map_or_else(|error| error.status(), |()| StatusCode::NO_CONTENT)
}

fn lock_error_status(error: LockError) -> StatusCode {
    AppError::from(error).into_response().status()
}

impl Shop {
    /// Sells one item. Buyers wait for the lock for up to 10 s. `sku` is percent-encoded in the
    /// key, so a client cannot use it to construct the key of another lock.
    #[redis_lock(key = "stock:<self.warehouse>:<sku>", ttl = "5s", wait = "10s", on_cancel = finish)]
    async fn buy(self, sku: String) -> Result<Receipt, AppError> {
        self.sell(&sku).await
    }
}

async fn buy_item(
    State(shop): State<Shop>,
    Path(sku): Path<String>,
) -> Result<Json<Receipt>, AppError> {
    Ok(Json(shop.buy(sku).await?))
}

fn routes(shop: Shop) -> Router {
    Router::new()
        .route("/orders/{order_id}/pay", post(pay_order))
        .route("/orders/{order_id}/cancel", post(cancel_order))
        .route("/stock/{sku}/buy", post(buy_item))
        .merge(demo::unlocked_routes())
        .with_state(shop)
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    /// The attribute needs only this conversion.
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("no such order or item")]
    NotFound,
    #[error("this order is already {0}")]
    Closed(String),
    #[error("this item is sold out")]
    SoldOut,
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl AppError {
    fn status(&self) -> StatusCode {
        match self {
            Self::Lock(error) if error.is_busy() => StatusCode::CONFLICT,
            // Redis could not be reached. The handler did not run, so the client can retry.
            Self::Lock(error) if error.is_unavailable() => StatusCode::SERVICE_UNAVAILABLE,
            // The client sent a value that cannot be part of a key, such as a 2 KiB name.
            Self::Lock(error) if error.kind() == LockErrorKind::InvalidKey => {
                StatusCode::BAD_REQUEST
            }
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Closed(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::SoldOut => StatusCode::GONE,
            Self::Lock(_) | Self::Database(_) | Self::Task(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        let status = self.status();
        // Lock errors contain keys and function names. Log them, but do not send them to the
        // client.
        match status {
            StatusCode::CONFLICT => {
                tracing::info!(error = %self, "request rejected");
                (
                    status,
                    [(header::RETRY_AFTER, "1")],
                    "Another request is in progress.\n",
                )
                    .into_response()
            }
            StatusCode::SERVICE_UNAVAILABLE => {
                tracing::error!(error = %self, "request not started");
                (
                    status,
                    [(header::RETRY_AFTER, "5")],
                    "Please try again later.\n",
                )
                    .into_response()
            }
            // The payment may have gone through.
            StatusCode::INTERNAL_SERVER_ERROR => {
                tracing::error!(error = %self, "request failed");
                (
                    status,
                    "The request failed. Check the order before you retry.\n",
                )
                    .into_response()
            }
            StatusCode::BAD_REQUEST => (status, "Invalid order or item name.\n").into_response(),
            _ => (status, format!("{self}\n")).into_response(),
        }
    }
}

async fn run() -> support::Result {
    let Some(mode) = demo::Mode::from_args()? else {
        return Ok(());
    };
    tracing_subscriber::fmt()
        .with_max_level(mode.log_level())
        .with_writer(std::io::stderr)
        .init();

    // In production, use `LockManager::from_env()`, which fails without REDIS_URL. In-memory locks
    // do not exclude other processes.
    let locks = match env::var("REDIS_URL") {
        Ok(url) => LockManager::connect(&url).await?,
        Err(_) => LockManager::in_memory(),
    };
    set_global_manager(locks.clone())?;

    let result = mode.serve(routes).await;

    // The server has stopped. Wait for the handlers whose clients have left, and for their releases.
    locks.shutdown(Duration::from_secs(5)).await?;
    result
}

#[tokio::main]
async fn main() -> ExitCode {
    support::exit_code(run().await)
}
