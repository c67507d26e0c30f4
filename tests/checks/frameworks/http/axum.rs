//! A service on axum 0.7, with the middleware that `frameworks.sh` copies from the manual.

#![cfg(test)]
#![deny(warnings)]

use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::post;
use hyper::Version;
use lock_runtime::axum::refuse;
use lock_runtime::{LockManager, redis_lock};
use tokio::net::TcpListener;

mod clients;
mod disconnects;
mod shop;

mod recipe {
    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/middleware.rs"));

    pub fn call(routes: Router, locks: &LockManager) -> Router {
        with_layers(routes, locks)
    }
}

/// The protocols on which the server drops a request whose client has left.
const CANCELLING_VERSIONS: &[Version] = &[Version::HTTP_11, Version::HTTP_2];

async fn pay(Path(order): Path<String>) -> StatusCode {
    shop::pay(&order).await
}

#[redis_lock(key = "report", ttl = "30s", or_else = refuse)]
async fn with_status() -> Result<(), StatusCode> {
    Ok(())
}

#[redis_lock(key = "report", ttl = "30s", or_else = refuse)]
async fn with_text() -> Result<(), (StatusCode, String)> {
    Ok(())
}

fn serve(listener: TcpListener, locks: Option<&LockManager>) {
    let mut routes = axum::Router::new()
        .route("/:order", post(pay))
        .route("/status", post(with_status))
        .route("/text", post(with_text));
    if let Some(locks) = locks {
        routes = recipe::call(routes, locks);
    }
    tokio::spawn(async { axum::serve(listener, routes).await });
}

/// Guarantee 4.
#[tokio::test]
async fn refuse_returns_the_status_of_the_error() {
    for path in ["status", "text"] {
        let (listener, address) = clients::listen().await;
        let locks = LockManager::in_memory();
        serve(listener, Some(&locks));
        let status = async || {
            clients::post(address, Version::HTTP_11, path)
                .await
                .status()
        };
        assert_eq!(status().await, 200);
        let faults = locks.faults().unwrap();
        faults.give_to("report", "another process", shop::PATIENCE);
        assert_eq!(status().await, 409);
        faults.go_down();
        assert_eq!(status().await, 503);
    }
}
