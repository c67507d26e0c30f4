//! The manual's tonic and actix-web servers free the lock of a request whose client has left.

use std::future::pending;

mod with_actix;

/// These servers receive no signal.
fn terminated() -> impl Future<Output = ()> {
    pending()
}

pub(super) mod with_tonic {
    use lock_runtime::{LockError, redis_lock};
    use tests::{PATIENCE, eventually};

    use super::super::wait_until_free;
    use super::{pending, terminated};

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

    #[redis_lock(key = "hung", ttl = "30s", renew)]
    async fn hang() -> Result<String, LockError> {
        // The server's runtime then skips to the time limit.
        tokio::time::pause();
        pending().await
    }

    #[tokio::test]
    async fn hung_request_ends_after_its_client_has_left() {
        let locks = LockManager::in_memory();
        let address = start(axum::Router::new().fallback(hang), &locks).await;
        let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
        let channel = endpoint.connect().await.unwrap();
        let request = crate::frameworks::tonic_service::call(&channel, 7);
        let is_running = || !locks.snapshot().held.is_empty();
        tokio::select! {
            _ = request => panic!("the request ended before its client left"),
            () = eventually("the request starts", PATIENCE, async || is_running()) => {}
        }
        eventually("the request ends", PATIENCE, async || !is_running()).await;
        // Nothing renews the key.
        tokio::time::advance(Duration::from_secs(30)).await;
        wait_until_free(&locks, "hung").await;
    }
}
