use axum::http::StatusCode;
use axum::response::IntoResponse;
use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "hook:<id>", ttl = "30s", hold_after_ok = "10m")]
async fn webhook(id: u64) -> Result<impl IntoResponse, LockError> {
    forward(id).await
}

async fn forward(_id: u64) -> Result<impl IntoResponse, LockError> {
    Ok(StatusCode::BAD_GATEWAY)
}

fn main() {}
