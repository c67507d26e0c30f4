//! Rounds that win no majority: their rollback, their tokens and their retries.

use super::*;

/// The rollback of the first round arrives after the second round has set the key again.
#[tokio::test(start_paused = true)]
async fn late_rollback_does_not_delete_the_grant_of_a_later_round() {
    let (servers, quorum, first) = scene("-aa");
    delay(&servers, &[0, 2, 2]);
    let mut caller = Caller::new(&quorum, &first);
    let delay_rollback = async {
        sleep(MS).await;
        let arrives_after = TTL / 4;
        let closes_connection = Some(true);
        servers[0].set_behaviour(Behaviour {
            arrives_after,
            closes_connection,
            ..Behaviour::default()
        });
    };
    join(caller.loses_on_all_servers(), delay_rollback).await;
    assert!(servers[0].has(&first).await);
    servers[0].set_behaviour(Behaviour::default());
    servers[1].lose_data();
    assert!(
        caller.takes(AcquireOptions::default()).await,
        "the abandoned token does not block the round"
    );
    sleep(TTL / 2).await;
    assert!(servers[0].has(&caller.target).await);
}

#[tokio::test(start_paused = true)]
async fn token_of_a_lost_round_is_never_sent_again() {
    for (signs, ()) in rotations([("-aa", ())]) {
        let ((servers, quorum, target), sent) = (scene(&signs), InDoubt::default());
        let reply = quorum
            .acquire(&target, AcquireOptions::default(), &sent)
            .await;
        assert!(matches!(reply, Ok(AcquireReply::Held { .. })));
        servers[signs.find('a').unwrap()].lose_data();
        assert!(
            quorum
                .acquire(&target, AcquireOptions::default(), &sent)
                .await
                .is_err()
        );
        sleep(RESPONSE_TIMEOUT).await;
        assert!(!servers[signs.find('-').unwrap()].has(&target).await);
    }
}

#[tokio::test(start_paused = true)]
async fn split_round_does_not_wait_for_a_suspected_server() {
    let servers = servers(3, Behaviour::default());
    let quorum = quorum(&servers);
    servers[0].set_behaviour(Behaviour {
        slow: TTL * 1_000,
        ..Behaviour::default()
    });
    for _ in 0..2 {
        let holder = holder(&quorum, &target()).await;
        std::assert_matches!(holder.release().await, Ok(Released::Done));
        sleep(RESPONSE_TIMEOUT * 2).await;
    }
    // The suspected server gets a trial request.
    let half = holder(&quorum, &target()).await;
    assert!(
        servers[1]
            .release(&half.target, Duration::ZERO, &InDoubt::default())
            .await
            .is_ok()
    );
    let began = Instant::now();
    assert!(
        !Caller::new(&quorum, &target())
            .takes(AcquireOptions::default())
            .await
    );
    assert!(
        began.elapsed() < RESPONSE_TIMEOUT / 2,
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn delay_grows_with_each_split_round() {
    let (_, quorum, target) = scene("---");
    for splits in 1..=5 {
        let pause = random_pause(&quorum.members, &target, splits);
        let expected = quorum.members.round_trip() * (1 << (splits - 1));
        assert!(
            (expected..=expected * 3 / 2).contains(&pause),
            "{pause:?} after {splits} splits"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn split_round_is_retried_only_before_giving_up() {
    for (is_split, watch, votes) in [
        (true, false, 1 + EXTRA_ROUNDS),
        (true, true, 1),
        (false, false, 1),
    ] {
        let (servers, quorum, target) = scene("aaa");
        let lead = &servers[lead_of(&quorum, "k")];
        if is_split {
            lead.lose_data();
        }
        Caller::new(&quorum, &target)
            .loses(AcquireOptions {
                watch,
                ..AcquireOptions::default()
            })
            .await;
        assert_eq!(
            lead.attempts.load(Ordering::Relaxed),
            votes,
            "split: {is_split}, waits: {watch}"
        );
    }
}

/// Each round takes several slow round trips, and the caller's wait has already elapsed.
#[tokio::test(start_paused = true)]
async fn split_rounds_are_retried_for_at_most_a_response_timeout() {
    let (servers, quorum, target) = scene("aaa");
    let lead = &servers[lead_of(&quorum, "k")];
    lead.lose_data();
    for server in &servers {
        server.set_behaviour(Behaviour::late(80));
    }
    lead.set_behaviour(Behaviour::late(10));
    let began = Instant::now();
    assert!(
        !Caller::new(&quorum, &target)
            .takes(AcquireOptions::default())
            .await
    );
    assert_eq!(lead.attempts.load(Ordering::Relaxed), 2);
    assert!(
        began.elapsed() < RESPONSE_TIMEOUT * 3,
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn last_retry_of_a_split_round_queries_all_servers() {
    let (servers, quorum, target) = scene("aaa");
    let free = &servers[(lead_of(&quorum, "k") + 1) % 3];
    free.lose_data();
    assert!(refusal(&quorum, &target).await.expires_in.unwrap() > TTL / 2);
    assert_eq!(
        free.attempts.load(Ordering::Relaxed),
        EXTRA_ROUNDS,
        "the lead rejected one round alone"
    );
}

#[tokio::test(start_paused = true)]
async fn conclusive_round_resets_the_delay() {
    let (servers, quorum, target) = scene("-ab");
    let mut caller = Caller::new(&quorum, &target);
    for splits in [1, 2, 3, 0] {
        if splits == 0 {
            servers[0].put("a", TTL);
        }
        caller.loses_on_all_servers().await;
        assert_eq!(
            lock(&caller.sent.token_state::<QuorumState>().unwrap().contention).splits,
            splits
        );
    }
}

/// A grant from a lost round must not block other callers while a slow server is awaited.
#[tokio::test(start_paused = true)]
async fn grant_is_rolled_back_as_soon_as_the_round_is_lost() {
    let (servers, quorum, target) = scene("-aaaa");
    delay(&servers, &[0, 1, 1, 1, 50]);
    let mut caller = Caller::new(&quorum, &target);
    let is_kept = async {
        sleep(MS * 2).await;
        servers[0].has(&target).await
    };
    assert!(!join(caller.loses_on_all_servers(), is_kept).await.1);
}
