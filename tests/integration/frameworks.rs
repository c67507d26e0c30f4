//! Annotated handlers in real web frameworks, called over loopback. Each handler holds its lock
//! while its body runs, rejects a concurrent request with its own error type, and leaves no key.
//!
//! These tests cover guarantee 6 unless they name another one.

mod actix_handlers;
mod async_trait_methods;
mod axum_handlers;
mod error_statuses;
mod responses;
pub(crate) mod tonic_service;

use std::fmt::Debug;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;

use lock_runtime::{Lease, LockError, LockManager, redis_lock};
use tests::server::RedisServer;
use tests::{PATIENCE, clock};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, Semaphore, mpsc};

/// The state that the handlers share. It lets the test see when a body starts and decide when it
/// ends.
#[derive(Clone)]
struct Shop {
    locks: LockManager,
    started: mpsc::UnboundedSender<Option<LeaseInfo>>,
    end: Arc<Semaphore>,
}

/// The key and token that a running body sees.
struct LeaseInfo {
    key: String,
    token: String,
}

impl Shop {
    /// Sends the body's lease to the test, and waits until the test lets the body finish.
    async fn work(&self, lock: &Lease) {
        self.run_body(Some(LeaseInfo {
            key: lock.key().to_owned(),
            token: lock.token().to_owned(),
        }))
        .await;
    }

    /// Like `work`, for a body that has no access to its lease.
    async fn work_without_lease(&self) {
        self.run_body(None).await;
    }

    async fn run_body(&self, started: Option<LeaseInfo>) {
        self.started.send(started).ok();
        if let Ok(permit) = self.end.acquire().await {
            permit.forget();
        }
    }
}

/// A Redis server, a `Shop` that locks in it, and the receiver for bodies that have started.
struct Fixture {
    redis: RedisServer,
    shop: Shop,
    started: Mutex<mpsc::UnboundedReceiver<Option<LeaseInfo>>>,
}

impl Fixture {
    async fn start() -> Self {
        let redis = RedisServer::start().await;
        // Use long timeouts, because these tests are not about timeouts.
        let builder = tests::managers::patient();
        let locks = builder.connect(&redis.url()).await.unwrap();
        let (sender, started) = mpsc::unbounded_channel();
        let shop = Shop {
            locks,
            started: sender,
            end: Arc::new(Semaphore::new(0)),
        };
        Self {
            redis,
            shop,
            started: Mutex::new(started),
        }
    }

    /// Makes two concurrent calls that lock `key`. Asserts that the first call returns the `done`
    /// value, and that the second call returns the `busy` value.
    async fn assert_locks<F>(
        &self,
        key: &str,
        done: F::Output,
        busy: F::Output,
        call: impl Fn() -> F,
    ) where
        F: Future<Output: Debug + PartialEq>,
    {
        let scenario = async {
            let mut first = pin!(call());
            let token = self.wait_for_body(key, first.as_mut()).await;
            assert_eq!(
                call().await,
                busy,
                "the second call should get the handler's error"
            );
            assert_eq!(
                self.redis.get(key).await,
                Some(token),
                "the second call should not change the key"
            );
            self.shop.end.add_permits(1);
            assert_eq!(first.await, done);
            assert!(
                !self.redis.exists(key).await,
                "{key} should be deleted before the response"
            );
        };
        clock::timeout(PATIENCE, scenario)
            .await
            .expect("the two calls timed out");
    }

    /// Polls a call until its body starts, and returns the token that is then stored in Redis.
    async fn wait_for_body<F: Future<Output: Debug>>(
        &self,
        key: &str,
        mut call: Pin<&mut F>,
    ) -> String {
        let mut started = self.started.lock().await;
        let started = tokio::select! {
            started = started.recv() => started.expect("the fixture owns a sender"),
            early = &mut call => panic!("the call returned {early:?} before its body started"),
        };
        let token = self.redis.get(key).await;
        let token =
            token.unwrap_or_else(|| panic!("the body is running, but {key} is not in Redis"));
        if let Some(known) = started {
            assert_eq!((&*known.key, &known.token), (key, &token));
        }
        token
    }
}

/// A typical application error type for the web handlers.
#[derive(Debug, thiserror::Error)]
#[error("{} is in progress", .0.key().unwrap_or_default())]
struct AppError(#[from] LockError);

impl AppError {
    fn status(&self) -> u16 {
        if self.0.is_busy() { 409 } else { 503 }
    }
}

/// The status and body of an HTTP response.
pub(crate) type Reply = (u16, String);

fn ok(body: &str) -> Reply {
    (200, body.to_owned())
}

fn conflict(key: &str) -> Reply {
    (409, format!("{key} is in progress"))
}

/// Sends a request over a new connection, which is closed when the future is dropped.
pub(crate) async fn send(server: SocketAddr, method: &str, path: &str, json: &str) -> Reply {
    let response = request(server, method, path, json).await;
    (response.status().as_u16(), response.into_body())
}

/// Sends a `POST` request and never reads the response. Dropping the future resets the connection.
pub(crate) async fn send_until_reset(server: SocketAddr, path: &str) {
    let mut stream = tokio::net::TcpStream::connect(server).await.unwrap();
    stream.set_zero_linger().unwrap();
    let request = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    std::future::pending::<()>().await;
}

/// Like `send`, but returns the whole response.
async fn request(
    server: SocketAddr,
    method: &str,
    path: &str,
    json: &str,
) -> hyper::Response<String> {
    let stream = tokio::net::TcpStream::connect(server)
        .await
        .expect("failed to connect");
    let io = hyper_util::rt::TokioIo::new(stream);
    let (mut client, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
    let request = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("host", server.to_string())
        .header("content-type", "application/json")
        .body(json.to_owned())
        .unwrap();
    let exchange = async move {
        let response = client
            .send_request(request)
            .await
            .expect("the request failed");
        // A response body may end only when the connection closes. Drop the client, so that the
        // connection does not stay open for a second request.
        drop(client);
        let (head, body) = response.into_parts();
        let body = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await;
        hyper::Response::from_parts(head, String::from_utf8(body.unwrap().into()).unwrap())
    };
    // Drive the connection on this task, so that it is dropped together with the request.
    let (reply, _) = tokio::join!(exchange, connection);
    reply
}
