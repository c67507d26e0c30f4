//! Requests in doubt, cleanups, releases and renewals on one connection.

use std::sync::Mutex;

use redis::aio::ConnectionLike;
use redis::{Cmd, ConnectionAddr, Pipeline, RedisFuture, Value};

use super::*;
use crate::backend::redis::renewal::renew_external;
use crate::backend::{SentRequest as _, Settled};
use crate::client::connection::Connection;
use crate::client::connection::pipeline::Framing;
use crate::client::connection::tests::{WAIT, connection, due, open_with, say};
use crate::client::hooks::ServerObserver as _;
use crate::client::tests::{error, server, willing_server};
use crate::util::mutex::lock;

async fn open(address: &ConnectionAddr, expected: Expected) -> Connection {
    let options = options(60_000, 60_000, None).with_hooks(Arc::<LockHooks>::default());
    open_with(options, address, expected, None).await
}

/// An external connection of an unknown type that gives this reply to every command. It rejects a
/// pipeline of several commands with `CROSSSLOT`, and never replies to other pipelines.
#[derive(Clone)]
struct Resending(&'static str);

impl ConnectionLike for Resending {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(std::future::ready(redis::parse_redis_value(
            format!("{}\r\n", self.0).as_bytes(),
        )))
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            if count > 1 {
                Err(error("CROSSSLOT several slots"))
            } else {
                std::future::pending().await
            }
        })
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn error_reply_stays_in_doubt_unless_it_proves_no_effect() {
    let own = connection(None).await;
    for (reply, sent_once, sent_twice) in [
        ("-NOPERM no", false, false),
        ("-READONLY no", false, true),
        ("-ERR proxy timeout", true, true),
    ] {
        let external = Connection::external(External::new(Resending(reply)));
        for (connection, needs_clean_up) in [(&own, sent_once), (&external, sent_twice)] {
            let unanswered = InDoubt::default();
            assert!(
                connection
                    .send(say(reply), WAIT, &unanswered, due())
                    .await
                    .is_err()
            );
            assert_eq!(unanswered.has_requests(), needs_clean_up, "{reply}");
        }
    }
}

#[tokio::test]
async fn cleanup_on_the_connection_suffices_unless_it_is_rejected() {
    for (expected, reply, settled) in [
        (Expected::Standalone, ":1", Settled::Undone),
        (Expected::Standalone, "-READONLY no", Settled::UndoFailed),
        (Expected::SentinelPrimary, ":1", Settled::Undone),
        (
            Expected::ClusterNode,
            "-MOVED 1 other:1",
            Settled::UndoFailed,
        ),
    ] {
        let address = server(move |command| {
            if command.starts_with("EVAL") {
                reply
            } else {
                "+OK"
            }
            .to_owned()
        });
        let connection = open(&address.await, expected).await;
        assert_eq!(
            connection.kind().settle(&target("a"), Duration::ZERO).await,
            settled,
            "{expected:?}, {reply}"
        );
    }
}

#[tokio::test]
async fn cleanup_is_replayed_after_a_failover() {
    for has_failed_over_before in [false, true] {
        let connection = open(&willing_server().await, Expected::SentinelPrimary).await;
        let releases = ReleaseLog::from_observer(
            connection
                .as_owned()
                .unwrap()
                .server
                .observer
                .clone()
                .unwrap(),
        )
        .unwrap();
        let fail_over = |now: bool| now.then(|| releases.on_slots_moved(&[Slot(0)]));
        fail_over(has_failed_over_before);
        connection.kind().settle(&target("a"), Duration::ZERO).await;
        fail_over(!has_failed_over_before);
        assert_eq!(
            releases
                .replay_queue()
                .due()
                .now_or_never()
                .map(|due| due.len()),
            Some(1)
        );
    }
}

#[tokio::test]
async fn background_release_reports_its_reply() {
    let (connection, (report, mut outcomes)) = (
        connection(None).await,
        tokio::sync::mpsc::unbounded_channel(),
    );
    let release = BackgroundReleases::default().begin(
        &connection,
        "lock:a".into(),
        Box::new(move |outcome| report.send(outcome).unwrap()),
    );
    connection
        .as_owned()
        .unwrap()
        .pipeliner
        .send_in_background(&say(":1"), release);
    assert!(matches!(
        outcomes.recv().await,
        Some(BackgroundOutcome::Done)
    ));
}

#[tokio::test(start_paused = true)]
async fn split_renewal_pipelines_get_three_quarters_of_the_time() {
    let connection = Connection::external(External::new(Resending(":1")));
    let deadline = Deadline::start(Duration::from_secs(12));
    let answers = renew_external(
        connection.as_external().unwrap(),
        &[&target("a"), &target("b")],
        deadline,
    )
    .await
    .unwrap();
    std::assert_matches!(answers[..], [Err(_), Err(_)], "{answers:?}");
    assert_eq!(deadline.began().elapsed().as_secs(), 9);
}

#[tokio::test]
async fn commands_stay_in_order_when_replies_are_dropped() {
    let seen = Arc::<Mutex<Vec<String>>>::default();
    let log = Arc::clone(&seen);
    let address = server(move |command| {
        lock(&log).extend(command.strip_prefix("SAY ").map(str::to_owned));
        "+OK".to_owned()
    });
    let connection = open(&address.await, Expected::Standalone).await;
    let sent = InDoubt::default();
    let mut expected: Vec<_> = (0..30_000).map(|n| n.to_string()).collect();
    for text in &expected {
        futures_util::FutureExt::now_or_never(connection.send(
            say(text),
            Framing::default(),
            &sent,
            due(),
        ));
    }
    connection
        .send(say("last"), Framing::default(), &sent, due())
        .await
        .unwrap();
    expected.push("last".to_owned());
    assert_eq!(*lock(&seen), expected);
}

/// Guarantee 4: the connection may have sent the release twice.
#[tokio::test]
async fn absent_key_is_not_a_loss_on_a_connection_that_may_resend() {
    let connection = External::new(Resending("*1\r\n:1"));
    let backend = RedisBackend::new(connection, Arc::default(), Duration::from_mins(1));
    let mut target = target("a");
    target.mode = Mode::Shared;
    let released = backend
        .release(&target, Duration::ZERO, &InDoubt::default())
        .await;
    std::assert_matches!(released, Ok(Released::Unclear(None)), "{released:?}");
}
