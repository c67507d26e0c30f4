//! The connections that clients have to a server.
//!
//! Tests ask here, and never by `TYPE`: most connections of a manager listen on channels, so they are not `NORMAL`.

use std::io::Write as _;

use redis::{Parser, RedisResult, from_redis_value};

use crate::server::{RedisServer, ask, blocking, close, open};

/// One line of `CLIENT LIST`.
#[derive(Debug)]
pub struct Connection(String);

impl Connection {
    /// A field such as `id` or `cmd`; empty if this server has none of that name.
    #[must_use]
    pub fn field(&self, name: &str) -> &str {
        self.0.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }
}

impl RedisServer {
    /// All connections, monitors too, but for those of replication and the one that asks.
    ///
    /// # Panics
    ///
    /// If the server does not list them.
    pub async fn clients(&self) -> Vec<Connection> {
        let (port, login) = (self.port(), self.login());
        let listed = blocking(move || -> RedisResult<(String, String)> {
            let mut stream = open(port, login.as_ref())?;
            let own = ask(&mut stream, &["CLIENT".into(), "ID".into()])?;
            let list = ask(&mut stream, &["CLIENT".into(), "LIST".into()])?;
            close(stream);
            Ok((from_redis_value(own)?, from_redis_value(list)?))
        });
        let (own, list) = listed.await.expect("the server lists its connections");
        let all = list.lines().map(|line| Connection(line.to_owned()));
        all.filter(|client| client.field("id") != own && !client.field("flags").contains(['M', 'S']))
            .collect()
    }

    /// How many [`clients`](Self::clients) there are.
    pub async fn connections(&self) -> usize {
        self.clients().await.len()
    }

    /// Ends the connections of all [`clients`](Self::clients); how many were ended.
    pub async fn kill_connections(&self) -> usize {
        self.kill_connections_where(|_| true).await
    }

    /// The same for some of them.
    ///
    /// # Panics
    ///
    /// If the server refuses.
    pub async fn kill_connections_where(&self, wanted: impl Fn(&Connection) -> bool) -> usize {
        // In one write, so that they end together.
        let mut kills = redis::pipe();
        for client in self.clients().await.into_iter().filter(wanted) {
            kills.cmd("CLIENT").arg("KILL").arg("ID").arg(client.field("id"));
        }
        let (port, login) = (self.port(), self.login());
        let killed = blocking(move || -> RedisResult<usize> {
            let mut stream = open(port, login.as_ref())?;
            stream.write_all(&kills.get_packed_pipeline())?;
            let (mut parser, mut killed) = (Parser::new(), 0);
            for _ in 0..kills.len() {
                killed += from_redis_value::<usize>(parser.parse_value(&mut stream)?.extract_error()?)?;
            }
            close(stream);
            Ok(killed)
        });
        killed.await.expect("the server ends connections")
    }
}
