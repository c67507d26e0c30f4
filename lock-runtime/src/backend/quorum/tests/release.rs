//! Releasing a lock or undoing a request: which servers it reaches, and when it is confirmed.

use super::*;

#[tokio::test(start_paused = true)]
async fn unread_reply_leaves_no_key_after_release() {
    for server in 0..3 {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let target = target();
        servers[server].set_behaviour(Behaviour {
            is_unread: true,
            ..Behaviour::default()
        });
        let holder = holder(&quorum, &target).await;
        sleep(Duration::from_millis(1)).await;
        servers[server].set_behaviour(Behaviour::default());
        std::assert_matches!(holder.release().await, Ok(Released::Done));
        assert!(
            servers[server].check(&target).await.unwrap().held,
            "no request is sent while a reply is pending"
        );
        holder.clean_up(Duration::ZERO, || ());
        sleep(RESPONSE_TIMEOUT).await;
        assert!(!servers[server].check(&target).await.unwrap().held);
    }
}

#[tokio::test(start_paused = true)]
async fn request_is_not_sent_if_it_connects_after_the_release() {
    for server in 0..3 {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let target = target();
        let connected = Instant::now() + TTL * 3;
        servers[server].set_behaviour(Behaviour {
            connects_for: TTL * 3,
            ..Behaviour::default()
        });
        let holder = holder(&quorum, &target).await;
        std::assert_matches!(holder.release().await, Ok(Released::Done));
        holder.clean_up(Duration::ZERO, || ()).await.unwrap();
        sleep_until(connected + TTL / 2).await;
        assert!(!servers[server].check(&target).await.unwrap().held);
    }
}

/// Two servers never granted the lock, and one of the other three may have had it until the
/// release.
#[tokio::test(start_paused = true)]
async fn release_that_was_sent_twice_to_one_server_reports_no_loss() {
    let servers = servers(5, Behaviour::default());
    let quorum = quorum(&servers);
    let target = target();
    servers[..2].iter().for_each(|server| {
        server.set_behaviour(Behaviour {
            is_dead: true,
            ..Behaviour::default()
        });
    });
    let holder = holder(&quorum, &target).await;
    servers[..2]
        .iter()
        .for_each(|server| server.set_behaviour(Behaviour::default()));
    servers[2].set_behaviour(Behaviour {
        executes_twice: true,
        ..Behaviour::default()
    });
    let released = holder.release().await;
    std::assert_matches!(released, Ok(Released::Unclear(_)), "{released:?}");
}

#[tokio::test(start_paused = true)]
async fn release_needs_replies_from_a_majority() {
    let release = |signs: &'static str| async move {
        let (_, quorum, target) = scene(signs);
        quorum
            .release(&target, Duration::ZERO, &InDoubt::default())
            .await
    };
    std::assert_matches!(release("ccx").await, Ok(Released::Done));
    std::assert_matches!(release("c-x").await, Ok(Released::Unclear(None)));
    assert!(release("cxx").await.is_err());
}

/// The result is whether any server had the key.
#[tokio::test(start_paused = true)]
async fn undo_needs_replies_from_a_majority() {
    for (signs, expected) in rotations([
        ("ccc", Some(true)),
        ("c-x", Some(true)),
        ("-a-", Some(false)),
        ("cxx", None),
    ]) {
        let (_, quorum, target) = scene(&signs);
        let found = quorum
            .undo(&target, Duration::ZERO, &InDoubt::default())
            .await;
        assert_eq!(found.ok(), expected, "{signs}");
    }
}

/// The release contacts only the servers that granted the lock.
#[tokio::test(start_paused = true)]
async fn confirmed_release_leaves_no_cleanup_or_state() {
    let (servers, quorum, target) = scene("--a");
    let holder = holder(&quorum, &target).await;
    sleep(MS).await;
    assert!(!holder.sent.is_empty());
    holder.release().await.unwrap();
    assert_eq!(
        [0, 1, 2].map(|server| servers[server].new_requests()),
        [2, 2, 1]
    );
    assert!(holder.sent.is_empty());
    drop(holder);
    assert_eq!(Arc::strong_count(&target.token), 1);
}

#[tokio::test(start_paused = true)]
async fn release_and_undo_retain_the_key_on_every_server() {
    for is_undo in [false, true] {
        let (servers, quorum, target) = scene("ccc");
        let sent = InDoubt::default();
        if is_undo {
            quorum.undo(&target, TTL * 3, &sent).await.unwrap();
        } else {
            quorum.release(&target, TTL * 3, &sent).await.unwrap();
        }
        for is_retained in [true, false] {
            sleep(TTL * 2).await;
            for server in &servers {
                assert_eq!(server.has(&target).await, is_retained, "undo: {is_undo}");
            }
        }
    }
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn server_that_never_granted_the_lock_does_not_confirm_its_release() {
    let (servers, quorum, target) = scene("o--");
    let holder = holder(&quorum, &target).await;
    servers[1].lose_data();
    std::assert_matches!(holder.release().await, Ok(Released::Expired));
}
