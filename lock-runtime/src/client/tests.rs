//! Fake servers and connection options for the unit tests of the client and its users.
//!
//! Each server runs on the test's runtime:
//!
//! - [`server`] replies through a function. With a paused clock it needs [`hold_clock`].
//! - [`UnixServer`] does the same for tests in which a paused clock advances.

#![cfg_attr(
    not(unix),
    allow(
        dead_code,
        reason = "some helpers serve only the tests on Unix sockets"
    )
)]

use std::future::ready;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use redis::{ConnectionAddr, RedisError};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::config::{AskForCredentials, ConnectConfig, ConnectSettings, address};
use super::connection::Connection;
use super::connection::external::External;
use crate::types::error::{StoreError, StoreErrorKind};
use crate::util::mutex::lock;

pub(crate) const MS: Duration = Duration::from_millis(1);

/// The connect and response timeout of [`quick_options`].
pub(crate) const WITHIN: Duration = Duration::from_secs(1);

pub(crate) fn quick_options(settings: ConnectSettings) -> ConnectConfig {
    let settings = ConnectSettings {
        connect_timeout: WITHIN,
        response_timeout: WITHIN,
        ..settings
    };
    ConnectConfig::new(address::single("redis://redis", |_| {}).unwrap(), settings)
}

/// The timeouts are in milliseconds.
pub(crate) fn options(
    response: u64,
    connect: u64,
    credentials: Option<AskForCredentials>,
) -> ConnectConfig {
    let [response_timeout, connect_timeout] = [response, connect].map(Duration::from_millis);
    let settings = ConnectSettings {
        connect_timeout,
        response_timeout,
        credentials,
        ..ConnectSettings::default()
    };
    ConnectConfig::new(local_info(), settings)
}

pub(crate) fn local_info() -> redis::ConnectionInfo {
    address::single("redis://127.0.0.1", |_| {}).unwrap()
}

/// Returns options with which every connect fails after `takes`, and the start times of the
/// attempts.
pub(crate) fn failing(
    kind: StoreErrorKind,
    takes: Duration,
) -> (ConnectConfig, Arc<Mutex<Vec<Instant>>>) {
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&attempts);
    let ask: AskForCredentials = Arc::new(move || {
        lock(&noted).push(Instant::now());
        Box::pin(async move {
            sleep(takes).await;
            Err(StoreError::new(kind, "no connection"))
        })
    });
    (
        quick_options(ConnectSettings {
            credentials: Some(ask),
            ..ConnectSettings::default()
        }),
        attempts,
    )
}

pub(crate) fn at(port: u16) -> ConnectionAddr {
    ConnectionAddr::Tcp("redis".to_owned(), port)
}

pub(crate) fn local(port: u16) -> ConnectionAddr {
    ConnectionAddr::Tcp("127.0.0.1".to_owned(), port)
}

pub(crate) fn error(reply: &str) -> RedisError {
    redis::parse_redis_value(format!("-{reply}\r\n").as_bytes())
        .unwrap()
        .extract_error()
        .unwrap_err()
}

pub(crate) fn unused_connection() -> Connection {
    Connection::external(External::pool(
        std::future::pending::<Result<redis::aio::MultiplexedConnection, String>>,
    ))
}

/// Serves one connection. `answer` maps each command to a reply without its final line break. An
/// empty reply is not sent, and `None` closes the connection.
async fn serve<F: Future<Output = Option<String>>>(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    answer: impl Fn(String) -> F,
) -> Option<()> {
    #[allow(
        clippy::default_trait_access,
        reason = "`redis` does not export the type"
    )]
    let mut decoder = Default::default();
    loop {
        let command = redis::parse_redis_value_async(&mut decoder, &mut stream)
            .await
            .ok()?;
        let words: Vec<String> = redis::from_redis_value(command).ok()?;
        let reply = answer(words.join(" ")).await?;
        if !reply.is_empty() {
            stream
                .write_all(format!("{reply}\r\n").as_bytes())
                .await
                .ok()?;
        }
    }
}

/// Serves every connection to a new port, which is also passed to `answer`.
pub(crate) async fn listen<F: Future<Output = Option<String>> + Send + 'static>(
    answer: impl Fn(String, u16) -> F + Clone + Send + 'static,
) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).ok();
            let answer = answer.clone();
            tokio::spawn(serve(stream, move |command| answer(command, port)));
        }
    });
    port
}

pub(crate) async fn server(
    reply: impl Fn(&str) -> String + Clone + Send + 'static,
) -> ConnectionAddr {
    local(listen(move |command, _| ready(Some(reply(&command)))).await)
}

/// Starts a server without replicas that echoes `SAY reply` and accepts every other command.
pub(crate) async fn willing_server() -> ConnectionAddr {
    server(|command| match command.split_once(' ') {
        Some(("SAY", reply)) => reply.to_owned(),
        Some(("WAIT", _)) => ":0".to_owned(),
        _ => ":1".to_owned(),
    })
    .await
}

/// Keeps a paused clock from advancing while the test waits for a socket, until the result is
/// dropped.
pub(crate) fn hold_clock() -> mpsc::Sender<()> {
    let (held, end) = mpsc::channel();
    tokio::task::spawn_blocking(move || end.recv_timeout(Duration::from_mins(1)));
    held
}

/// A Unix socket delivers immediately, so machine load does not affect a paused clock.
#[cfg(unix)]
pub(crate) struct UnixServer {
    path: std::path::PathBuf,
    commands: Arc<std::sync::Mutex<Vec<String>>>,
}

#[cfg(unix)]
impl UnixServer {
    /// Serves each connection after `delay`.
    pub(crate) fn start(
        delay: Duration,
        reply: impl Fn(&str) -> String + Clone + Send + 'static,
    ) -> Self {
        let path = std::env::temp_dir().join(format!("{}.sock", getrandom::u64().unwrap()));
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let server = Self {
            path,
            commands: Arc::default(),
        };
        let commands = Arc::clone(&server.commands);
        let answer = move |command: String| {
            commands.lock().unwrap().push(command.clone());
            ready(Some(reply(&command)))
        };
        tokio::spawn(async move {
            loop {
                // A paused clock jumps to the next timer during every socket wait. This timer keeps
                // the jumps short.
                let Ok(accepted) =
                    tokio::time::timeout(Duration::from_millis(1), listener.accept()).await
                else {
                    continue;
                };
                let connection = serve(accepted.unwrap().0, answer.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    connection.await
                });
            }
        });
        server
    }

    pub(crate) fn address(&self) -> ConnectionAddr {
        ConnectionAddr::Unix(self.path.clone())
    }

    /// Counts the commands with this prefix.
    pub(crate) fn count(&self, beginning: &str) -> usize {
        self.commands
            .lock()
            .unwrap()
            .iter()
            .filter(|command| command.starts_with(beginning))
            .count()
    }
}

#[cfg(unix)]
impl Drop for UnixServer {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
    }
}
