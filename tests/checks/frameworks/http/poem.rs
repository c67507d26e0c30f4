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
mod shop;

mod recipe {
    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/middleware.rs"));

    pub fn call(routes: Route, layer: FinishOnCancelLayer) -> impl Endpoint {
        protected(routes, layer)
    }
}

/// The protocols on which the server drops a request whose client has left.
const CANCELLING_VERSIONS: &[Version] = &[Version::HTTP_2];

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
