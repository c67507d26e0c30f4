//! A link to Redis with an exact round trip.
//!
//! The proxy of the tests uses tokio's timer, which adds about 1 ms in each direction. Beside 5 ms
//! bodies that would decide whether a key is saturated, so this link sleeps on threads.

use std::io::{self, Read, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// Accepts connections until it is dropped.
pub(super) struct Link {
    pub(super) port: u16,
    is_open: Option<Arc<()>>,
    requests: Arc<AtomicU64>,
}

impl Link {
    pub(super) fn start(server_port: u16, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        let is_open = Arc::new(());
        let link = Arc::downgrade(&is_open);
        let requests = Arc::default();
        let count = Arc::clone(&requests);
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| link.strong_count() > 0) {
                let connected = client.and_then(|client| {
                    connect(client, server_port, round_trip, Arc::clone(&count))
                });
                connected.expect("the link connects to Redis");
            }
        });
        let is_open = Some(is_open);
        Ok(Self {
            port,
            is_open,
            requests,
        })
    }

    /// Returns the number of commands that clients have sent.
    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.is_open = None;
        // Wakes the thread, so that it exits.
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).ok();
    }
}

/// Forwards everything that is read, so that parsing a request does not delay it.
struct Forward {
    client: TcpStream,
    server: TcpStream,
}

impl Read for Forward {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.client.read(buffer)?;
        self.server.write_all(&buffer[..length])?;
        Ok(length)
    }
}

/// Only replies are delayed. Compared with a symmetric link, that shifts everything that a client
/// does by half a round trip, and Redis receives the same commands at the same intervals.
fn connect(
    mut client: TcpStream,
    port: u16,
    delay: Duration,
    requests: Arc<AtomicU64>,
) -> io::Result<()> {
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut forward = Forward {
        client: client.try_clone()?,
        server: server.try_clone()?,
    };
    thread::spawn(move || {
        let mut parser = redis::Parser::new();
        while parser.parse_value(&mut forward).is_ok() {
            requests.fetch_add(1, Ordering::Relaxed);
        }
        forward.server.shutdown(Shutdown::Both)
    });
    let (delayed, replies) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 16_384];
        while let Ok(length @ 1..) = server.read(&mut buffer) {
            let reply = (Instant::now() + delay, buffer[..length].to_vec());
            delayed.send(reply).ok();
        }
    });
    thread::spawn(move || {
        for (due, bytes) in replies {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            client.write_all(&bytes)?;
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}
