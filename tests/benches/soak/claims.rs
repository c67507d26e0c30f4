//! Observes through MONITOR which requests claim a reservation of a contended lock.
//!
//! A claim is a script that writes a token to a key less than a second after a script reserved that key for the token.
//! Claims are missed between a fault that closes the MONITOR connection and the next [`Observer::watch`].
//!
//! MONITOR makes it about twenty times as expensive for a server to load scripts, which can keep it from recovering after a
//! fault. So only the start of a run is observed.

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tests::server::RedisServer;

use crate::contests::Contest;

/// The longest reservation, in seconds.
const RESERVATION: f64 = 1.0;
const OBSERVED_FOR: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(crate) struct Observer {
    /// The connection to each server, by port.
    connections: HashMap<u16, Connection>,
    claimed: HashSet<String>,
    until: Option<Instant>,
}

impl Observer {
    /// Starts to monitor each running server that is not monitored. Does not wait for a reply, as it may be paused.
    pub(crate) fn watch(&mut self, servers: &[RedisServer]) {
        for (_, closed) in self.connections.extract_if(|_, connection| connection.reader.is_finished()) {
            self.claimed.extend(closed.close());
        }
        let until = *self.until.get_or_insert_with(|| Instant::now() + OBSERVED_FOR);
        for server in servers.iter().filter(|server| server.pid().is_some() && Instant::now() < until) {
            if !self.connections.contains_key(&server.port())
                && let Ok(connection) = Connection::open(server.port(), until)
            {
                self.connections.insert(server.port(), connection);
            }
        }
    }

    /// Returns the tokens that claimed a reservation.
    pub(crate) fn finish(mut self) -> HashSet<String> {
        self.claimed.extend(self.connections.into_values().flat_map(Connection::close));
        self.claimed
    }
}

struct Connection {
    stream: TcpStream,
    reader: JoinHandle<HashSet<String>>,
}

impl Connection {
    fn open(port: u16, until: Instant) -> io::Result<Self> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.write_all(b"MONITOR\r\n")?;
        let lines = BufReader::new(stream.try_clone()?).lines().map_while(Result::ok);
        // An error reply, such as from a server that is still loading, ends the thread so that `watch` tries again.
        let (lines, socket) = (
            lines.take_while(move |line| line.starts_with('+') && Instant::now() < until),
            stream.try_clone()?,
        );
        let reader = thread::spawn(move || {
            let claims = claims(lines);
            socket.shutdown(Shutdown::Both).ok();
            claims
        });
        Ok(Self { stream, reader })
    }

    fn close(self) -> HashSet<String> {
        // This fails if the server has already closed the connection.
        self.stream.shutdown(Shutdown::Both).ok();
        self.reader.join().expect("the MONITOR output can be parsed")
    }
}

/// Returns the tokens that claim a reservation in the output of MONITOR.
fn claims(lines: impl Iterator<Item = String>) -> HashSet<String> {
    let (mut reserved, mut claimed) = (HashMap::new(), HashSet::new());
    for line in lines {
        let Some(Write { at, key, value }) = Write::parse(&line) else { continue };
        let target = (key.to_owned(), bare_token(value).to_owned());
        if value.contains(" reserved ") {
            reserved.insert(target, at);
        } else if reserved.remove(&target).is_some_and(|since| at - since < RESERVATION) {
            claimed.insert(target.1);
        }
    }
    claimed
}

/// Removes suffixes such as ` of 2` from a value.
pub(crate) fn bare_token(value: &str) -> &str {
    value.split_once(' ').map_or(value, |(token, _)| token)
}

/// A value that a script wrote to a contended key.
struct Write<'a> {
    /// The server's time, in seconds.
    at: f64,
    key: &'a str,
    value: &'a str,
}

impl<'a> Write<'a> {
    /// Parses a line such as `+1339518083.107412 [0 lua] "SET" "key" "value" "PX" "900"`.
    fn parse(line: &'a str) -> Option<Self> {
        let (at, command) = line.strip_prefix('+')?.split_once(' ')?;
        // The keys and tokens of the soak test contain no quotes.
        let mut args = command.strip_prefix("[0 lua] \"")?.split('"').step_by(2);
        let name = args.next().filter(|name| matches!(*name, "SET" | "ZADD"))?;
        let key = args.next().filter(|key| key.starts_with(Contest::PREFIX))?;
        let value = if name == "SET" { args.next() } else { args.last() }?;
        Some(Self { at: at.parse().ok()?, key, value })
    }
}
