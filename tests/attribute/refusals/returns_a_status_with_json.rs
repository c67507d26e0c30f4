#![allow(unused)]

use axum::Json;
use axum::http::StatusCode;
use lock_runtime::redis_lock;

/// Stands for `serde_json::Value`, on which this package does not depend.
struct Value;

#[redis_lock(key = "o", ttl = "30s")]
async fn f() -> Result<String, (StatusCode, Json<Value>)> {
    Ok(String::new())
}

#[redis_lock(key = "o", ttl = "30s", or_else = lock_runtime::axum::refuse)]
async fn g() -> Result<String, (StatusCode, Json<Value>)> {
    Ok(String::new())
}

fn main() {}
