//! Repairs, which restore the key of a held lock on a server that lacks it.

use super::*;

#[tokio::test(start_paused = true)]
async fn repair_is_not_sent_if_it_connects_after_the_release() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        let holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[server].lose_data();
        servers[server].set_behaviour(Behaviour {
            connects_for: TTL * 3,
            ..Behaviour::default()
        });
        assert!(
            quorum
                .extend(&target, TTL, &InDoubt::default())
                .await
                .unwrap()
        );
        sleep(MS).await;
        assert_eq!(
            servers[server].attempts.load(Ordering::Relaxed),
            2,
            "the repair is connecting"
        );
        holder.release().await.unwrap();
        sleep(TTL * 7 / 2).await;
        assert!(!servers[server].has(&target).await);
    }
}

/// The runtime that should read the last reply of the round is stalled.
#[tokio::test(start_paused = true)]
async fn unread_reply_does_not_prevent_repair() {
    for server in 0..3 {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let target = target();
        servers[server].set_behaviour(Behaviour {
            is_unread: true,
            ..Behaviour::default()
        });
        let _holder = holder(&quorum, &target).await;
        sleep(Duration::from_millis(1)).await;
        servers[server].set_behaviour(Behaviour::default());
        servers[server].lose_data();
        std::assert_matches!(
            quorum
                .extend_all(&[&target], RESPONSE_TIMEOUT)
                .await
                .answers[..],
            [Ok(true)]
        );
        sleep(RESPONSE_TIMEOUT * 2).await;
        assert!(servers[server].check(&target).await.unwrap().held);
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_wait_for_a_repair() {
    let servers = servers(3, Behaviour::default());
    let quorum = quorum(&servers);
    let target = target();
    let _holder = holder(&quorum, &target).await;
    sleep(Duration::from_millis(1)).await;
    servers[2].lose_data();
    servers[2].set_behaviour(Behaviour {
        is_silent: true,
        ..Behaviour::default()
    });
    for _ in 0..3 {
        let began = Instant::now();
        let extended = quorum.extend_all(&[&target], TTL).await;
        assert!(matches!(extended.answers[..], [Ok(true)]) && !extended.resent);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
    assert!(
        servers[2].attempts.load(Ordering::Relaxed) >= 2,
        "the key is being repaired"
    );
}

/// Guarantee 2: a key is restored only while a majority is known to hold it.
#[tokio::test(start_paused = true)]
async fn key_is_not_repaired_without_a_majority() {
    for is_dead in [false, true] {
        let (servers, quorum, target) = scene("---");
        let _holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[0].lose_data();
        servers[1].lose_data();
        lock(&servers[1].behaviour).is_dead = is_dead;
        let extended = quorum.extend(&target, TTL, &InDoubt::default()).await;
        assert_eq!(extended.ok(), (!is_dead).then_some(false));
        sleep(RESPONSE_TIMEOUT * 2).await;
        assert!(!servers[0].has(&target).await, "a lost key was recreated");
    }
}

/// A late request sets the key just before the repair, which must still extend it.
#[tokio::test(start_paused = true)]
async fn repair_succeeds_on_its_own_token() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        let holder = holder(&quorum, &target).await;
        holder
            .sent
            .token_state::<QuorumState>()
            .unwrap()
            .repair(server, TTL * 9)
            .await;
        sleep(TTL * 8).await;
        assert!(servers[server].has(&target).await);
    }
}

/// Guarantee 11: a short extension does not shorten the lease, so it must not restore a short key.
#[tokio::test(start_paused = true)]
async fn repaired_key_has_at_least_the_ttl_of_the_lock() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        let _holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[server].lose_data();
        let extended = quorum.extend(&target, TTL / 10, &InDoubt::default()).await;
        sleep(TTL * 9 / 10).await;
        assert!(extended.unwrap() && servers[server].has(&target).await);
    }
}

/// Guarantee 3: the server can still have the other keys of the lock.
#[tokio::test(start_paused = true)]
async fn release_reaches_a_server_that_has_rejected_a_repair() {
    for server in 0..3 {
        let (servers, quorum, mut target) = scene("---");
        target.keys.push("l".into());
        let holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[server].put("other", TTL);
        assert!(
            quorum
                .extend(&target, TTL, &InDoubt::default())
                .await
                .unwrap()
        );
        sleep(MS * 10).await;
        holder.release().await.unwrap();
        sleep(MS * 10).await;
        assert!(!servers[server].memory().delete("l"));
    }
}

/// Guarantee 3: the first undo finds the key of the grant, and the repair arrives after it.
#[tokio::test(start_paused = true)]
async fn cleanup_of_a_grant_outlasts_a_repair_that_is_in_doubt() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        let holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[server].set_behaviour(Behaviour {
            arrives_after: TTL / 2,
            closes_connection: Some(true),
            ..Behaviour::default()
        });
        let acquisition = holder.sent.token_state::<QuorumState>().unwrap();
        acquisition.repair(server, TTL * 9).await;
        servers[server].set_behaviour(Behaviour::default());
        holder.clean_up(Duration::ZERO, || ());
        sleep(TTL * 2).await;
        assert!(!servers[server].has(&target).await);
    }
}
