//! How long a request waits for slow, distant or suspected servers.

use super::*;

/// Requests must not accumulate on the server, but it must be able to recover.
#[tokio::test(start_paused = true)]
async fn suspected_server_gets_one_request_at_a_time() {
    let (servers, quorum, target) = scene("ccc");
    delay(&servers, &[1_000, 0, 1]);
    for expected in [5, 1, 1] {
        for _ in 0..5 {
            assert!(
                quorum
                    .extend(&target, TTL, &InDoubt::default())
                    .await
                    .unwrap()
            );
        }
        sleep(RESPONSE_TIMEOUT * 2).await;
        assert_eq!(servers[0].new_requests(), expected);
    }
}

/// A trial that is no longer polled lasts for two response timeouts, however many calls find it,
/// and then lapses. Dropping it later does not end the next trial.
#[tokio::test(start_paused = true)]
async fn unpolled_trial_lapses_after_two_response_timeouts() {
    let (servers, quorum, target) = scene("ccc");
    delay(&servers, &[1_000, 0, 1]);
    suspect(&quorum, 0).await;
    let sent = InDoubt::default();
    let gets_request = async || {
        assert!(quorum.extend(&target, TTL, &sent).await.unwrap());
        servers[0].new_requests() > 0
    };
    let began = Instant::now();
    let mut parked = quorum.extend(&target, TTL, &sent);
    assert!(parked.as_mut().now_or_never().is_none());
    assert_eq!(servers[0].new_requests(), 1);
    for timeouts in 0..=2 {
        tokio::time::sleep_until(began + RESPONSE_TIMEOUT * timeouts).await;
        assert!(!gets_request().await, "lapsed after {timeouts} timeouts");
    }
    // The last call has taken 1 ms.
    assert!(gets_request().await);
    drop(parked);
    assert!(!gets_request().await);
}

#[tokio::test(start_paused = true)]
async fn suspected_servers_are_awaited_if_a_majority_needs_them() {
    let (servers, quorum, target) = scene("---");
    delay(&servers, &[0, 50, 50]);
    suspect(&quorum, 1).await;
    suspect(&quorum, 2).await;
    assert!(
        Caller::new(&quorum, &target)
            .takes(AcquireOptions::default())
            .await
    );
}

/// A release waits two round trips for the last server. The round-trip time is averaged over many
/// replies.
#[tokio::test(start_paused = true)]
async fn distant_servers_get_more_time() {
    for (renewals, is_awaited) in [(1, false), (40, true)] {
        let ((servers, quorum, target), sent) = (scene("ccc"), InDoubt::default());
        delay(&servers, &[20, 20, 50]);
        for _ in 0..renewals {
            assert!(quorum.extend(&target, TTL, &sent).await.unwrap());
        }
        quorum
            .release(&target, Duration::ZERO, &sent)
            .await
            .unwrap();
        assert_eq!(sent.is_empty(), is_awaited, "after {renewals}");
    }
}

/// A server that becomes fast again is awaited again.
#[tokio::test(start_paused = true)]
async fn slow_server_delays_the_first_call_only() {
    for slow in [50, 1_000] {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let cycle = async || {
            let (target, other, began) = (target(), target(), Instant::now());
            let holder = holder(&quorum, &target).await;
            assert!(
                !Caller::new(&quorum, &other)
                    .takes(AcquireOptions::default())
                    .await
            );
            holder.release().await.unwrap();
            began.elapsed()
        };
        for _ in 0..2 {
            delay(&servers, &[1, 1, 1]);
            let healthy = cycle().await;
            sleep(TTL).await;
            delay(&servers, &[1, 1, slow]);
            assert!(cycle().await > healthy);
            for _ in 0..100 {
                assert_eq!(cycle().await, healthy, "one answers after {slow} ms");
            }
            sleep(TTL * 2).await;
        }
    }
}
