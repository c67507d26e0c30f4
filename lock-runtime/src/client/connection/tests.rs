use super::handshake::Handshake;
use super::login::Greeting;
use super::pipeline::Setup;
use super::server::{Expected, ServerState};
use super::*;
use crate::client::config::ConnectConfig;
use crate::client::tests::{options, server, willing_server};
use crate::types::error::StoreError;

pub(crate) const WAIT: Framing = Framing {
    asking: false,
    wait: Some(|value| *value != Value::Int(0)),
    is_gated: true,
};

async fn open(address: &ConnectionAddr, expected: Expected, replicas: Option<u32>) -> Connection {
    open_with(options(60_000, 60_000, None), address, expected, replicas).await
}

pub(crate) async fn open_with(
    options: ConnectConfig,
    address: &ConnectionAddr,
    expected: Expected,
    replicas: Option<u32>,
) -> Connection {
    let replication =
        replicas.map(|wanted| Arc::new(Replication::new(wanted, Duration::from_secs(1))));
    let options = Arc::new(options);
    let server = ServerState::new(&options);
    let handshake = Arc::new(Handshake {
        options,
        server,
        expected,
        replication,
    });
    handshake.open(address).await.unwrap()
}

pub(crate) async fn connection(replicas: Option<u32>) -> Connection {
    open(&willing_server().await, Expected::Standalone, replicas).await
}

pub(crate) fn due() -> Due {
    Due {
        at: Instant::now() + Duration::from_mins(1),
        priority: Priority::Normal,
    }
}

pub(crate) fn say(reply: &str) -> Encoded<'static> {
    command(&["SAY", reply]).into()
}

/// A restricted proxy without a password gets no greeting.
#[tokio::test]
async fn command_is_written_after_an_empty_greeting() {
    let (address, options) = (willing_server().await, options(60_000, 60_000, None));
    let opened = login::open(&address, &options, Greeting::Restricted, Setup::default()).await;
    let (connection, _) = opened.map_err(StoreError::from).unwrap();
    tokio::task::yield_now().await;
    let reply = connection.query(command(&["SAY", ":7"]));
    let reply = tokio::time::timeout(Duration::from_secs(20), reply).await;
    assert_eq!(reply, Ok(Ok(Value::Int(7))));
}

#[tokio::test]
async fn unreplicated_grant_fails_but_a_rejection_stands() {
    let connection = connection(Some(1)).await;
    for sending in [
        WAIT,
        Framing {
            asking: true,
            ..WAIT
        },
    ] {
        let grant = connection.send(say(":1"), sending, &Unlogged, due()).await;
        std::assert_matches!(grant, Err(Failure::Store(_)), "{sending:?}");
        let refusal = connection.send(say(":0"), sending, &Unlogged, due()).await;
        std::assert_matches!(refusal, Ok(Value::Int(0)), "{sending:?}");
    }
}

#[tokio::test]
async fn slow_and_replicated_connections_count_as_silent_later() {
    let patience = |connection: &Connection| connection.patience(Duration::from_secs(12)).as_secs();
    assert_eq!(patience(&connection(Some(1)).await), 9);
    let plain = connection(None).await;
    assert_eq!(patience(&plain), 4);
    let health = plain.health().unwrap();
    health.note_wait(health.replies());
    health.note_reply();
    assert_eq!(patience(&plain), 9);
}

/// Guarantee 13: a stalled server gets no new work, even if its only request was sent late.
#[tokio::test]
async fn request_sent_after_its_deadline_is_late_one_timeout_later() {
    let timeout = Duration::from_mins(1);
    let connection = connection(None).await;
    let is_behind = || connection.health().unwrap().is_behind(Priority::Normal);
    tokio::time::pause();
    let unanswered = connection.send_unlogged(command(&["SAY", ""]), Instant::now(), timeout);
    assert!(unanswered.now_or_never().is_none());
    tokio::time::sleep(timeout * 99 / 100).await;
    assert!(!is_behind());
    tokio::time::sleep(timeout * 2 / 100).await;
    assert!(is_behind());
}

#[tokio::test]
async fn tasks_end_with_their_connection() {
    let connection = connection(None).await;
    let health = Arc::downgrade(connection.health().unwrap());
    drop(connection);
    tokio::spawn(async {}).await.unwrap();
    assert_eq!(health.strong_count(), 0);
}

/// Otherwise each later command would get the reply to the one before it.
#[tokio::test]
async fn reply_without_a_command_closes_the_connection() {
    let connection = connection(None).await;
    let send = |reply| connection.send(say(reply), Framing::default(), &Unlogged, due());
    std::assert_matches!(send(":7\r\n+OK").await, Ok(Value::Int(7)));
    connection.health().unwrap().closed().await;
    std::assert_matches!(send(":8").await, Err(Failure::Closed(_)));
}

/// The first bytes of a push and of an array.
const PUSH_TYPES: [char; 2] = ['>', '*'];

fn push(of_type: char, kind: &str, channel: &str) -> String {
    format!("{of_type}3\r\n+{kind}\r\n+{channel}\r\n:1")
}

#[tokio::test]
async fn push_is_not_taken_for_a_reply_even_as_an_array() {
    let connection = connection(None).await;
    for of_type in PUSH_TYPES {
        for kind in [
            "message",
            "smessage",
            "unsubscribe",
            "sunsubscribe",
            "invalidate",
        ] {
            let reply = format!("{}\r\n:7", push(of_type, kind, "a"));
            let reply = connection.send(say(&reply), Framing::default(), &Unlogged, due());
            std::assert_matches!(reply.await, Ok(Value::Int(7)), "{of_type} {kind}");
        }
    }
}

#[tokio::test]
async fn confirmation_without_a_subscription_closes_the_connection() {
    for of_type in PUSH_TYPES {
        for kind in ["subscribe", "ssubscribe"] {
            let connection = connection(None).await;
            let reply = format!("{}\r\n:7", push(of_type, kind, "a"));
            let reply = connection.send(say(&reply), Framing::default(), &Unlogged, due());
            std::assert_matches!(reply.await, Err(Failure::Closed(_)), "{kind}");
        }
    }
}

#[tokio::test]
async fn subscription_accepts_only_its_confirmation_or_an_error() {
    for (reply, is_subscribed, stays_open) in [
        (push('>', "ssubscribe", "a"), true, true),
        (push('*', "ssubscribe", "a"), true, true),
        ("-MOVED 1 other:1".to_owned(), false, true),
        (push('>', "ssubscribe", "b"), false, false),
        ("+OK".to_owned(), false, false),
    ] {
        let sent = reply.clone();
        let address = server(move |command| match command {
            "SSUBSCRIBE a" => sent.clone(),
            _ => ":7".to_owned(),
        });
        let connection = open(&address.await, Expected::Standalone, None).await;
        let pipeliner = &connection.as_owned().unwrap().pipeliner;
        let result = pipeliner.subscribe("SSUBSCRIBE", vec!["a".to_owned()]);
        let result = (result.await.is_ok(), connection.is_usable());
        assert_eq!(result, (is_subscribed, stays_open), "{reply:?}");
    }
}
