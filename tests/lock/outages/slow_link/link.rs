//! A link to a real server whose delay passes on tokio's clock, as the manager's timeouts do.
//!
//! The clock advances by one tick for each `PING` that the server answers. So a stall of the test or
//! of the server costs no time, and cannot make a reply late.

use std::sync::mpsc;
use std::time::Duration;

use tests::locks::freeze_clock;
use tests::server::RedisServer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::watch;
use tokio::time::{Instant, advance, sleep_until};

use super::MS;

/// Requires a current-thread runtime, and ends with it.
pub(super) struct Link {
    pub(super) url: String,
    round_trip: watch::Sender<Duration>,
    _clock: mpsc::Sender<()>,
}

impl Link {
    /// Starts a link without a delay.
    pub(super) async fn start(server: &RedisServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let target = ("127.0.0.1", server.port());
        tokio::spawn(tick(TcpStream::connect(target).await.unwrap()));
        let (round_trip, current) = watch::channel(Duration::ZERO);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(target).await.unwrap();
                let (requests, to_client) = client.into_split();
                let (replies, to_server) = server.into_split();
                tokio::spawn(forward(requests, to_server, current.clone()));
                tokio::spawn(forward(replies, to_client, current.clone()));
            }
        });
        Self {
            url,
            round_trip,
            _clock: freeze_clock(),
        }
    }

    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        self.round_trip.send_replace(round_trip);
    }
}

async fn tick(mut server: TcpStream) -> std::io::Result<()> {
    loop {
        server.write_all(b"PING\r\n").await?;
        server.read_exact(&mut [0; "+PONG\r\n".len()]).await?;
        advance(MS).await;
    }
}

/// Forwards one direction, after half a round trip.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    round_trip: watch::Receiver<Duration>,
) {
    to.as_ref().set_nodelay(true).ok();
    let (sender, mut in_flight) = unbounded_channel();
    tokio::spawn(async move {
        let mut bytes = vec![0; 65_536];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            let due = Instant::now() + *round_trip.borrow() / 2;
            sender.send((due, bytes[..count].to_vec())).ok();
        }
    });
    while let Some((due, bytes)) = in_flight.recv().await {
        sleep_until(due).await;
        to.write_all(&bytes).await.ok();
    }
}
