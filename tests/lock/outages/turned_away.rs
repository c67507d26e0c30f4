//! Guarantee 4: the error of a connection that a full or protected server closes names the reason.

use std::time::Duration;

use futures_util::future::join_all;
use tests::locks::lock_exclusive;
use tests::managers::patient;
use tests::server::RedisServer;
use tokio::io::{AsyncWriteExt as _, copy, sink};
use tokio::net::TcpListener;

/// Starts a server that sends this error to each new connection and closes it. Returns its port.
async fn turning_away(error: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                socket.write_all(format!("-{error}\r\n").as_bytes()).await?;
                socket.shutdown().await?;
                copy(&mut socket, &mut sink()).await
            });
        }
    });
    port
}

#[tokio::test]
async fn error_has_the_reason_of_the_server_in_every_topology() {
    let errors = [
        "ERR max number of clients reached",
        "ERR max number of clients + cluster connections reached",
        "DENIED Redis is running in protected mode",
    ];
    let urls = [
        "redis://HOST",
        "redis+cluster://HOST",
        "redis+sentinel://HOST/locks",
    ];
    let cases = errors.iter().flat_map(|error| urls.map(|url| (error, url)));
    join_all(cases.map(|(sent, url)| async move {
        let url = url.replace("HOST", &format!("127.0.0.1:{}", turning_away(sent).await));
        // The manager retries failing Sentinels for most of the connect timeout.
        let builder = patient().connect_timeout(Duration::from_secs(4));
        let error = builder.connect(&url).await.unwrap_err().to_string();
        let (_, reason) = sent.split_once(' ').unwrap();
        assert!(error.contains(reason), "{url}: {error}");
        assert!(!error.contains("TLS"), "{url}: {error}");
    }))
    .await;
}

#[tokio::test]
async fn error_at_the_client_limit_explains_that_each_runtime_needs_a_connection() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server.config_set("maxclients", "1").await;
    let on_another_runtime = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(lock_exclusive(&locks, "a")).unwrap_err()
    });
    let error = on_another_runtime.await.unwrap().to_string();
    for part in [
        "max number of clients reached",
        "each tokio runtime",
        "#timeouts-and-connections",
    ] {
        assert!(error.contains(part), "{error}");
    }
}
