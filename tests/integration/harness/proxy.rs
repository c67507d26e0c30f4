//! The proxy forwards traffic intact, and each injected fault reaches the client.

use std::time::Instant;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, RedisResult, Value};
use tests::proxy::{Fault, Flow};
use tests::server::RedisServer;
use tests::{clock, eventually};

use super::{BRIEF, SOON, call, connect, connect_within, ok, reply, server_and_proxy, spawn_call};

async fn assert_no_reply(connection: &mut MultiplexedConnection, args: &[&str]) {
    let reply = clock::timeout(BRIEF, call(connection, args)).await;
    assert_eq!(reply, None, "{args:?} got a reply");
}

#[tokio::test]
async fn proxy_forwards_and_records_commands_and_counts_bytes() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.take_commands();
    let sent = proxy.bytes_from_clients();
    let received = proxy.bytes_from_server();
    assert_eq!(
        call(&mut connection, &["set", "k", "a\r\nb"]).await,
        Ok(ok())
    );
    assert_eq!(server.get("k").await.as_deref(), Some("a\r\nb"));
    let commands = proxy.commands();
    assert_eq!(commands.len(), 1);
    assert_eq!(
        commands[0].args,
        [b"set".to_vec(), b"k".to_vec(), b"a\r\nb".to_vec()]
    );
    assert!(commands[0].is("SET") && commands[0].is("*") && !commands[0].is("GET"));
    assert_eq!(proxy.take_commands(), commands);
    assert_eq!(proxy.commands(), [] as [tests::proxy::Command; 0]);
    assert_eq!(
        proxy.bytes_from_clients() - sent,
        "*3\r\n$3\r\nset\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n".len() as u64
    );
    assert_eq!(proxy.bytes_from_server() - received, "+OK\r\n".len() as u64);
    assert_eq!((proxy.accepted(), proxy.open()), (1, 1));
    drop(connection);
    eventually("the proxy closes the connection", SOON, async || {
        proxy.open() == 0
    })
    .await;
    eventually("the server sees the disconnect", SOON, async || {
        server.connections().await == 0
    })
    .await;
}

#[tokio::test]
async fn proxy_forwards_large_and_pipelined_commands_intact() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.take_commands();
    let large = "x".repeat(3_000_000);
    let mut pipe = redis::pipe();
    pipe.cmd("SET")
        .arg("large")
        .arg(&large)
        .cmd("STRLEN")
        .arg("large")
        .cmd("GET")
        .arg("large");
    let (_, length, value): (String, usize, String) = pipe
        .query_async(&mut connection)
        .await
        .expect("the pipeline should succeed");
    assert_eq!((length, &value), (large.len(), &large));
    assert_eq!(proxy.commands().len(), 3);
    assert!(server.exists("large").await);
}

#[tokio::test]
async fn proxy_can_delay_replies() {
    let (server, proxy) = server_and_proxy().await;
    let connection = connect(&proxy.url()).await;
    proxy.replies(Flow::Delay(BRIEF));
    let start = Instant::now();
    let delayed = spawn_call(&connection, &["SET", "k", "v"]);
    eventually("the request reaches the server", SOON, async || {
        server.exists("k").await
    })
    .await;
    let early = delayed.is_finished();
    assert!(!early || start.elapsed() >= BRIEF);
    assert_eq!(reply(delayed).await, Ok(ok()));
    assert!(start.elapsed() >= BRIEF);
}

#[tokio::test]
async fn proxy_delivers_a_delayed_request_even_after_the_client_disconnects() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.requests(Flow::Delay(BRIEF * 3));
    let start = Instant::now();
    assert_no_reply(&mut connection, &["SET", "k", "late"]).await;
    drop(connection);
    proxy.requests(Flow::Pass);
    let arrived = server.exists("k").await;
    assert!(!arrived || start.elapsed() >= BRIEF * 3);
    eventually("the request arrives", SOON, async || {
        server.get("k").await.as_deref() == Some("late")
    })
    .await;
    eventually("the proxy closes the connection", SOON, async || {
        proxy.open() == 0
    })
    .await;
}

#[tokio::test]
async fn proxy_delivers_a_held_request_even_after_disconnecting_the_client() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.next("SET", Fault::HoldRequest);
    let held = spawn_call(&connection, &["SET", "k", "late"]);
    proxy.wait_for("SET").await;
    proxy.cut_clients();
    reply(held).await.expect_err("the connection should be cut");
    call(&mut connection, &["PING"])
        .await
        .expect_err("the connection should stay closed");
    assert!(!server.exists("k").await);
    proxy.release();
    eventually("the request arrives", SOON, async || {
        server.exists("k").await
    })
    .await;
}

#[tokio::test]
async fn proxy_delivers_held_requests_and_replies_in_order() {
    let (server, proxy) = server_and_proxy().await;
    let connection = connect(&proxy.url()).await;
    proxy.requests(Flow::Hold);
    let first = spawn_call(&connection, &["APPEND", "k", "1"]);
    proxy.wait_for("APPEND").await;
    // The second request must stay behind the first one when the flow resumes.
    let second = spawn_call(&connection, &["APPEND", "k", "2"]);
    proxy
        .wait_for_where(|command| command.words() == ["APPEND", "k", "2"])
        .await;
    assert!(!server.exists("k").await);
    proxy.requests(Flow::Pass);
    assert_eq!(reply(first).await, Ok(Value::Int(1)));
    assert_eq!(reply(second).await, Ok(Value::Int(2)));
    assert_eq!(server.get("k").await.as_deref(), Some("12"));

    proxy.replies(Flow::Hold);
    let held = spawn_call(&connection, &["DEL", "k"]);
    eventually("the request reaches the server", SOON, async || {
        !server.exists("k").await
    })
    .await;
    assert!(!held.is_finished());
    proxy.replies(Flow::Pass);
    assert_eq!(reply(held).await, Ok(Value::Int(1)));
}

#[tokio::test]
async fn proxy_can_discard_replies_or_requests() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.replies(Flow::Swallow);
    assert_no_reply(&mut connection, &["SET", "reply", "v"]).await;
    assert!(server.exists("reply").await);
    proxy.pass();
    let mut connection = connect(&proxy.url()).await;
    proxy.requests(Flow::Swallow);
    assert_no_reply(&mut connection, &["SET", "request", "v"]).await;
    assert!(!server.exists("request").await);
    assert!(
        proxy
            .commands()
            .iter()
            .any(|command| command.words() == ["SET", "request", "v"])
    );
}

#[tokio::test]
async fn proxy_applies_a_fault_only_to_the_matching_command() {
    let (server, proxy) = server_and_proxy().await;
    let connection = connect(&proxy.url()).await;
    let mut other = connection.clone();
    proxy.next("SET", Fault::HoldReply);
    let held = spawn_call(&connection, &["SET", "k", "v"]);
    proxy.wait_for("SET").await;
    // Replies stay in order, so the reply to this second `SET` waits behind the held reply. The
    // second request itself reaches the server without delay.
    let behind = spawn_call(&connection, &["SET", "k2", "v"]);
    eventually("both requests reach the server", SOON, async || {
        server.keys("k*").await.len() == 2
    })
    .await;
    assert!(!held.is_finished() && !behind.is_finished());
    proxy.release();
    assert_eq!(reply(held).await, Ok(ok()));
    assert_eq!(reply(behind).await, Ok(ok()));

    proxy.next("SET", Fault::SwallowReply);
    let mut reply_lost = connect(&proxy.url()).await;
    assert_no_reply(&mut reply_lost, &["SET", "k3", "v"]).await;
    assert!(server.exists("k3").await);

    proxy.next("SET", Fault::DelayReply(BRIEF));
    let start = Instant::now();
    assert_eq!(call(&mut other, &["SET", "k", "v"]).await, Ok(ok()));
    assert!(start.elapsed() >= BRIEF);
    proxy.next_where(
        |command| command.words().contains(&"later".into()),
        Fault::DelayRequest(BRIEF),
    );
    assert_eq!(call(&mut other, &["SET", "k", "now"]).await, Ok(ok()));
    let start = Instant::now();
    assert_eq!(call(&mut other, &["SET", "k", "later"]).await, Ok(ok()));
    assert!(start.elapsed() >= BRIEF);

    proxy.next("SET", Fault::SwallowRequest);
    let mut request_lost = connect(&proxy.url()).await;
    assert_no_reply(&mut request_lost, &["SET", "k4", "v"]).await;
    assert!(!server.exists("k4").await);
}

#[tokio::test]
async fn proxy_injects_an_error_at_the_commands_position_in_a_pipeline() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.every(
        "GET",
        Fault::error("LOADING Redis is loading the dataset in memory"),
    );
    let mut pipe = redis::pipe();
    pipe.ignore_errors()
        .cmd("SET")
        .arg("k")
        .arg("v")
        .cmd("GET")
        .arg("k")
        .cmd("STRLEN")
        .arg("k");
    let (set, get, length): (RedisResult<Value>, RedisResult<Value>, RedisResult<Value>) = pipe
        .query_async(&mut connection)
        .await
        .expect("each command should have a separate result");
    assert_eq!((set, length), (Ok(ok()), Ok(Value::Int(1))));
    assert_eq!(
        get.expect_err("GET should return the injected error")
            .code(),
        Some("LOADING")
    );
    let error = call(&mut connection, &["GET", "k"])
        .await
        .expect_err("the fault should apply to every GET");
    assert_eq!(error.code(), Some("LOADING"));
    proxy.clear_faults();
    assert_eq!(
        call(&mut connection, &["GET", "k"]).await,
        Ok(Value::BulkString(b"v".to_vec()))
    );
    assert!(server.exists("k").await);
}

#[tokio::test]
async fn proxy_does_not_mistake_push_messages_for_replies() {
    let (server, proxy) = server_and_proxy().await;
    let (sender, mut pushes) = tokio::sync::mpsc::unbounded_channel();
    let config = AsyncConnectionConfig::new()
        .set_push_sender(sender)
        .set_connection_timeout(Some(SOON))
        .set_response_timeout(Some(SOON));
    let mut connection = Client::open(format!("{}?protocol=resp3", proxy.url()))
        .expect("a valid URL")
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .expect("a connection");
    call(&mut connection, &["CLIENT", "TRACKING", "ON"])
        .await
        .expect("failed to enable tracking");
    call(&mut connection, &["GET", "k"])
        .await
        .expect("failed to read the key");
    proxy.next("PING", Fault::HoldReply);
    let ping = spawn_call(&connection, &["PING"]);
    proxy.wait_for("PING").await;
    server.set("k", "v").await;
    proxy.release();
    assert_eq!(reply(ping).await, Ok(Value::SimpleString("PONG".into())));
    let push = clock::timeout(SOON, pushes.recv())
        .await
        .flatten()
        .expect("a push");
    assert_eq!(push.kind, redis::PushKind::Invalidate);
}

#[tokio::test]
async fn proxy_cut_method_closes_connections_and_discards_held_requests() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.requests(Flow::Hold);
    let lost = spawn_call(&connection, &["SET", "k", "v"]);
    proxy.wait_for("SET").await;
    proxy.cut();
    assert_eq!(proxy.open(), 0);
    reply(lost).await.expect_err("the connection should be cut");
    call(&mut connection, &["PING"])
        .await
        .expect_err("the connection should stay closed");
    proxy.pass();
    eventually("the server sees the disconnect", SOON, async || {
        server.connections().await == 0
    })
    .await;
    assert!(!server.exists("k").await);
    let mut connection = connect(&proxy.url()).await;
    call(&mut connection, &["PING"])
        .await
        .expect("a new connection should work");
}

#[tokio::test]
async fn proxy_can_close_a_connection_before_or_after_a_command_executes() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    proxy.cut_after_next_request();
    let error = call(&mut connection, &["SET", "after", "v"])
        .await
        .expect_err("the connection should be cut");
    assert!(!error.is_timeout(), "{error}");
    assert!(server.exists("after").await);

    let mut connection = connect(&proxy.url()).await;
    proxy.next("SET", Fault::CutRequest);
    let error = call(&mut connection, &["SET", "before", "v"])
        .await
        .expect_err("the connection should be cut");
    assert!(!error.is_timeout(), "{error}");
    assert!(!server.exists("before").await);
}

#[tokio::test]
async fn proxy_can_discard_all_traffic_of_existing_or_all_connections() {
    let (server, proxy) = server_and_proxy().await;
    let mut old = connect(&proxy.url()).await;
    proxy.black_hole_existing();
    assert_no_reply(&mut old, &["SET", "old", "v"]).await;
    let mut new = connect(&proxy.url()).await;
    assert_eq!(call(&mut new, &["SET", "new", "v"]).await, Ok(ok()));
    assert_eq!(server.keys("*").await, ["new"]);
    drop(old);
    proxy.black_hole();
    assert_no_reply(&mut new, &["SET", "new2", "v"]).await;
    assert!(
        connect_within(&proxy.url(), BRIEF)
            .await
            .map(drop)
            .expect_err("the handshake should fail")
            .is_timeout()
    );
    assert_eq!(server.keys("*").await, ["new"]);
    // The proxy did not forward the disconnect of `old`, so the server still counts that
    // connection.
    assert!(server.connections().await >= 2);
    proxy.pass();
    assert_no_reply(&mut new, &["PING"]).await;
    let mut last = connect(&proxy.url()).await;
    call(&mut last, &["PING"])
        .await
        .expect("a new connection should work again");
}

#[tokio::test]
async fn proxy_can_refuse_new_connections_and_keep_existing_ones() {
    let (_server, proxy) = server_and_proxy().await;
    let mut old = connect(&proxy.url()).await;
    proxy.refuse_new_connections();
    let error = connect_within(&proxy.url(), SOON)
        .await
        .map(drop)
        .expect_err("the connection should be refused");
    assert!(error.is_connection_refusal(), "{error:?}");
    call(&mut old, &["PING"])
        .await
        .expect("the existing connection should still work");
    proxy.accept_new_connections();
    connect(&proxy.url()).await;
}

#[tokio::test]
async fn proxy_fails_client_connections_while_its_server_is_down() {
    let (server, proxy) = server_and_proxy().await;
    let mut connection = connect(&proxy.url()).await;
    server.kill().await;
    call(&mut connection, &["PING"])
        .await
        .expect_err("the existing connection should fail");
    connect_within(&proxy.url(), SOON)
        .await
        .map(drop)
        .expect_err("a new connection should fail");
    server.restart().await;
    connect(&proxy.url()).await;
    let other = RedisServer::start().await;
    proxy.set_target(other.port());
    call(&mut connect(&proxy.url()).await, &["SET", "k", "v"])
        .await
        .expect("the new target should reply");
    assert!(other.exists("k").await && !server.exists("k").await);
}

#[test]
fn proxy_outlives_the_runtime_that_created_it() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime")
    };
    let (server, proxy) = runtime().block_on(server_and_proxy());
    runtime().block_on(async {
        let mut connection = connect(&proxy.url()).await;
        call(&mut connection, &["SET", "k", "v"])
            .await
            .expect("the proxy should still forward commands");
        assert!(server.exists("k").await);
    });
}
