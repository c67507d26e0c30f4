//! The `MONITOR` client and the event recorder record what happened.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use tests::events;
use tests::monitor::Monitor;
use tests::process::ran_in_separate_process;
use tests::server::RedisServer;
use tracing::instrument::WithSubscriber as _;

use super::{BRIEF, call};

#[tokio::test]
async fn monitor_records_exactly_the_executed_commands() {
    let server = RedisServer::start().await;
    let mut connection = server.connection().await;
    let monitor = Monitor::attach(&server);
    call(&mut connection, &["SELECT", "3"])
        .await
        .expect("SELECT failed");
    call(&mut connection, &["SET", "k \"\\\n\u{e9}", "v"])
        .await
        .expect("SET failed");
    call(
        &mut connection,
        &["EVAL", "return redis.call('GET', KEYS[1])", "1", "k"],
    )
    .await
    .expect("EVAL failed");
    let seen = monitor.settled().await;
    let args: Vec<_> = seen.iter().map(|command| command.args.join("|")).collect();
    let eval = "EVAL|return redis.call('GET', KEYS[1])|1|k";
    assert_eq!(args, ["SELECT|3", "SET|k \"\\\n\u{e9}|v", eval, "GET|k"]);
    assert!(seen[1..].iter().all(|command| command.db == 3));
    assert_eq!(seen.iter().filter(|command| command.in_script()).count(), 1);
    assert!(seen[0].client.starts_with("127.0.0.1:") && seen[0].client == seen[2].client);
    assert_eq!(monitor.wire().await.len(), 3);
    assert_eq!(monitor.take().len(), 4);
    assert_eq!(monitor.settled().await, [] as [tests::monitor::Executed; 0]);
}

#[tokio::test]
async fn monitor_sees_requests_whose_replies_are_unread() {
    let server = RedisServer::start().await;
    let monitor = Monitor::attach(&server);
    let connect = |_| TcpStream::connect(("127.0.0.1", server.port())).expect("failed to connect");
    let mut connections: Vec<_> = (0..20).map(connect).collect();
    for connection in &mut connections {
        connection
            .write_all(b"INCR count\r\n")
            .expect("failed to send the command");
    }
    let counted = monitor
        .settled()
        .await
        .iter()
        .filter(|command| command.is("incr"))
        .count();
    assert_eq!(counted, 20);
}

#[tokio::test]
async fn recorder_captures_tracing_events_and_spans() {
    let (recorder, _guard) = events::Recorder::install();
    let span = tracing::info_span!(
        "locked",
        key = "lock:order:1",
        outcome = tracing::field::Empty
    );
    span.in_scope(
        || tracing::warn!(target: "lock::release", held_ms = 7, token = %"t", "not held"),
    );
    span.record("outcome", "lost");
    tracing::debug!(key = "lock:order:2", "other");
    let event = recorder
        .wait_for(|event| event.field("held_ms") == "7")
        .await;
    assert_eq!(event.message, "not held");
    assert_eq!(
        (event.level, event.target.as_str()),
        (tracing::Level::WARN, "lock::release")
    );
    assert_eq!(event.field("token"), "t");
    let parent = event.span().expect("the event should be inside a span");
    assert_eq!(
        (parent.name.as_str(), parent.fields["key"].as_str()),
        ("locked", "lock:order:1")
    );
    let spans = recorder.spans();
    assert_eq!(
        (
            spans[0].fields["outcome"].as_str(),
            spans[0].entered,
            spans[0].closed
        ),
        ("lost", 1, false)
    );
    drop(span);
    assert!(recorder.spans()[0].closed);
    assert_eq!(recorder.events().len(), 2);
    assert_eq!(recorder.for_key("order:1").events().len(), 1);
    assert_eq!(recorder.for_key("lock:order:2").events().len(), 1);
    assert!(recorder.for_key("rder:1").events().is_empty());
    let never = tokio::spawn(async move {
        recorder
            .wait_for_within(BRIEF, |event| event.message == "never")
            .await;
    });
    let panic = never
        .await
        .expect_err("the wait should time out")
        .into_panic();
    let message = panic.downcast_ref::<String>().expect("a string payload");
    assert!(
        message.contains("observers.rs") && message.contains("held_ms=7"),
        "{message}"
    );
}

#[tokio::test]
async fn global_recorder_captures_events_of_other_threads() {
    if ran_in_separate_process().await {
        return;
    }
    let recorder = events::global().for_key("background");
    let waiting = recorder.wait_for(|event| event.message == "released");
    let thread = thread::Builder::new().name("worker".into()).spawn(|| {
        thread::sleep(Duration::from_millis(20));
        tracing::info!(key = "lock:background", "released");
        tracing::info!(key = "lock:elsewhere", "released");
    });
    assert_eq!(waiting.await.thread, "worker");
    thread
        .expect("failed to spawn the thread")
        .join()
        .expect("the thread panicked");
    assert_eq!(recorder.events().len(), 1);

    let (detached, dispatch) = events::Recorder::detached();
    async { tracing::info!(key = "lock:background", "detached") }
        .with_subscriber(dispatch)
        .await;
    assert_eq!((detached.events().len(), recorder.events().len()), (1, 1));
}
