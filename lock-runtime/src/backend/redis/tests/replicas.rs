//! Guarantee 11: a grant or an extension counts only if enough replicas acknowledge it.

use super::*;
use crate::client::connection::replicas::CONNECTIONS;

/// Returns a backend that needs two replicas. Its server accepts every write, and gives this reply
/// to `WAIT`, or closes the connection.
async fn replicated(acknowledgement: Option<&'static str>) -> RedisBackend {
    let port = listen(move |command, _| {
        let reply = match command.split(' ').collect::<Vec<_>>()[..] {
            ["WAIT", "2", _] => acknowledgement,
            ["EVALSHA", _, _, "new", ..] => Some("*2\r\n:0\r\n:0"),
            ["SET", ..] => Some("+OK"),
            _ => Some(":1"),
        };
        ready(reply.map(str::to_owned))
    });
    RedisBackend::new(with_replicas(port.await, 2), Arc::default(), TIMEOUT)
}

#[tokio::test]
async fn every_write_needs_all_of_its_replicas() {
    for (reply, counts) in [
        (Some(":3"), true),
        (Some(":2"), true),
        (Some(":1"), false),
        (Some(":-1"), false),
        (Some("+OK"), false),
        (Some("-UNBLOCKED demoted"), false),
        (None, false),
    ] {
        let backend = replicated(reply).await;
        let (new, held) = (target("new"), target("held"));
        for _ in 0..CONNECTIONS {
            for names_holder in [false, true] {
                let options = AcquireOptions {
                    names_holder,
                    ..AcquireOptions::default()
                };
                let granted = backend.acquire(&new, options, &InDoubt::default()).await;
                assert_eq!(granted.is_ok(), counts, "{reply:?}, script: {names_holder}");
            }
            let in_doubt = InDoubt::default();
            let extended = backend.extend(&held, TIMEOUT, &in_doubt).await;
            assert_eq!(extended.ok(), counts.then_some(true), "{reply:?}");
            assert_eq!(in_doubt.is_empty(), counts, "{reply:?}");
        }
        for renewed in backend.extend_all(&[&held; 3], TIMEOUT).await.answers {
            assert_eq!(renewed.ok(), counts.then_some(true), "{reply:?}");
        }
    }
}

#[tokio::test]
async fn redirected_write_still_needs_its_replicas() {
    fn cluster(port: u16) -> Router {
        let settings = ConnectSettings {
            connect_timeout: TIMEOUT,
            response_timeout: TIMEOUT,
            replicas: 1,
            replicas_within: PATIENCE,
            ..ConnectSettings::default()
        };
        let options = Arc::new(ConnectConfig::new(local_info(), settings));
        Cluster::new(vec![local(port)], options).into()
    }
    for redirect in ["-ASK 15495 127.0.0.1:PORT", "-MOVED 15495 127.0.0.1:PORT"] {
        let (mut server, backend) = Scripted::start(cluster).await;
        let (target, in_doubt) = (target("a"), InDoubt::default());
        let acquire = backend.acquire(&target, AcquireOptions::default(), &in_doubt);
        let result = server.plays(&[Replies(redirect), GRANTS], acquire).await;
        let kind = result.err().map(|error| error.kind());
        assert_eq!(kind, Some(StoreErrorKind::NotReplicated), "{redirect}");
    }
}

/// Guarantee 5. The server is healthy, so the cleanup must not wait as it does after error replies.
#[tokio::test]
async fn unacknowledged_retries_leave_few_requests_in_doubt() {
    let backend = replicated(Some(":0")).await;
    let (target, in_doubt) = (target("new"), InDoubt::default());
    for _ in 0..30 {
        let acquire = backend.acquire(&target, AcquireOptions::default(), &in_doubt);
        assert!(acquire.await.is_err());
    }
    assert!((1..10).contains(&in_doubt.requests().len()));
    assert!(!in_doubt.have_all_failed());
}
