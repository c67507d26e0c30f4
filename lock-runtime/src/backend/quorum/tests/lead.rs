//! The lead, which is the server that is queried before the others under contention.

use super::*;

/// The lead may have a stale key, so rejected contenders eventually query all servers.
#[tokio::test(start_paused = true)]
async fn rejection_by_the_lead_is_trusted_only_briefly() {
    let servers = servers(5, Behaviour::default());
    let quorum = quorum(&servers);
    let lead = quorum.members.lead("k");
    let orphan = target();
    assert!(
        servers[lead]
            .acquire(&orphan, AcquireOptions::default(), &InDoubt::default())
            .await
            .is_ok()
    );
    let attempts = || {
        servers
            .iter()
            .map(|server| server.attempts.swap(0, Ordering::Relaxed))
            .sum::<usize>()
    };
    attempts();
    let mut caller = Caller::new(&quorum, &target());
    for _ in 0..2 {
        assert!(!caller.takes(waiting()).await);
        assert_eq!(attempts(), 1);
    }
    sleep(Duration::from_millis(100)).await;
    assert!(caller.takes(waiting()).await);
    assert_eq!(attempts(), 5);
}

/// While the lock keeps changing hands, only the lead is queried.
#[tokio::test(start_paused = true)]
async fn lead_stays_trusted_while_its_key_changes() {
    let servers = servers(5, Behaviour::default());
    let quorum = quorum(&servers);
    let lead = &servers[quorum.members.lead("k")];
    let mut caller = Caller::new(&quorum, &target());
    let mut holder = target();
    assert!(
        lead.acquire(&holder, AcquireOptions::default(), &InDoubt::default())
            .await
            .is_ok()
    );
    let attempts = || {
        servers
            .iter()
            .map(|server| server.attempts.swap(0, Ordering::Relaxed))
            .sum::<usize>()
    };
    for _ in 0..5 {
        attempts();
        let watch = caller.loses(waiting()).await;
        assert_eq!(attempts(), 1);
        sleep(Duration::from_millis(60)).await;
        assert!(
            lead.release(&holder, Duration::ZERO, &InDoubt::default())
                .await
                .is_ok()
        );
        holder = target();
        assert!(
            lead.acquire(&holder, AcquireOptions::default(), &InDoubt::default())
                .await
                .is_ok()
        );
        watch.wakeup.into_future().unwrap().await;
    }
}

/// A key that only the lead has is not a lock, so a waiter must not give up because of it.
#[tokio::test(start_paused = true)]
async fn final_attempt_of_a_waiter_queries_all_servers() {
    for (left, is_granted) in [(TTL, false), (Duration::ZERO, true)] {
        let (servers, quorum, target) = scene("---");
        servers[quorum.members.lead("k")].put("a", TTL);
        let options = AcquireOptions {
            give_up: Some(Instant::now() + left),
            ..waiting()
        };
        assert_eq!(
            Caller::new(&quorum, &target).takes(options).await,
            is_granted,
            "{left:?}"
        );
    }
}

/// Each server leads for some keys. Error replies do not change the lead.
#[tokio::test(start_paused = true)]
async fn next_server_replaces_an_unresponsive_lead() {
    for first in 0..3 {
        let (_, quorum, _) = scene("---");
        let members = &quorum.members;
        let key = (0..100)
            .map(|n| format!("order:{n}"))
            .find(|key| members.lead(key) == first)
            .unwrap();
        for error in [
            StoreError::new(StoreErrorKind::Refused, "full"),
            StoreError::unasked("not sent"),
        ] {
            fails(&quorum, first, error).await;
            assert_eq!(members.lead(&key), first);
        }
        for silent in 1..=3 {
            suspect(&quorum, members.lead(&key)).await;
            assert_eq!(members.lead(&key), (first + silent) % 3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_lead_is_not_waited_for() {
    let ((servers, quorum, target), began) = (scene("---"), Instant::now());
    servers[quorum.members.lead("k")].set_behaviour(Behaviour::late(50));
    assert!(Caller::new(&quorum, &target).takes(waiting()).await);
    assert!(began.elapsed() < MS * 5, "{:?}", began.elapsed());
}
