//! Real clients that leave in mid-payment and retry.

use std::net::SocketAddr;
use std::sync::Once;

use hyper::client::conn::{http1, http2};
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lock_runtime::{LockManager, set_global_manager};
use tokio::net::{TcpListener, TcpStream};
use tracing_subscriber::filter::LevelFilter;

use crate::shop::{Log, PATIENCE, count, record, wait_for};

/// Binds a port. Also installs the logger, and the manager of services without the middleware.
pub async fn listen() -> (TcpListener, SocketAddr) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let logger = tracing_subscriber::fmt().with_max_level(LevelFilter::DEBUG);
        logger.with_writer(|| Log).init();
        set_global_manager(LockManager::in_memory()).unwrap();
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Sends a request. Dropping the future closes its connection or resets its stream.
pub async fn post(address: SocketAddr, version: Version, path: &str) -> Response<()> {
    let socket = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let request = Request::post(format!("http://{address}/{path}"));
    let request = request.body(String::new()).unwrap();
    let response = if version == Version::HTTP_2 {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket)
            .await
            .unwrap();
        tokio::spawn(connection);
        sender.send_request(request).await
    } else {
        let (mut sender, connection) = http1::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(request).await
    };
    response.unwrap().map(drop)
}

/// Returns the number of charges for 20 orders. The service has the middleware if it has `locks`.
async fn charges(version: Version, locks: Option<&LockManager>) -> usize {
    let (listener, address) = listen().await;
    crate::serve(listener, locks);
    let batch = format!("batch-{}-", address.port());
    for order in (10..30).map(|number| format!("{batch}{number}")) {
        tokio::select! {
            response = post(address, version, &order) => panic!("{response:?}"),
            () = wait_for(&order, "charged") => {}
        }
        if let Some(locks) = locks {
            wait_for(&order, "request_moved").await;
            assert_eq!(locks.snapshot().held.len(), 1);
            assert_eq!(post(address, version, &order).await.status(), 409);
        } else {
            wait_for(&order, "released").await;
        }
        record(&order, "gateway replies");
        wait_for(&order, "released").await;
        assert_eq!(post(address, version, &order).await.status(), 200);
    }
    count(&batch, "charged")
}

/// Guarantee 3.
#[tokio::test]
async fn each_order_is_charged_once_and_twice_without_the_middleware() {
    for &version in crate::CANCELLING_VERSIONS {
        let locks = LockManager::in_memory();
        assert_eq!(charges(version, Some(&locks)).await, 20, "{version:?}");
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(charges(version, None).await, 40, "{version:?}");
    }
}
