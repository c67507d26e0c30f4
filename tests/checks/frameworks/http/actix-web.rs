//! A service on actix-web with HTTP/2, whose server `frameworks.sh` copies from the manual.

#![cfg(test)]
#![deny(warnings)]

use actix_web::http::StatusCode;
use actix_web::{HttpResponse, web};
use hyper::Version;
use lock_runtime::LockManager;
use tokio::net::TcpListener;

mod clients;
mod shop;
mod time_limits;

mod recipe {
    use super::routes;

    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/middleware.rs"));

    /// This server receives no signal.
    fn terminated() -> impl std::future::Future<Output = ()> {
        std::future::pending()
    }

    pub async fn call(listener: TcpListener, locks: LockManager) {
        serve(listener, locks).await.unwrap();
    }
}

/// The protocols on which the server does not notice that a client has left.
const UNNOTICED_VERSIONS: &[Version] = &[Version::HTTP_11, Version::HTTP_2];

async fn pay(order: web::Path<String>) -> HttpResponse {
    let status = shop::pay(&order).await.as_u16();
    HttpResponse::new(StatusCode::from_u16(status).unwrap())
}

fn routes(config: &mut web::ServiceConfig) {
    config.route("/{order}", web::post().to(pay));
}

/// Starts the server, which runs until the process exits.
fn serve(listener: TcpListener, locks: Option<&LockManager>) {
    let (listener, locks) = (listener.into_std().unwrap(), locks.unwrap().clone());
    std::thread::spawn(|| actix_web::rt::System::new().block_on(recipe::call(listener, locks)));
}
