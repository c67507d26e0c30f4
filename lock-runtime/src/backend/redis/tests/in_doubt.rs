//! What a reply proves if an earlier request with the same token may have been executed.

use super::*;
use crate::backend::{HandoffReply, Settled};

/// Leaves its request in doubt, on a connection that stays open.
const PROXY_TIMEOUT: Step = Replies("-ERR proxy timeout");
const WRONG_TYPE_IN_SCRIPT: Step = Replies("-WRONGTYPE no string script: on @user_script:1.");
const NOT_HELD: Step = Replies(":0");
const NO_KEY: Step = Replies("$-1");
const OTHER_HOLDER: Step = Replies("*2\r\n:5\r\n$5\r\nother");

/// Guarantee 3, guarantee 4: `SET NX` would fail on the caller's own token.
#[tokio::test]
async fn retry_uses_the_script_and_only_its_grant_covers_the_earlier_request() {
    for (reply, stays_in_doubt) in [(GRANTS, false), (Replies("*2\r\n:1\r\n:50"), true)] {
        let (mut server, backend) = Scripted::start(one_server).await;
        let (target, in_doubt) = (target("a"), InDoubt::default());
        let acquire = || backend.acquire(&target, AcquireOptions::default(), &in_doubt);
        assert!(server.plays(&[PROXY_TIMEOUT], acquire()).await.is_err());
        server.plays(&[reply], acquire()).await.unwrap();
        assert_eq!(server.last_command, "EVALSHA");
        assert_eq!(in_doubt.has_requests(), stays_in_doubt, "{reply:?}");
    }
}

/// Guarantee 3.
#[tokio::test]
async fn request_on_a_closed_connection_can_still_arrive_after_its_retry_is_granted() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let (target, in_doubt) = (target("a"), InDoubt::default());
    let acquire = backend.acquire(&target, AcquireOptions::default(), &in_doubt);
    server.plays(&[Disconnects, GRANTS], acquire).await.unwrap();
    assert_eq!(server.last_command, "EVALSHA");
    let request = in_doubt.requests().remove(0);
    let settled = server
        .plays(&[], request.settle(&target, Duration::ZERO))
        .await;
    assert_eq!(settled, Settled::ConnectionEnded);
}

/// Guarantee 4.
#[tokio::test]
async fn reply_may_be_a_duplicate_while_an_earlier_call_is_in_doubt() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let (target, in_doubt) = (target("a"), InDoubt::default());
    let release = || backend.execute(LockCommand::release(&target, Duration::ZERO), &in_doubt);
    assert!(server.plays(&[PROXY_TIMEOUT], release()).await.is_err());
    let reply = server.plays(&[NOT_HELD], release()).await;
    assert!(reply.is_ok_and(|reply| reply.maybe_duplicate));
}

/// Guarantee 1, guarantee 4.
#[tokio::test]
async fn handoff_grants_the_lock_only_if_redis_confirms_it() {
    for (steps, outcome, is_granted) in [
        (&[Replies(":1")][..], "Done", true),
        (&[Disconnects, Replies(":1")], "Done", true),
        (&[NOT_HELD, NO_KEY], "Expired", false),
        (&[NOT_HELD, OTHER_HOLDER], "HeldByOther", false),
        (&[WRONG_TYPE], "HeldByOther", false),
        (&[Disconnects, NOT_HELD, NO_KEY], "Unclear", false),
        (&[Disconnects, NOT_HELD, OTHER_HOLDER], "Unclear", false),
        (&[Disconnects, WRONG_TYPE], "Unclear", false),
        (&[WRONG_TYPE_IN_SCRIPT], "HeldByOther", false),
        (&[Disconnects, WRONG_TYPE_IN_SCRIPT], "Unclear", false),
        // A hand-off that fails is followed by a release.
        (&[FORBIDS, Replies(":1")], "Done", false),
        (&[FORBIDS, NOT_HELD, NO_KEY], "Expired", false),
        (&[FORBIDS, Disconnects, NOT_HELD, NO_KEY], "Unclear", false),
        (&[PROXY_TIMEOUT, NOT_HELD, OTHER_HOLDER], "Unclear", false),
    ] {
        let (mut server, backend) = Scripted::start(one_server).await;
        let (holder, in_doubt) = (target("a"), InDoubt::default());
        let next = LockTarget::exclusive("a", "next", TIMEOUT);
        let handoff = backend.hand_off(&holder, &next, AcquireOptions::default(), &in_doubt);
        let HandoffReply { released, next } = server.plays(steps, handoff).await.unwrap();
        assert_eq!(next.is_some(), is_granted, "{steps:?}");
        let released = format!("{released:?}");
        assert!(released.starts_with(outcome), "{released} after {steps:?}");
    }
}
