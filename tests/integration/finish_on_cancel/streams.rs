//! Streams. The protection ends when the handler returns, so it does not cover a streamed response
//! or a WebSocket.

use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::routing::{MethodRouter, get};
use futures_util::{StreamExt as _, stream};
use lock_runtime::OnDrop;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;

/// Opens a response whose stream owns a guard. While the client is connected, a shutdown sees that
/// lock but no request. When the client leaves, the lock is released.
async fn assert_stream_is_not_protected(locks: &LockManager, handler: MethodRouter, status: &str) {
    let routes = axum::Router::new().route("/", handler);
    let address = serve_axum(routes.layer(locks.layer().finish_on_cancel())).await;

    let mut client = BufReader::new(TcpStream::connect(address).await.unwrap());
    let request = "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    client.read_line(&mut response).await.unwrap();
    assert!(response.contains(status), "{response}");

    let unfinished = locks.shutdown(Duration::ZERO).await.unwrap_err();
    assert_eq!((unfinished.requests, unfinished.held.len()), (0, 1));
    drop(client);
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(locks.inspect("feed").await.unwrap().is_none());
}

#[tokio::test]
async fn streamed_body_is_dropped_when_its_client_leaves() {
    async fn export() -> Result<Body, LockError> {
        let guard = LockManager::current()
            .unwrap()
            .lock("feed", TTL)
            .acquire(OnDrop::Release)
            .await?;
        let rows = stream::iter(["row"]).chain(stream::pending());
        let rows = rows.map(move |row| {
            if guard.is_lost() {
                Err("lost")
            } else {
                Ok(row)
            }
        });
        Ok(Body::from_stream(rows))
    }
    assert_stream_is_not_protected(&LockManager::in_memory(), get(export), "200").await;
}

#[tokio::test]
async fn websocket_is_not_part_of_its_request() {
    async fn subscribe(upgrade: WebSocketUpgrade) -> Result<axum::response::Response, LockError> {
        let guard = LockManager::current()
            .unwrap()
            .lock("feed", TTL)
            .acquire(OnDrop::Release)
            .await?;
        Ok(upgrade.on_upgrade(async move |mut socket| {
            let _guard = guard;
            while let Some(Ok(_)) = socket.recv().await {}
        }))
    }
    assert_stream_is_not_protected(&LockManager::in_memory(), get(subscribe), "101").await;
}
