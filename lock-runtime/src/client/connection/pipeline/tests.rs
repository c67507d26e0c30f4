//! Tests which command each reply reaches, and when commands are written.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::*;
use crate::client::connection::socket;
use crate::client::tests::{options, willing_server};

#[tokio::test]
async fn command_is_written_although_another_thread_had_the_socket() {
    let socket = socket::open(&willing_server().await, &options(1, 1, None)).await;
    let connection = Pipeliner::start(socket.unwrap(), Setup::default());
    connection.query(command(&["PING"])).await.unwrap();
    let reply = {
        let _writing = lock(&connection.shared.output);
        connection.enqueue(command(&["SAY", ":7"]))
    };
    let reply = tokio::time::timeout(Duration::from_secs(10), reply).await;
    assert_eq!(reply.unwrap().unwrap(), Value::Int(7));
}

/// A connection that needs one replica, and the server's end of it.
struct Replicated(Pipeliner, DuplexStream);

impl Replicated {
    /// Also sends one write, whose `WAIT` blocks the connection.
    async fn start() -> (Self, PendingReply) {
        let (client, server) = tokio::io::duplex(IDLE_CAPACITY);
        let (reader, writer) = tokio::io::split(client);
        let setup = Setup {
            replication: Some(Arc::new(Replication::new(1, Duration::from_secs(1)))),
            ..Setup::default()
        };
        let mut this = Self(
            Pipeliner::start((Box::new(reader), Box::new(writer)), setup),
            server,
        );
        let first = this.submit("SET");
        assert_eq!(this.received().await, ["SET", "WAIT"]);
        (this, first)
    }

    fn submit(&self, name: &str) -> PendingReply {
        let framing = Framing {
            wait: (name == "SET").then_some(|_| true),
            ..Framing::default()
        };
        self.0.submit(&command(&[name]).into(), framing).0
    }

    /// Returns the names of the commands in the next batch.
    async fn received(&mut self) -> Vec<String> {
        let mut bytes = Vec::with_capacity(IDLE_CAPACITY);
        self.1.read_buf(&mut bytes).await.unwrap();
        let lines = str::from_utf8(&bytes).unwrap().lines();
        let names = lines.filter(|line| line.starts_with(char::is_alphabetic));
        names.map(str::to_owned).collect()
    }

    async fn reply(&mut self, replies: &str) {
        self.1.write_all(replies.as_bytes()).await.unwrap();
    }
}

/// Guarantee 11, guarantee 14.
#[tokio::test]
async fn write_is_acknowledged_only_by_the_wait_command_of_its_own_batch() {
    for (first_count, second_count) in [(1, 0), (0, 1)] {
        let (mut connection, first) = Replicated::start().await;
        let second = ["GET", "SET", "SET", "GET"].map(|name| connection.submit(name));
        connection
            .reply(&format!(":10\r\n:{first_count}\r\n"))
            .await;
        assert_eq!(
            connection.received().await,
            ["GET", "SET", "SET", "GET", "WAIT"]
        );
        connection
            .reply(&format!(":11\r\n:12\r\n:13\r\n:14\r\n:{second_count}\r\n"))
            .await;
        let replies = std::iter::once(first).chain(second).zip(10..);
        let counts = [first_count, 1, second_count, second_count, 1];
        for ((reply, value), count) in replies.zip(counts) {
            assert_eq!(reply.await.ok(), (count > 0).then_some(Value::Int(value)));
        }
    }
}

/// Guarantee 14.
#[tokio::test]
async fn surplus_reply_is_not_given_to_a_command_that_is_still_unsent() {
    let (mut connection, first) = Replicated::start().await;
    let unsent = connection.submit("GET");
    connection.reply("+OK\r\n:1\r\n+OK\r\n").await;
    assert_eq!(first.await.unwrap(), Value::Okay);
    std::assert_matches!(unsent.await, Err(Failure::Closed(_)));
}

/// A batch that waited in the server could no longer take in later commands.
#[tokio::test(start_paused = true)]
async fn next_batch_is_written_only_after_the_reply_to_the_wait_command() {
    let (mut connection, _first) = Replicated::start().await;
    let _second = connection.submit("GET");
    connection.reply("+OK\r\n").await;
    let early = tokio::time::timeout(Duration::from_secs(1), connection.received());
    assert!(early.await.is_err());
    connection.reply(":1\r\n").await;
    assert_eq!(connection.received().await, ["GET"]);
}

/// Guarantee 3, guarantee 4: a node that already owns the slot executes the command anyway.
#[tokio::test]
async fn rejection_of_asking_replaces_only_a_redirection() {
    for (reply, expected) in [(":7", "int(7)"), ("-MOVED 1 127.0.0.1:1", "denied")] {
        let (mut connection, _first) = Replicated::start().await;
        let framing = Framing {
            asking: true,
            ..Framing::default()
        };
        let result = connection.0.submit(&command(&["GET"]).into(), framing).0;
        connection.reply("+OK\r\n:1\r\n").await;
        assert_eq!(connection.received().await, ["ASKING", "GET"]);
        connection
            .reply(&format!("-NOPERM denied\r\n{reply}\r\n"))
            .await;
        let result = format!("{:?}", result.await);
        assert!(result.contains(expected), "{result}");
    }
}

/// Guarantee 9, guarantee 13: a proxy can reply to a query although its server is stalled.
#[tokio::test]
async fn only_a_reply_to_a_caller_ends_a_silence() {
    let socket = socket::open(&willing_server().await, &options(1, 1, None)).await;
    let connection = Pipeliner::start(socket.unwrap(), Setup::default());
    connection.health().note_wait(0);
    connection.query(command(&["PING"])).await.unwrap();
    assert!(connection.health().is_silent());
    connection.enqueue(command(&["SAY", ":7"])).await.unwrap();
    assert!(!connection.health().is_silent());
}

/// Guarantee 9: a runtime that shuts down drops the task. A handshake must not take that for
/// the rejection of an optional command.
#[tokio::test(start_paused = true)]
async fn commands_fail_when_the_task_is_dropped() {
    let (Replicated(connection, _server), write) = Replicated::start().await;
    connection.task.abort();
    let queries = connection.query_all(vec![command(&["PING"])]);
    let queries = tokio::time::timeout(Duration::from_secs(1), queries);
    assert!(queries.await.unwrap().is_err());
    std::assert_matches!(write.await, Err(Failure::Closed(_)));
    assert!(!connection.health().is_usable());
}

/// Guarantee 14: the rest of a command must follow before the next one.
#[tokio::test(start_paused = true)]
async fn batch_is_written_completely_if_the_socket_accepts_only_a_part() {
    let (mut connection, _first) = Replicated::start().await;
    let commands = ["x".repeat(IDLE_CAPACITY * 3), "GET".to_owned()];
    let _replies = commands.each_ref().map(|name| connection.submit(name));
    connection.reply("+OK\r\n:1\r\n").await;
    let expected = commands
        .map(|name| command(&[&name]).get_packed_command())
        .concat();
    let mut written = vec![0; expected.len()];
    let read = connection.1.read_exact(&mut written);
    tokio::time::timeout(Duration::from_secs(1), read)
        .await
        .unwrap()
        .unwrap();
    assert!(written == expected);
}
