//! The manual's actix-web server. actix-web does not notice a client that closes its connection
//! without a reset. `.ci/long frameworks` tests HTTP/2.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use actix_web::{HttpResponse, web};
use futures_util::{StreamExt as _, stream};
use lock_runtime::{LockError, OnDrop, redis_lock};
use tests::events::Recorder;
use tests::process::ran_in_separate_process;
use tests::{PATIENCE, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use super::super::{Api, Shop, wait_until_free, warnings};
use super::terminated;
use crate::frameworks::{send, send_until_reset};

include!("../../shutdown/actix.rs");

/// Longer than the server's timeout and the ttl, but shorter than the sum of its two time limits.
const SLOW: Duration = Duration::from_secs(45);
/// Longer than the sum of the server's two time limits.
const HUNG: Duration = Duration::from_mins(5);

static SHOP: LazyLock<Arc<Shop>> = LazyLock::new(|| Shop::new(Api::Attribute));
/// The runtime of the worker that has handled the first request.
static WORKER: OnceLock<Handle> = OnceLock::new();

#[redis_lock(key = "order:7", ttl = "30s")]
async fn pay() -> Result<String, LockError> {
    WORKER.get_or_init(Handle::current);
    SHOP.charge_once(7).await?;
    Ok("paid".to_owned())
}

/// Returns a stream that owns a guard, and has nothing to report after its first event.
async fn feed(has_heartbeats: web::Path<bool>) -> Result<HttpResponse, LockError> {
    WORKER.get_or_init(Handle::current);
    let locks = LockManager::current().unwrap();
    let lock = locks.lock("feed", Duration::from_secs(30));
    let guard = lock
        .max_hold(Duration::from_hours(1))
        .acquire(OnDrop::Release)
        .await?;
    let heartbeats = stream::repeat(":\n\n").then(async |comment| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        comment
    });
    let rest = if *has_heartbeats {
        heartbeats.left_stream()
    } else {
        stream::pending().right_stream()
    };
    let events = stream::iter(["data: first\n\n"]).chain(rest);
    Ok(HttpResponse::Ok().streaming(events.map(move |event| {
        if guard.is_lost() {
            Err("lock lost")
        } else {
            Ok(event.into())
        }
    })))
}

fn routes(config: &mut web::ServiceConfig) {
    config.route("/pay", web::post().to(pay));
    config.route("/feed/{has_heartbeats}", web::get().to(feed));
}

/// Runs a test in a separate process, because the server's workers run until the process exits.
async fn with_server(test: impl AsyncFnOnce(SocketAddr, &LockManager, &Recorder)) {
    if ran_in_separate_process().await {
        return;
    }
    let (locks, recorder) = (LockManager::in_memory(), tests::events::global());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    tokio::select! {
        result = serve(listener, locks.clone()) => panic!("the server stopped: {result:?}"),
        () = test(address, &locks, &recorder) => {}
    }
}

/// Lets this time pass on the worker's clock, and fires its timers in order.
async fn skip(duration: Duration) {
    let skipping = WORKER.get().unwrap().spawn(async move {
        tokio::time::pause();
        tokio::time::sleep(duration).await;
        tokio::time::resume();
    });
    skipping.await.unwrap();
}

async fn request_payment(address: SocketAddr) -> u16 {
    send(address, "POST", "/pay", "").await.0
}

async fn assert_gives_up(locks: &LockManager, recorder: &Recorder, request: impl Future) {
    SHOP.leave_when_charged(request).await;
    skip(HUNG).await;
    locks.shutdown(PATIENCE).await.unwrap();
    // The key expires by the worker's clock.
    let locks = locks.clone();
    let inspect = async move { locks.inspect("order:7").await.unwrap() };
    assert!(
        WORKER
            .get()
            .unwrap()
            .spawn(inspect)
            .await
            .unwrap()
            .is_none()
    );
    assert_eq!(warnings(recorder), ["request_unfinished"]);
}

/// Guarantee 3.
#[tokio::test]
async fn hung_request_ends_after_its_client_has_closed_the_connection() {
    with_server(async |address, locks, recorder| {
        assert_gives_up(locks, recorder, request_payment(address)).await;
    })
    .await;
}

/// Guarantee 3.
#[tokio::test]
async fn hung_request_ends_after_its_client_has_reset_the_connection() {
    with_server(async |address, locks, recorder| {
        assert_gives_up(locks, recorder, send_until_reset(address, "/pay")).await;
    })
    .await;
}

/// Lets a payment that has outlasted the timeout finish, and retries it before and after that.
async fn assert_finishes_once(address: SocketAddr, locks: &LockManager, recorder: &Recorder) {
    let retry = tests::clock::timeout(PATIENCE, request_payment(address)).await;
    assert_eq!(retry, Some(409));
    SHOP.let_gateway_reply();
    wait_until_free(locks, "order:7").await;
    assert_eq!(request_payment(address).await, 200);
    assert_eq!(SHOP.totals().0, 1);
    assert_eq!(warnings(recorder), [""; 0]);
}

/// Guarantee 3.
#[tokio::test]
async fn slow_request_finishes_once_after_its_client_has_closed_the_connection() {
    with_server(async |address, locks, recorder| {
        SHOP.leave_when_charged(request_payment(address)).await;
        skip(SLOW).await;
        assert_finishes_once(address, locks, recorder).await;
    })
    .await;
}

/// Guarantee 3.
#[tokio::test]
async fn slow_request_finishes_once_after_its_client_has_received_504() {
    with_server(async |address, locks, recorder| {
        let client = tokio::spawn(request_payment(address));
        eventually("the order is charged", PATIENCE, async || {
            SHOP.totals().0 > 0
        })
        .await;
        skip(SLOW).await;
        let status = tests::clock::timeout(PATIENCE, client).await;
        assert_eq!(status.map(Result::unwrap), Some(504));
        assert_finishes_once(address, locks, recorder).await;
    })
    .await;
}

/// Opens the feed, and reads all that the server has sent. Closing a socket with unread data would
/// reset the connection.
async fn subscribe(address: SocketAddr, has_heartbeats: bool) -> TcpStream {
    let mut client = TcpStream::connect(address).await.unwrap();
    let request = format!("GET /feed/{has_heartbeats} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"data: first\n\n\r\n") {
        let byte = tests::clock::timeout(PATIENCE, client.read_u8()).await;
        response.push(byte.expect("the feed sent no event").unwrap());
    }
    client
}

#[tokio::test]
async fn heartbeats_free_the_guard_of_a_stream_whose_client_has_left() {
    with_server(async |address, locks, _| {
        drop(subscribe(address, true).await);
        skip(HUNG).await;
        wait_until_free(locks, "feed").await;
    })
    .await;
}

/// The timeout does not limit a streamed response.
#[tokio::test]
async fn stream_keeps_its_guard_while_its_client_stays() {
    with_server(async |address, locks, _| {
        let _client = subscribe(address, true).await;
        skip(HUNG).await;
        assert!(locks.inspect("feed").await.unwrap().is_some());
    })
    .await;
}

/// Negative control for the heartbeats.
#[tokio::test]
async fn quiet_stream_keeps_its_guard_after_its_client_has_left() {
    with_server(async |address, locks, _| {
        drop(subscribe(address, false).await);
        skip(HUNG).await;
        assert!(locks.inspect("feed").await.unwrap().is_some());
    })
    .await;
}
