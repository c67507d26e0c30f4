//! A service on salvo, with the middleware that `frameworks.sh` copies from the manual.

#![cfg(test)]
#![deny(warnings)]

use std::time::Duration;

use hyper::Version;
use lock_runtime::LockManager;
use salvo::conn::tcp::TcpAcceptor;
use salvo::prelude::*;
use tokio::net::TcpListener;

mod clients;
mod disconnects;
mod shop;

mod recipe {
    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/middleware.rs"));

    pub fn call(layer: FinishOnCancelLayer) -> impl Handler {
        Protect(layer)
    }
}

/// The protocols on which the server drops a request whose client has left.
const CANCELLING_VERSIONS: &[Version] = &[Version::HTTP_11, Version::HTTP_2];

#[handler]
async fn pay(req: &mut Request) -> StatusCode {
    shop::pay(&req.param::<String>("order").unwrap()).await
}

fn serve(listener: TcpListener, locks: Option<&LockManager>) {
    serve_inside(Router::new(), listener, locks);
}

fn serve_inside(mut router: Router, listener: TcpListener, locks: Option<&LockManager>) {
    if let Some(locks) = locks {
        router = router.hoop(recipe::call(locks.layer().finish_on_cancel()));
    }
    let server = Server::new(TcpAcceptor::try_from(listener).unwrap());
    tokio::spawn(server.serve(router.path("{order}").post(pay)));
}

/// Sets a header before the handler, and reports what is left of the request afterwards.
#[handler]
async fn outer(req: &mut Request, depot: &mut Depot, res: &mut Response, ctrl: &mut FlowCtrl) {
    res.add_header("request-id", "7", true).unwrap();
    depot.insert("user", 1);
    ctrl.call_next(req, depot, res).await;
    let left = format!("{} {}", req.uri().path(), depot.contains_key("user"));
    res.add_header("left", left, true).unwrap();
}

/// Guarantee 3, and the limit that the manual states.
#[tokio::test]
async fn recipe_works_inside_the_timeout_and_panic_middleware() {
    let (listener, address) = clients::listen().await;
    let locks = LockManager::in_memory();
    let timeout = Timeout::new(Duration::from_secs(3));
    let router = Router::new().hoop(outer).hoop(CatchPanic::new());
    serve_inside(router.hoop(timeout), listener, Some(&locks));
    let assert_response = async |order, status: u16, left: &str| {
        let response = clients::post(address, Version::HTTP_11, order).await;
        assert_eq!(response.status(), status);
        assert_eq!(response.headers()["request-id"], "7");
        assert_eq!(response.headers()["left"], left);
    };
    assert_response("slow", 503, "/ false").await;
    assert_response("slow", 409, "/slow true").await;
    shop::record("slow", "gateway replies");
    shop::wait_for("slow", "released").await;
    assert_response("slow", 200, "/slow true").await;
    assert_eq!(shop::count("slow", "charged"), 1);

    assert_response("will-panic", 500, "/ false").await;
    shop::wait_for("will-panic", "request_unfinished").await;
    locks.shutdown(shop::PATIENCE).await.unwrap();
}

mod locked_handler {
    use lock_runtime::{Key, lock_key, redis_lock};

    use super::*;

    include!(concat!(env!("CARGO_MANIFEST_DIR"), "/error.rs"));

    impl Scribe for ApiError {
        fn render(self, res: &mut Response) {
            let Self::Lock { status, .. } = self;
            res.status_code(status.try_into().unwrap());
        }
    }

    fn user(req: &Request) -> Key {
        let id = req.param::<u64>("id").unwrap();
        lock_key!("user:<id>")
    }

    #[redis_lock(key = user(req), ttl = "30s")]
    #[handler]
    async fn rename(req: &mut Request) -> Result<(), ApiError> {
        shop::record(req.uri().path(), "renamed");
        Ok(())
    }

    /// Guarantee 4.
    #[tokio::test]
    async fn client_gets_200_only_if_the_work_is_done() {
        let (listener, address) = clients::listen().await;
        let locks = LockManager::in_memory();
        let router = Router::new().hoop(recipe::call(locks.layer().finish_on_cancel()));
        let server = Server::new(TcpAcceptor::try_from(listener).unwrap());
        tokio::spawn(server.serve(router.path("users/{id}").post(rename)));
        let post = async |path| {
            let response = clients::post(address, Version::HTTP_11, path).await;
            (response.status().as_u16(), shop::count(path, "renamed"))
        };
        let faults = locks.faults().unwrap();
        assert_eq!(post("users/1").await, (200, 1));
        faults.give_to("user:2", "another", Duration::from_hours(1));
        assert_eq!(post("users/2").await, (409, 0));
        faults.go_down();
        assert_eq!(post("users/3").await, (503, 0));
    }
}
