//! The manual's tonic and actix-web servers give up on a hung request whose client has left.

use std::future::pending;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::{PATIENCE, eventually};

use super::wait_until_free;

/// These servers receive no signal.
fn terminated() -> impl Future<Output = ()> {
    pending()
}

#[redis_lock(key = "hung", ttl = "30s", renew)]
async fn hang() -> Result<String, LockError> {
    // The server's runtime then skips to the time limit.
    tokio::time::pause();
    pending().await
}

async fn assert_gives_up(locks: &LockManager, request: impl Future) {
    let is_running = || !locks.snapshot().held.is_empty();
    tokio::select! {
        _ = request => panic!("the request ended before its client left"),
        () = eventually("the request starts", PATIENCE, async || is_running()) => {}
    }
    eventually("the request ends", PATIENCE, async || !is_running()).await;
    wait_until_free(locks, "hung").await;
}

pub(super) mod with_tonic {
    use super::{PATIENCE, assert_gives_up, eventually, hang, terminated};

    include!("../shutdown/tonic.rs");

    /// Starts the server, which stops with the test's runtime.
    pub(crate) async fn start(routes: axum::Router, locks: &LockManager) -> SocketAddr {
        let address = SocketAddr::from(([127, 0, 0, 1], tests::free_port()));
        let server = serve(address, routes.into(), locks.clone());
        tokio::spawn(async { server.await.unwrap() });
        eventually("the server listens", PATIENCE, async || {
            tokio::net::TcpStream::connect(address).await.is_ok()
        })
        .await;
        address
    }

    #[tokio::test]
    async fn hung_request_ends_after_its_client_has_left() {
        let locks = LockManager::in_memory();
        let address = start(axum::Router::new().fallback(hang), &locks).await;
        let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
        let channel = endpoint.connect().await.unwrap();
        assert_gives_up(&locks, crate::frameworks::tonic_service::call(&channel, 7)).await;
    }
}

mod with_actix {
    use actix_web::web;

    use super::{assert_gives_up, hang, terminated};

    include!("../shutdown/actix.rs");

    fn routes(config: &mut web::ServiceConfig) {
        config.route("/", web::post().to(hang));
    }

    #[tokio::test]
    async fn hung_request_ends_after_its_client_has_left() {
        // The workers run until the process exits.
        if tests::process::ran_in_separate_process().await {
            return;
        }
        let locks = LockManager::in_memory();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let request = crate::frameworks::send_until_reset(listener.local_addr().unwrap(), "/");
        tokio::select! {
            result = serve(listener, locks.clone()) => panic!("the server stopped: {result:?}"),
            () = assert_gives_up(&locks, request) => {}
        }
    }
}
