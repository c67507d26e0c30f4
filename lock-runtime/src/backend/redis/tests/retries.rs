use std::time::Duration;

use super::super::*;
use crate::backend::redis::tests::Step::{self, Disconnects, Replies, Stalls};
use crate::backend::redis::tests::{
    FORBIDS, GRANTS, IS_REPLICA, NOT_NOW, Scripted, TIMEOUT, WRONG_TYPE, one_node, one_server,
    target,
};
use crate::backend::{AcquireOptions, AcquireReply, Backend as _};
use crate::types::error::StoreErrorKind;
use Renewal::{Done, DoneInDoubt, Failed, Lost};

async fn is_granted(steps: &[Step]) -> Result<bool, StoreErrorKind> {
    let (mut server, backend) = Scripted::start(one_server).await;
    let target = target("a");
    let sent = InDoubt::default();
    let attempt = server
        .plays(
            steps,
            backend.acquire(&target, AcquireOptions::default(), &sent),
        )
        .await;
    attempt
        .map(|attempt| matches!(attempt, AcquireReply::Granted { .. }))
        .map_err(|error| error.kind())
}

#[tokio::test]
async fn request_is_retried_once_after_a_disconnect_or_readonly() {
    assert_eq!(is_granted(&[Disconnects, GRANTS]).await, Ok(true));
    assert_eq!(
        is_granted(&[Disconnects, Disconnects]).await,
        Err(StoreErrorKind::Connection)
    );
    assert_eq!(is_granted(&[IS_REPLICA, Replies("+OK")]).await, Ok(true));
    assert_eq!(
        is_granted(&[IS_REPLICA, IS_REPLICA]).await,
        Err(StoreErrorKind::Refused)
    );
}

#[tokio::test]
async fn request_on_a_dead_connection_is_retried_on_its_replacement() {
    assert_eq!(is_granted(&[Stalls, GRANTS]).await, Ok(true));
    assert_eq!(is_granted(&[Stalls, IS_REPLICA, GRANTS]).await, Ok(true));
    assert_eq!(
        is_granted(&[Stalls, Disconnects]).await,
        Err(StoreErrorKind::Connection)
    );
}

#[tokio::test]
async fn protocol_error_is_not_retried() {
    assert_eq!(
        is_granted(&[Replies("HTTP/1.1 400 Bad Request")]).await,
        Err(StoreErrorKind::Nonsense)
    );
}

#[tokio::test]
async fn reply_to_a_retry_is_marked_as_a_possible_duplicate() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let target = target("a");
    let sent = InDoubt::default();
    let asked = backend.execute(LockCommand::new(&target, Operation::Set), &sent);
    let answer = server.plays(&[Stalls, GRANTS], asked).await;
    assert!(answer.is_ok_and(|answer| answer.maybe_duplicate));
}

#[tokio::test]
async fn script_is_sent_in_a_form_that_the_server_accepts() {
    const NO_SCRIPT: Step = Replies("-NOSCRIPT No matching script.");
    const NO_EVAL: Step = Replies("-ERR unknown command 'EVAL', with args beginning with: ");
    const NO_EVALSHA: Step = Replies("-ERR unknown command 'EVALSHA', with args beginning with: ");
    assert_eq!(renewal(one_server, &[NO_SCRIPT, EXTENDS]).await, Done);
    assert_eq!(renewal(one_server, &[NO_EVALSHA, EXTENDS]).await, Done);
    assert_eq!(
        renewal(one_server, &[NO_SCRIPT, NO_EVAL, EXTENDS]).await,
        Done
    );
    assert_eq!(renewal(one_server, &[NO_EVALSHA, NO_EVAL]).await, Failed);
}

const EXTENDS: Step = Replies(":1");
const MOVED: Step = Replies("-MOVED 15495 127.0.0.1:PORT");
const ASK: Step = Replies("-ASK 15495 127.0.0.1:PORT");

#[derive(Debug, PartialEq)]
enum Renewal {
    Done,
    /// Another attempt may still reach the server.
    DoneInDoubt,
    Lost,
    Failed,
}

async fn renewal(router: fn(u16) -> Router, steps: &[Step]) -> Renewal {
    let (mut server, backend) = Scripted::start(router).await;
    let extended = server
        .plays(steps, backend.extend_all(&[&target("a")], TIMEOUT))
        .await;
    match extended.answers[0] {
        Ok(true) if extended.resent => DoneInDoubt,
        Ok(true) => Done,
        Ok(false) => Lost,
        Err(_) => Failed,
    }
}

#[tokio::test]
async fn renewal_reports_attempts_without_a_reply() {
    assert_eq!(renewal(one_server, &[EXTENDS]).await, Done);
    assert_eq!(
        renewal(one_server, &[Disconnects, EXTENDS]).await,
        DoneInDoubt
    );
    assert_eq!(
        renewal(one_node, &[MOVED, Disconnects, EXTENDS]).await,
        DoneInDoubt
    );
    assert_eq!(
        renewal(one_node, &[ASK, Disconnects, ASK, EXTENDS]).await,
        DoneInDoubt
    );
}

#[tokio::test]
async fn renewal_on_a_dead_connection_is_retried_on_its_replacement() {
    assert_eq!(renewal(one_server, &[Stalls, EXTENDS]).await, DoneInDoubt);
    assert_eq!(
        renewal(one_server, &[Stalls, IS_REPLICA, EXTENDS]).await,
        DoneInDoubt
    );
}

#[tokio::test]
async fn renewal_pauses_only_once() {
    assert_eq!(renewal(one_node, &[NOT_NOW, NOT_NOW]).await, Failed);
    assert_eq!(
        renewal(one_node, &[MOVED, NOT_NOW, MOVED, EXTENDS]).await,
        Done
    );
    assert_eq!(renewal(one_node, &[NOT_NOW, MOVED, NOT_NOW]).await, Failed);
}

#[tokio::test]
async fn renewal_follows_ask() {
    for (answer, outcome) in [
        (EXTENDS, Done),
        (Replies(":0"), Lost),
        (WRONG_TYPE, Lost),
        (FORBIDS, Failed),
    ] {
        assert_eq!(renewal(one_node, &[ASK, answer]).await, outcome);
    }
}

#[tokio::test]
async fn failed_renewal_distinguishes_disconnect_from_rejection() {
    for (last, kind) in [
        (Disconnects, StoreErrorKind::Connection),
        (FORBIDS, StoreErrorKind::Refused),
    ] {
        let (mut server, backend) = Scripted::start(one_server).await;
        let extended = server
            .plays(
                &[Disconnects, last],
                backend.extend_all(&[&target("a")], TIMEOUT),
            )
            .await;
        assert_eq!(
            extended.answers[0].as_ref().unwrap_err().kind(),
            kind,
            "{last:?}"
        );
    }
}

#[tokio::test]
async fn retry_pause_never_outlasts_the_deadline() {
    let (mut server, backend) = Scripted::start(one_node).await;
    let target = target("a");
    let sent = InDoubt::default();
    let _clock = crate::client::tests::hold_clock();
    tokio::time::pause();
    let command = LockCommand::new(&target, Operation::Set);
    let request = backend.client.execute(
        &command,
        &sent,
        &[],
        Deadline::start(Duration::from_millis(10)),
    );
    assert!(matches!(
        server.plays(&[NOT_NOW], request).await,
        Err(Failure::Reply(_))
    ));
}
