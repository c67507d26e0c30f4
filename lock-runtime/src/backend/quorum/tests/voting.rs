//! How the replies of the servers decide an acquisition, and what a rejected caller learns.

use super::*;

#[tokio::test(start_paused = true)]
async fn missing_replies_are_not_rejections() {
    let abandoned = servers(
        3,
        Behaviour {
            is_dead: true,
            ..Behaviour::default()
        },
    );
    let attempt = quorum(&abandoned)
        .acquire(&target(), AcquireOptions::default(), &InDoubt::default())
        .await;
    assert!(attempt.is_err_and(|error| error.kind() == StoreErrorKind::Connection));

    let error = |kind| Some(Err::<(), _>(StoreError::new(kind, "no")));
    let silent = StoreErrorKind::Timeout;
    let refused = StoreErrorKind::Refused;
    assert_eq!(
        failure(&vec![error(silent), error(refused), None]).kind(),
        silent
    );
    assert_eq!(
        failure(&vec![error(silent), error(refused), error(refused)]).kind(),
        refused
    );
}

/// Guarantee 10: a closer process would take the other servers while the lead's grant is in flight.
#[tokio::test(start_paused = true)]
async fn poll_queries_all_servers_at_once() {
    for (is_poll, queried) in [(false, 1), (true, 3)] {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let mut holder = Caller::new(&quorum, &target());
        assert!(holder.takes(AcquireOptions::default()).await);
        let options = AcquireOptions {
            is_poll,
            ..waiting()
        };
        assert!(!Caller::new(&quorum, &target()).takes(options).await);
        let attempts = servers.iter().map(|it| it.attempts.load(Ordering::Relaxed));
        assert_eq!(attempts.sum::<usize>(), 3 + queried);
    }
}

/// Guarantee 10: waiters that take a free minority must not mistake each other for new holders.
#[tokio::test(start_paused = true)]
async fn rejection_tells_whether_a_minority_has_granted_the_request() {
    for held in [2, 3] {
        let servers = servers(3, Behaviour::default());
        // A poll asks all servers at once.
        let options = AcquireOptions {
            is_poll: true,
            ..waiting()
        };
        let holder = target();
        for server in &servers[3 - held..] {
            server
                .acquire(&holder, options, &InDoubt::default())
                .await
                .unwrap();
        }
        let reply = quorum(&servers)
            .acquire(&target(), options, &InDoubt::default())
            .await;
        let Ok(AcquireReply::Held { watch, .. }) = reply else {
            panic!("the lock is held");
        };
        assert_eq!(
            matches!(watch.wakeup, crate::backend::Wakeup::AfterSplit(_)),
            held == 2
        );
    }
}

/// Replies that arrive shortly after the decision are included.
#[tokio::test(start_paused = true)]
async fn lock_expires_when_a_majority_is_free() {
    for (seconds, millis, expected) in [
        ([3, 4, 5, 1, 2], [0, 0, 0, 1, 1], 3),
        ([5, 4, 3, 2, 1], [0, 0, 0, 1, 1], 3),
        ([1, 5, 2, 4, 3], [0, 0, 0, 1, 1], 3),
        ([0, 1, 2, 3, 4], [0, 1, 1, 1, 2], 2),
    ] {
        let (servers, quorum, target) = scene("-----");
        delay(&servers, &millis);
        for (server, seconds) in servers.iter().zip(seconds) {
            server.put("a", Duration::from_secs(seconds));
        }
        let watch = Caller::new(&quorum, &target).loses_on_all_servers().await;
        assert_eq!(
            watch.expires_in,
            Some(Duration::from_secs(expected)),
            "{seconds:?}"
        );
    }
}

/// A release on the lead wakes the waiter immediately. One on another server allows time to reach
/// the lead.
#[tokio::test(start_paused = true)]
async fn release_at_any_server_wakes_a_waiter() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("aaa");
        let watch = Caller::new(&quorum, &target).loses_on_all_servers().await;
        let began = Instant::now();
        servers[server].memory().delete("k");
        timeout(MS * 5, watch.wakeup.into_future().unwrap())
            .await
            .unwrap();
        assert_eq!(
            began.elapsed().is_zero(),
            server == lead_of(&quorum, "k"),
            "{server}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn holder_is_named_only_if_the_servers_agree() {
    for (signs, expected) in rotations([("aaa", Some("a")), ("aab", None), ("aax", Some("a"))]) {
        let (_, quorum, target) = scene(&signs);
        let holder = refusal(&quorum, &target).await.holder;
        assert_eq!(
            holder.as_deref().map(crate::types::holder::Holder::token),
            expected,
            "{signs}"
        );
    }
}

/// An abandoned acquisition in this process must not block the next one.
#[tokio::test(start_paused = true)]
async fn key_with_an_abandoned_token_is_free() {
    let (_, quorum, target) = scene("aaa");
    let mut caller = Caller {
        abandoned: vec!["a".into()],
        ..Caller::new(&quorum, &target)
    };
    assert!(caller.takes(AcquireOptions::default()).await);
}

/// After a majority of errors, the last server is awaited only if it determines the kind of error.
#[tokio::test(start_paused = true)]
async fn failed_round_waits_only_to_determine_the_error_kind() {
    let connection = StoreErrorKind::Connection;
    let refused = StoreErrorKind::Refused;
    for slow in 0..3 {
        for (signs, kind, waits) in [
            ("xx-", connection, false),
            ("!!-", refused, false),
            ("x!!", refused, true),
        ] {
            // The last sign is that of the slow server.
            let signs = [&signs[..slow], &signs[2..], &signs[slow..2]].concat();
            let ((servers, quorum, target), began) = (scene(&signs), Instant::now());
            lock(&servers[slow].behaviour).replies_after = MS * 50;
            let attempt = quorum
                .acquire(&target, AcquireOptions::default(), &InDoubt::default())
                .await;
            assert_eq!(
                (attempt.err().unwrap().kind(), began.elapsed() >= MS * 50),
                (kind, waits),
                "{signs}"
            );
        }
    }
}

/// Guarantee 4, guarantee 11: every operation, on every arrangement of servers that agree, disagree
/// or fail.
#[tokio::test(start_paused = true)]
async fn only_a_majority_decides() {
    for size in [3, 5] {
        for number in 0..3_usize.pow(size) {
            let sign = |server| ['c', 'o', 'x'][number / 3_usize.pow(server) % 3];
            let case: String = (0..size).map(sign).collect();
            let [yes, no] = ['c', 'o'].map(|sign| case.matches(sign).count());
            let is_majority = |count| count > case.len() / 2;
            let verdict = is_majority(yes.max(no)).then_some(yes > no);
            let has_replied = is_majority(yes + no);

            let (_, quorum, target) = scene(&case.replace('c', "-"));
            let reply = Caller::new(&quorum, &target)
                .acquire(AcquireOptions::default())
                .await;
            let is_granted = reply.map(|reply| matches!(reply, AcquireReply::Granted { .. }));
            assert_eq!(
                is_granted.ok(),
                has_replied.then_some(is_majority(yes)),
                "{case}"
            );

            let (_, quorum, target) = scene(&case);
            let check = quorum.check(&target).await;
            assert_eq!(check.ok().map(|check| check.held), verdict, "{case}");
            let extended = quorum.extend(&target, TTL, &InDoubt::default()).await;
            assert_eq!(extended.ok(), verdict, "{case}");
            let released = Caller::new(&quorum, &target).release().await;
            let was_held = released.map(|released| match released {
                Released::Unclear(_) => None,
                released => Some(matches!(released, Released::Done)),
            });
            assert_eq!(was_held.ok(), has_replied.then_some(verdict), "{case}");
        }
    }
}

/// Guarantee 4: a minority that replies first does not show that the lock is held.
#[tokio::test(start_paused = true)]
async fn rejection_by_a_minority_is_an_error_if_the_others_time_out() {
    let (servers, quorum, target) = scene("o--");
    delay(&servers, &[0, 500, 500]);
    let reply = Caller::new(&quorum, &target)
        .acquire(AcquireOptions::default())
        .await;
    assert!(reply.is_err());
}

/// Guarantee 1, guarantee 12: the majority ends when the first of its keys expires.
#[tokio::test(start_paused = true)]
async fn delayed_lease_starts_with_the_first_request_that_was_granted() {
    for (signs, delays, start) in [
        ("---", [20, 10, 50], 10),
        ("---", [10, 20, 50], 10),
        ("---", [0, 20, 50], 0),
        ("---", [50, 20, 10], 10),
        ("---", [20, 0, 50], 0),
        ("---", [20, 50, 0], 0),
        ("o--", [0, 20, 50], 20),
        ("-o-", [50, 0, 20], 20),
        ("--o", [20, 50, 0], 20),
    ] {
        let (servers, quorum, target) = scene(signs);
        for (server, millis) in servers.iter().zip(delays) {
            server.set_behaviour(Behaviour {
                connects_for: MS * millis,
                is_behind: millis > 0,
                ..Behaviour::late(5)
            });
        }
        let began = Instant::now();
        let admitted = holder(&quorum, &target).await.sent.delay.ended_at();
        let waited = admitted.map_or_default(|admitted| admitted.instant() - began);
        assert_eq!(waited, MS * start, "{signs}, {delays:?}");
    }
}

/// Guarantee 1: the leases of a remote backend count the time that the machine is suspended.
#[tokio::test]
async fn quorum_is_remote() {
    assert!(scene("---").1.capabilities().is_remote);
}
