//! A service on poem, with the middleware that `frameworks.sh` copies from the manual.

#![cfg(test)]
#![deny(warnings)]


use hyper::Version;
use lock_runtime::LockManager;
use poem::http::StatusCode;
use poem::listener::TcpAcceptor;
use poem::web::Path;
use poem::{Route, Server, handler, post};
use tokio::net::TcpListener;

mod clients;
mod disconnects;
mod shop;
mod time_limits;

mod recipe {
    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/middleware.rs"));

    pub fn call(routes: Route, layer: FinishOnCancelLayer) -> impl Endpoint {
        protected(routes, layer)
    }
}

/// The protocols on which the server drops a request whose client has left.
const CANCELLING_VERSIONS: &[Version] = &[Version::HTTP_2];
/// The protocols on which the server does not notice that a client has left.
const UNNOTICED_VERSIONS: &[Version] = &[Version::HTTP_11];

#[handler]
async fn pay(Path(order): Path<String>) -> StatusCode {
    shop::pay(&order).await
}

fn serve(listener: TcpListener, locks: Option<&LockManager>) {
    let routes = Route::new().at("/:order", post(pay));
    let server = Server::new_with_acceptor(TcpAcceptor::from_tokio(listener).unwrap());
    match locks.map(|locks| locks.layer().finish_on_cancel()) {
        Some(layer) => tokio::spawn(server.run(recipe::call(routes, layer))),
        None => tokio::spawn(server.run(routes)),
    };
}

/// This project enables no Cargo feature of the lock.
#[tokio::test]
async fn error_status_does_not_count_as_done() {
    #[lock_runtime::redis_lock(key = "hook", ttl = "30s", hold_after_ok = "1m", manager = locks)]
    async fn hook(
        locks: &LockManager,
        status: StatusCode,
    ) -> Result<StatusCode, lock_runtime::LockError> {
        Ok(status)
    }
    let locks = LockManager::in_memory();
    hook(&locks, StatusCode::BAD_GATEWAY).await.unwrap();
    hook(&locks, StatusCode::OK).await.unwrap();
    assert!(hook(&locks, StatusCode::OK).await.unwrap_err().is_done());
}
