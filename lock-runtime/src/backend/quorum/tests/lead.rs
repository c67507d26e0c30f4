//! The lead, which is the server that is queried before the others under contention.

use super::*;
use crate::backend::quorum::members::STALE_KEY_MEMORY;

/// The lead may have a stale key, so rejected contenders eventually query all servers.
#[tokio::test(start_paused = true)]
async fn rejection_by_the_lead_is_trusted_only_briefly() {
    let servers = servers(5, Behaviour::default());
    let quorum = quorum(&servers);
    let lead = lead_of(&quorum, "k");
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
    let lead = &servers[lead_of(&quorum, "k")];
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
        servers[lead_of(&quorum, "k")].put("a", TTL);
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
        let key = (0..100)
            .map(|n| format!("order:{n}"))
            .find(|key| lead_of(&quorum, key) == first)
            .unwrap();
        for error in [
            StoreError::new(StoreErrorKind::Refused, "full"),
            StoreError::unasked("not sent"),
        ] {
            fails(&quorum, first, error).await;
            assert_eq!(lead_of(&quorum, &key), first);
        }
        for silent in 1..=3 {
            suspect(&quorum, lead_of(&quorum, &key)).await;
            assert_eq!(lead_of(&quorum, &key), (first + silent) % 3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_lead_is_not_waited_for() {
    let ((servers, quorum, target), began) = (scene("---"), Instant::now());
    servers[lead_of(&quorum, "k")].set_behaviour(Behaviour::late(50));
    assert!(Caller::new(&quorum, &target).takes(waiting()).await);
    assert!(began.elapsed() < MS * 5, "{:?}", began.elapsed());
}

/// Returns how often a waiter is rejected before it gets the lock, which it then releases.
async fn rejections(quorum: &Arc<Quorum>, keys: &[&str]) -> usize {
    let mut target = target();
    target.keys = keys.iter().copied().map(Arc::from).collect();
    let mut caller = Caller::new(quorum, &target);
    let mut rejections = 0;
    while !caller.takes(waiting()).await {
        rejections += 1;
        sleep(MS * 100).await;
    }
    caller.release().await.unwrap();
    rejections
}

/// The lead's reply may arrive after the others have decided the round.
#[tokio::test(start_paused = true)]
async fn lead_with_a_stale_key_is_replaced_for_a_few_seconds() {
    for lead_delay in [0, 1] {
        let (servers, quorum, _) = scene("---");
        let lead = &servers[lead_of(&quorum, "k")];
        lead.put("a", STALE_KEY_MEMORY * 2);
        lead.set_behaviour(Behaviour::late(lead_delay));
        for (pause, expected) in [(0, 1), (0, 0), (3, 0), (2, 1)] {
            sleep(STALE_KEY_MEMORY / 4 * pause).await;
            assert_eq!(rejections(&quorum, &["k"]).await, expected, "{lead_delay}");
        }
    }
}

/// A cart's first key chooses its lead, and differs for each order.
#[tokio::test(start_paused = true)]
async fn stale_key_delays_only_one_cart_and_moves_no_other_lead() {
    let (servers, quorum, _) = scene("a--");
    let orders: Vec<_> = (0..30).map(|n| format!("{n}:order")).collect();
    let leads = || -> Vec<_> { orders.iter().map(|key| lead_of(&quorum, key)).collect() };
    let before = leads();
    servers[0].put("a", TTL * 10);
    let mut total = 0;
    for order in &orders {
        total += rejections(&quorum, &[order, "k", "other"]).await;
    }
    assert_eq!((total, leads()), (1, before));
}

#[tokio::test(start_paused = true)]
async fn each_lead_with_a_stale_key_is_replaced() {
    let (servers, quorum, _) = scene("-----");
    let lead = lead_of(&quorum, "k");
    for server in [lead, (lead + 1) % 5] {
        servers[server].put("a", TTL);
    }
    for expected in [1, 1, 0] {
        assert_eq!(rejections(&quorum, &["k"]).await, expected);
    }
}

/// Processes that disagree on the lead split more votes.
#[tokio::test(start_paused = true)]
async fn lead_is_kept_after_a_poll_or_if_its_key_has_expired() {
    let poll = AcquireOptions {
        is_poll: true,
        ..waiting()
    };
    for (ttl, pause, options) in [(TTL, 0, poll), (MS * 50, 100, waiting())] {
        let (servers, quorum, target) = scene("---");
        let lead = lead_of(&quorum, "k");
        servers[lead].put("a", ttl);
        let mut caller = Caller::new(&quorum, &target);
        caller.loses(waiting()).await;
        sleep(MS * pause).await;
        assert!(caller.takes(options).await);
        assert_eq!(lead_of(&quorum, "k"), lead, "{ttl:?}");
    }
}
