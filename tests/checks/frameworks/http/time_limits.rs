//! The recipe's timeout moves a request, even if the server does not notice that its client has
//! left. The timeout is 10 s, and `give_up_after` is 60 s.

use std::net::SocketAddr;
use std::time::Duration;

use hyper::Version;
use lock_runtime::LockManager;
use tokio::time::timeout;

use crate::clients::{listen, post};
use crate::shop::{PATIENCE, RUNTIMES, count, record, wait_for};

/// Longer than the timeout and the ttl, but shorter than the sum of both limits.
const SLOW: Duration = Duration::from_secs(45);
/// Longer than the sum of both limits.
const HUNG: Duration = Duration::from_mins(5);

/// An order with a dedicated server.
#[derive(Clone)]
struct Order {
    id: String,
    address: SocketAddr,
    version: Version,
    locks: LockManager,
}

impl Order {
    async fn new(name: &str, version: Version) -> Self {
        let (listener, address) = listen().await;
        let locks = LockManager::in_memory();
        crate::serve(listener, Some(&locks));
        Self {
            id: format!("{name}-{version:?}").replace(['/', '.'], "-"),
            address,
            version,
            locks,
        }
    }

    async fn pay(&self) -> u16 {
        let response = post(self.address, self.version, &self.id).await;
        response.status().as_u16()
    }

    /// Closes an HTTP/1 connection without a reset, or cancels an HTTP/2 stream.
    async fn leave_when_charged(&self) {
        tokio::select! {
            status = self.pay() => panic!("{}: {status}", self.id),
            () = wait_for(&self.id, "charged") => {}
        }
        // This round trip also lets the client's connection send its cancellation.
        self.assert_is_locked().await;
    }

    async fn assert_is_locked(&self) {
        assert_eq!(timeout(PATIENCE, self.pay()).await, Ok(409), "{}", self.id);
    }

    /// Lets this time pass on the handler's clock, and fires its timers in order.
    async fn skip(&self, duration: Duration) {
        let runtime = RUNTIMES.lock().unwrap()[&self.id].clone();
        let skipping = runtime.spawn(async move {
            tokio::time::pause();
            tokio::time::sleep(duration).await;
            tokio::time::resume();
        });
        skipping.await.unwrap();
    }

    async fn assert_finishes_once(&self) {
        self.assert_is_locked().await;
        record(&self.id, "gateway replies");
        wait_for(&self.id, "released").await;
        assert_eq!(self.pay().await, 200, "{}", self.id);
        assert_eq!(count(&self.id, "charged"), 1, "{}", self.id);
    }
}

async fn assert_gives_up(version: Version) {
    let order = Order::new("hung", version).await;
    order.leave_when_charged().await;
    order.skip(HUNG).await;
    wait_for(&order.id, "request_unfinished").await;
    order.locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(count(&order.id, "stays blocked"), 1);
}

/// Guarantee 3.
#[tokio::test]
async fn hung_request_ends_after_its_client_has_closed_http1() {
    assert_gives_up(Version::HTTP_11).await;
}

/// Guarantee 3.
#[tokio::test]
async fn hung_request_ends_after_its_client_has_cancelled_on_http2() {
    assert_gives_up(Version::HTTP_2).await;
}

/// Guarantee 3.
#[tokio::test]
async fn slow_request_finishes_once_after_its_client_has_left() {
    for &version in crate::UNNOTICED_VERSIONS {
        let order = Order::new("slow", version).await;
        order.leave_when_charged().await;
        order.skip(SLOW).await;
        order.assert_finishes_once().await;
    }
}

/// Guarantee 3. On HTTP/2, the skipped time would make actix-web close the connection, because the
/// client cannot reply to its ping in time.
#[tokio::test]
async fn slow_request_finishes_once_after_its_client_has_received_504() {
    let order = Order::new("awaited", Version::HTTP_11).await;
    let client = order.clone();
    let client = tokio::spawn(async move { client.pay().await });
    wait_for(&order.id, "charged").await;
    order.skip(SLOW).await;
    let status = timeout(PATIENCE, client).await.map(Result::unwrap);
    assert_eq!(status, Ok(504));
    order.assert_finishes_once().await;
}
