//! A Redis proxy that replies with errors while its server is down or slow, as Envoy and twemproxy
//! do. The client's connection stays open and responsive.
//!
//! Like those proxies, it supports only RESP2. A request that has timed out stays in the server's
//! queue and is still executed, which is the worst case for the load on a slow server.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::slow_server::Traffic;
use crate::{free_port, lock, resp};

/// A request, and the sender of its reply. Dropping the sender fails the request.
type Forwarded = (Vec<u8>, oneshot::Sender<Vec<u8>>);

/// A running proxy. It has a dedicated thread, so that a busy client causes no timeouts.
pub(crate) struct ErrorProxy {
    port: u16,
    traffic: Arc<Mutex<Traffic>>,
    /// Dropping it stops the thread.
    _stop: oneshot::Sender<()>,
}

impl ErrorProxy {
    /// Starts a proxy for the loopback port `target`, which waits for each reply for `timeout`. The
    /// library recognizes it only if it `is_envoy`.
    pub(crate) fn start(target: u16, timeout: Duration, is_envoy: bool) -> Self {
        let port = free_port();
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let listener = listener.expect("the proxy's port is free");
        let traffic = Arc::default();
        let (stop, stopped) = oneshot::channel();
        let proxy = listen(listener, target, timeout, is_envoy, Arc::clone(&traffic));
        thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("the proxy's runtime starts");
            runtime.spawn(proxy);
            runtime.block_on(stopped).ok();
        });
        Self {
            port,
            traffic,
            _stop: stop,
        }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the traffic that clients have sent, without its cost.
    pub(crate) fn traffic(&self) -> Traffic {
        *lock(&self.traffic)
    }
}

async fn listen(
    listener: std::net::TcpListener,
    target: u16,
    timeout: Duration,
    is_envoy: bool,
    traffic: Arc<Mutex<Traffic>>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (client, _) = listener.accept().await?;
        lock(&traffic).connections += 1;
        tokio::spawn(serve(
            client,
            target,
            timeout,
            is_envoy,
            Arc::clone(&traffic),
        ));
    }
}

async fn serve(
    mut client: TcpStream,
    target: u16,
    timeout: Duration,
    is_envoy: bool,
    traffic: Arc<Mutex<Traffic>>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (upstream, requests) = mpsc::unbounded_channel();
    let (expect, mut expected) = mpsc::unbounded_channel();
    let read_requests = async {
        let mut buffer = Vec::new();
        while from_client.read_buf(&mut buffer).await? > 0 {
            while let Ok(Some(request)) = resp::request(&buffer) {
                let bytes: Vec<u8> = buffer.drain(..request.length).collect();
                let mut traffic = lock(&traffic);
                traffic.commands += 1;
                traffic.bytes += bytes.len() as u64;
                let (sender, reply) = oneshot::channel::<Vec<u8>>();
                expect.send((Instant::now() + timeout, reply)).ok();
                if request.args[0].eq_ignore_ascii_case(b"HELLO") {
                    sender.send(b"-ERR unknown command 'HELLO'\r\n".into()).ok();
                } else if is_envoy && matches!(&request.args[..], [name, _, _] if name == b"EVAL") {
                    let arity = b"-wrong number of arguments for 'EVAL' command\r\n";
                    sender.send(arity.into()).ok();
                } else {
                    upstream.send((bytes, sender)).ok();
                }
            }
        }
        Ok(())
    };
    let write_replies = async {
        while let Some((deadline, reply)) = expected.recv().await {
            let reply = timeout_at(deadline, reply).await.ok().and_then(Result::ok);
            let reply = reply.unwrap_or_else(|| b"-upstream failure\r\n".into());
            to_client.write_all(&reply).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = read_requests => result,
        result = write_replies => result,
        () = forward(requests, target) => Ok(()),
    }
}

/// Forwards the requests of one client. Each request that finds no connection tries to open one.
async fn forward(mut requests: mpsc::UnboundedReceiver<Forwarded>, target: u16) {
    while let Some(first) = requests.recv().await {
        relay(first, &mut requests, target).await.ok();
    }
}

/// Forwards requests on one connection until it fails.
async fn relay(
    (bytes, sender): Forwarded,
    requests: &mut mpsc::UnboundedReceiver<Forwarded>,
    target: u16,
) -> io::Result<()> {
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await?;
    server.set_nodelay(true)?;
    server.write_all(&bytes).await?;
    let mut pending = VecDeque::from([sender]);
    let mut buffer = Vec::new();
    loop {
        tokio::select! {
            Some((bytes, sender)) = requests.recv() => {
                pending.push_back(sender);
                server.write_all(&bytes).await?;
            }
            read = server.read_buf(&mut buffer) => {
                if read? == 0 {
                    return Ok(());
                }
                while let Ok(Some(length)) = resp::reply(&buffer) {
                    let sender = pending.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                    sender.send(buffer.drain(..length).collect()).ok();
                }
            }
        }
    }
}
