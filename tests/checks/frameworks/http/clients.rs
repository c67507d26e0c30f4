//! Real HTTP/1 and HTTP/2 clients, and the port that they connect to.

use std::net::SocketAddr;
use std::sync::Once;

use hyper::client::conn::{http1, http2};
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lock_runtime::{LockManager, set_global_manager};
use tokio::net::{TcpListener, TcpStream};
use tracing_subscriber::filter::LevelFilter;

use crate::shop::Log;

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
    let request = request.header("host", address.to_string());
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
