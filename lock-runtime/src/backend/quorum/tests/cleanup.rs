//! The cleanup of keys that late requests leave, and how long a shutdown waits for it.

use super::*;

#[tokio::test(start_paused = true)]
async fn shutdown_waits_up_to_a_response_timeout_for_the_last_server() {
    for server in 0..3 {
        for comes_back in [true, false] {
            let servers = servers(3, Behaviour::default());
            let quorum = quorum(&servers);
            let target = target();
            let holder = holder(&quorum, &target).await;
            sleep(Duration::from_millis(1)).await;
            servers[server].set_behaviour(Behaviour {
                is_dead: true,
                ..Behaviour::default()
            });
            std::assert_matches!(holder.release().await, Ok(Released::Done));
            let began = Instant::now();
            let enough = Arc::<Notify>::default();
            let is_enough = Arc::clone(&enough);
            holder.clean_up(Duration::ZERO, move || is_enough.notify_one());
            sleep(RESPONSE_TIMEOUT / 4).await;
            if comes_back {
                servers[server].set_behaviour(Behaviour::default());
            }
            enough.notified().await;
            assert!(
                began.elapsed() < RESPONSE_TIMEOUT * 5 / 4,
                "{:?}",
                began.elapsed()
            );
            servers[server].set_behaviour(Behaviour::default());
            assert_eq!(
                servers[server].check(&target).await.unwrap().held,
                !comes_back
            );
        }
    }
}

/// Guarantee 3: the keys on the other two servers would keep the lock held after the exit.
#[tokio::test(start_paused = true)]
async fn shutdown_waits_until_a_majority_is_cleaned_up() {
    let (servers, quorum, target) = scene("---");
    let holder = overtaken(&servers[0], &quorum, &target, TTL / 2, true).await;
    for server in &servers[1..] {
        server.set_behaviour(Behaviour::abandoned());
    }
    let may_exit = Arc::<Notify>::default();
    let notify = Arc::clone(&may_exit);
    holder.clean_up(Duration::ZERO, move || notify.notify_one());
    assert!(timeout(TTL / 8, may_exit.notified()).await.is_err());
    servers[1].set_behaviour(Behaviour::default());
    timeout(TTL / 2, may_exit.notified()).await.unwrap();
    assert!(!servers[1].has(&target).await);
}

/// Returns a holder whose request to the first server is in flight for another `way`, and whose
/// repair has overtaken it.
async fn overtaken(
    server: &Scripted,
    quorum: &Arc<Quorum>,
    target: &LockTarget,
    way: Duration,
    closes: bool,
) -> Caller {
    let arrives_after = RESPONSE_TIMEOUT + way;
    let closes_connection = Some(closes);
    server.set_behaviour(Behaviour {
        arrives_after,
        closes_connection,
        ..Behaviour::default()
    });
    let holder = holder(quorum, target).await;
    sleep(RESPONSE_TIMEOUT + MS).await;
    server.set_behaviour(Behaviour::default());
    holder
        .sent
        .token_state::<QuorumState>()
        .unwrap()
        .repair(0, target.ttl)
        .await;
    assert!(server.has(target).await);
    holder
}

/// Cleanup must neither shorten a retained key nor mistake it for the key of a late attempt.
#[tokio::test(start_paused = true)]
async fn late_attempt_is_undone_after_the_release() {
    for retention in [Duration::ZERO, TTL / 4] {
        let (servers, quorum, target) = scene("---");
        let holder = overtaken(&servers[0], &quorum, &target, TTL / 2, true).await;
        let began = Instant::now();
        quorum
            .release(&target, retention, &holder.sent)
            .await
            .unwrap();
        let settled = holder.clean_up(retention, || ());
        sleep(TTL / 8).await;
        assert_eq!(servers[0].has(&target).await, !retention.is_zero());
        sleep_until(began + TTL * 9 / 8).await;
        assert!(!servers[0].has(&target).await, "{retention:?}");
        assert!(settled.is_finished());
    }
}

/// The grant is undone without waiting for the earlier attempt, whose key is removed before its own
/// ttl ends.
#[tokio::test(start_paused = true)]
async fn key_of_a_late_attempt_is_removed() {
    for closes_connection in [false, true] {
        let ((servers, quorum, target), ttl) = (scene("---"), TTL * 4);
        let target = LockTarget { ttl, ..target };
        let holder = overtaken(&servers[0], &quorum, &target, ttl / 3, closes_connection).await;
        holder.clean_up(Duration::ZERO, || ());
        for time in [RESPONSE_TIMEOUT / 2, ttl * 9 / 8] {
            sleep(time).await;
            assert!(
                !servers[0].has(&target).await,
                "connection closed: {closes_connection}, after {time:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn undo_is_retried_on_a_dead_server_until_the_key_expires() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        let holder = holder(&quorum, &target).await;
        sleep(MS).await;
        servers[server].set_behaviour(Behaviour::abandoned());
        holder.release().await.unwrap();
        let began = Instant::now();
        let _ = servers[(server + 1) % 3].new_requests();
        holder.clean_up(Duration::ZERO, || ()).await.unwrap();
        assert_eq!(began.elapsed(), RESPONSE_TIMEOUT + TTL);
        assert_eq!(
            servers[(server + 1) % 3].new_requests(),
            0,
            "the other servers are not contacted"
        );
    }
}

/// Guarantee 3: the task of the request may have received a grant, or may not have sent it yet.
#[tokio::test(start_paused = true)]
async fn cleanup_leaves_no_key_on_a_server_whose_request_is_stalled() {
    for server in 0..3 {
        for is_granted in [false, true] {
            let (servers, quorum, target) = scene("---");
            if is_granted {
                servers[server].put(&target.token, TTL);
            }
            lock(&servers[server].behaviour).connects_for = TTL / 4;
            let caller = holder(&quorum, &target).await;
            caller.clean_up(Duration::ZERO, || ());
            sleep(TTL / 2).await;
            assert!(!servers[server].has(&target).await, "granted: {is_granted}");
        }
    }
}

/// Guarantee 3: the request's task may have received a grant that it has not recorded.
#[tokio::test(start_paused = true)]
async fn token_needs_a_cleanup_while_a_request_is_in_flight() {
    for server in 0..3 {
        let (servers, quorum, target) = scene("---");
        lock(&servers[server].behaviour).is_silent = true;
        let holder = holder(&quorum, &target).await;
        holder.release().await.unwrap();
        assert!(!holder.sent.is_empty());
    }
}
