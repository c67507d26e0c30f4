//! The wait queue under faults. Despite lost, late or duplicate messages and data loss, exactly one
//! waiter gets the lock next.

use lock_runtime::OnDrop;
use tests::proxy::Command;

use super::*;

/// Returns whether a command releases or acquires through the queue.
fn is_queue_script(command: &Command) -> bool {
    command.is_script_on(QUEUE)
}

/// Returns the waiter's guard. If the waiter failed while the server was down, spawns a new waiter.
async fn served(locks: &LockManager, mut waiter: Waiter) -> LockGuard {
    loop {
        match waiter.await.unwrap() {
            Ok(guard) => return guard,
            Err(error) => assert!(error.is_unavailable(), "{error}"),
        }
        waiter = spawn_waiter(locks);
    }
}

/// The number of connections: one for the holder, and one for each of the two waiters.
const CONNECTIONS: usize = 3;

/// A fault of the server or its connections.
#[derive(Debug, Clone, Copy)]
enum ServerFault {
    /// The script cache is flushed.
    ScriptFlush,
    /// The lock and its queue are deleted.
    FlushAll,
    /// All data is lost and all connections close.
    Restart,
    /// All connections close.
    Kill,
    /// Another client deletes the lock.
    Delete,
}

impl ServerFault {
    const ALL: [Self; 5] = [
        Self::ScriptFlush,
        Self::FlushAll,
        Self::Restart,
        Self::Kill,
        Self::Delete,
    ];

    async fn inject(self, server: &RedisServer) {
        match self {
            Self::ScriptFlush => server.script_flush().await,
            Self::FlushAll => server.flush().await,
            Self::Restart => server.restart().await,
            Self::Kill => assert!(server.kill_connections().await >= CONNECTIONS),
            Self::Delete => drop(server.del(KEY).await),
        }
    }

    /// Returns whether a release that reaches the server after this fault may have this outcome.
    fn allows(self, outcome: ReleaseOutcome) -> bool {
        match self {
            Self::ScriptFlush | Self::Kill => outcome == ReleaseOutcome::Released,
            Self::FlushAll | Self::Delete => outcome == ReleaseOutcome::NotHeld,
            // The holder cannot know whether a request on a closed connection was executed.
            Self::Restart => matches!(outcome, ReleaseOutcome::NotHeld | ReleaseOutcome::Unknown),
        }
    }
}

/// Runs `step` once for each fault, with two processes queued behind a holder. `step` must release
/// the lock, inject the fault, and return the first waiter's guard. The second waiter may acquire
/// the lock before or after the first.
async fn with_each_fault(
    step: impl AsyncFn(&Processes<3>, ServerFault, LockGuard, Waiter) -> LockGuard,
) {
    for fault in ServerFault::ALL {
        println!("{fault:?}");
        let three = Processes::<3>::patient().await;
        let held = three.held().await;
        let first = three.waiter(1).await;
        let next = three.waiter(2).await;
        let locks = three.locks[2].clone();
        let next = tokio::spawn(async move { release(served(&locks, next).await).await });
        eventually("all are connected", PATIENCE, async || {
            three
                .server
                .call::<Vec<String>>(&["PUBSUB", "CHANNELS", "queue:*:*"])
                .await
                .len()
                >= CONNECTIONS
        })
        .await;
        three.receive_notifications(0).await;
        step(&three, fault, held, first).await.release().await;
        next.await.unwrap();
        three.wait_until_empty().await;
    }
}

/// Neither data loss nor closed connections block a waiter (guarantee 9).
#[tokio::test]
async fn queue_survives_faults_while_processes_wait() {
    with_each_fault(async |three, fault, held, first| {
        fault.inject(&three.server).await;
        let outcome = held.release().await;
        assert!(fault.allows(outcome), "{outcome:?}");
        served(&three.locks[1], first).await
    })
    .await;
}

/// Each fault strikes after the lock is reserved for the first waiter, but before that waiter is
/// notified (guarantee 9).
#[tokio::test]
async fn queue_survives_faults_before_the_notification() {
    with_each_fault(async |three, fault, held, first| {
        three.proxies[1].replies(Flow::Hold);
        release(held).await;
        assert!(!first.is_finished());
        fault.inject(&three.server).await;
        three.proxies[1].pass();
        served(&three.locks[1], first).await
    })
    .await;
}

/// Each fault strikes while the first waiter holds the lock that was handed to it (guarantee 9).
#[tokio::test]
async fn queue_survives_faults_after_a_handoff() {
    with_each_fault(async |three, fault, held, first| {
        release(held).await;
        let guard = served(&three.locks[1], first).await;
        fault.inject(&three.server).await;
        guard
    })
    .await;
}

/// Each fault strikes after the first waiter has acquired the lock, while its release is in flight
/// (guarantee 9).
#[tokio::test]
async fn queue_survives_faults_during_a_release() {
    with_each_fault(async |three, fault, held, first| {
        release(held).await;
        let guard = served(&three.locks[1], first).await;
        // Wait until the lease is long enough that it cannot expire during the test.
        eventually("the lease has its full ttl", PATIENCE, async || {
            guard.remaining() > TTL / 2
        })
        .await;
        three.proxies[1].take_commands();
        three.proxies[1].next_where(is_queue_script, Fault::HoldRequest);
        let releasing = tokio::spawn(guard.release());
        three.proxies[1].wait_for_where(is_queue_script).await;
        fault.inject(&three.server).await;
        three.proxies[1].release();
        let outcome = releasing.await.unwrap();
        assert!(fault.allows(outcome), "{fault:?}: {outcome:?}");
        // The first waiter has released the lock, so acquire it again.
        served(&three.locks[1], spawn_waiter(&three.locks[1])).await
    })
    .await;
}

/// The connection closes before or after Redis executes the hand-off (guarantees 3 and 9).
#[tokio::test]
async fn release_hands_off_exactly_once_if_its_connection_closes() {
    for fault in [Fault::CutRequest, Fault::CutReply] {
        for has_next in [false, true] {
            let two = Processes::<2>::patient().await;
            let held = two.held().await;
            let other = two.waiter(1).await;
            two.receive_notifications(0).await;
            let next = has_next.then(|| spawn_waiter(&two.locks[0]));
            tokio::task::yield_now().await;
            two.proxies[0].next_where(is_queue_script, fault.clone());
            let outcome = held.release().await;
            let guard = other.await.unwrap().unwrap();
            two.assert_holder(&guard).await;
            if let Some(next) = next {
                assert_eq!(
                    outcome,
                    ReleaseOutcome::Released,
                    "the next caller's entry proves that the release was executed"
                );
                assert!(!next.is_finished());
                release(guard).await;
                release(next.await.unwrap().unwrap()).await;
            } else {
                assert!(
                    outcome == ReleaseOutcome::Released || fault == Fault::CutReply,
                    "{outcome:?}"
                );
                release(guard).await;
            }
            two.wait_until_empty().await;
        }
    }
}

/// The reply to a release is lost, and Redis rejects the retry with `OOM`. The manager falls back
/// to a release without the queue, which finds the token gone. That is not a loss, because the
/// first attempt removed the token (guarantee 4).
#[tokio::test]
async fn retried_release_does_not_report_a_lost_lock() {
    for (fault, has_next) in [
        (Fault::CutReply, false),
        (Fault::CutReply, true),
        (Fault::HoldReply, false),
        (Fault::HoldReply, true),
    ] {
        println!("{fault:?}, {has_next}");
        let two = Processes::<2>::start().await;
        let held = two.held().await;
        let other = two.waiter(1).await;
        two.receive_notifications(0).await;
        let next = has_next.then(|| spawn_waiter(&two.locks[0]));
        tokio::task::yield_now().await;
        two.proxies[0].next_where(is_queue_script, fault);
        let no_memory = Fault::error("OOM command not allowed when used memory > 'maxmemory'.");
        two.proxies[0].next_where(is_queue_script, no_memory);
        assert_eq!(held.release().await, ReleaseOutcome::Unknown);
        release(other.await.unwrap().unwrap()).await;
        if let Some(next) = next {
            release(next.await.unwrap().unwrap()).await;
        }
        two.wait_until_empty().await;
    }
}

/// The notification arrives after the reservation has expired and another process has acquired the
/// lock (guarantee 1).
#[tokio::test]
async fn late_notification_does_not_grant_the_lock() {
    let three = Processes::<3>::patient().await;
    let monitor = Monitor::attach(&three.server);
    let held = three.held().await;
    let late = three.waiter(1).await;
    let next = three.waiter(2).await;
    three.receive_notifications(0).await;
    // Hold the requests too, because the waiter's periodic poll would claim the reservation.
    three.proxies[1].requests(Flow::Hold);
    three.proxies[1].replies(Flow::Hold);
    release(held).await;
    let guard = next
        .await
        .unwrap()
        .expect("the first waiter's reservation expires");
    assert!(!late.is_finished());
    three.proxies[1].pass();
    eventually("the late waiter retries", PATIENCE, async || {
        three.proxies[1]
            .commands()
            .iter()
            .filter(|command| command.is_script_on(KEY))
            .count()
            > 1
    })
    .await;
    // Repeat the notification, now that the waiter knows that another process holds the lock.
    let is_notification = |seen: &Executed| seen.is("PUBLISH") && seen.args[2].contains(' ');
    let notification = monitor.wait_for(is_notification).await;
    assert_eq!(
        three
            .server
            .call::<i64>(&["PUBLISH", &notification.args[1], &notification.args[2]])
            .await,
        1
    );
    three.receive_notifications(1).await;
    three.assert_holder(&guard).await;
    assert!(!late.is_finished());
    release(guard).await;
    release(late.await.unwrap().unwrap()).await;
    three.wait_until_empty().await;
}

/// The waiter is notified of its reservation during a retry, and then its connection stalls. When
/// it gets a reply on a new connection, which has no queue entry yet, the reservation has expired.
/// The waiter must not use it (guarantee 1).
#[tokio::test]
async fn reconnect_does_not_revive_an_expired_reservation() {
    let three = Processes::<3>::start().await;
    let held = three.held().await;
    let late = three.waiter(1).await;
    three.receive_notifications(0).await;
    three.proxies[1].take_commands();
    three.proxies[1].requests(Flow::Hold);
    // A change of the key makes the waiter retry.
    let _: i64 = three.server.call(&["PEXPIRE", KEY, "29000"]).await;
    three.proxies[1].wait_for_where(is_queue_script).await;
    release(held).await;
    let guard = spawn_waiter(&three.locks[2])
        .await
        .unwrap()
        .expect("the reservation expires");
    // Wait until the waiter's retry has timed out, so that it abandons the stalled connection.
    tokio::time::sleep(RESPONSE_TIMEOUT).await;
    three.proxies[1].take_commands();
    three.proxies[1].pass();
    three.proxies[1]
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    three.receive_notifications(1).await;
    // Change the key again, so that the waiter retries once more.
    three.proxies[1].take_commands();
    let _: i64 = three.server.call(&["PEXPIRE", KEY, "28000"]).await;
    three.proxies[1]
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    three.receive_notifications(1).await;
    three.assert_holder(&guard).await;
    assert!(!late.is_finished());
    release(guard).await;
    release(served(&three.locks[1], late).await).await;
    three.wait_until_empty().await;
}

/// A queued process that has exited does not delay the next waiter (guarantee 10).
#[tokio::test]
async fn disconnected_process_is_skipped() {
    let three = Processes::<3>::start().await;
    let held = three.held().await;
    let gone = three.waiter(1).await;
    let next = three.waiter(2).await;
    three.receive_notifications(0).await;
    let listen = async |connections| {
        let channels: Vec<String> = three
            .server
            .call(&["PUBSUB", "CHANNELS", "queue:*:*"])
            .await;
        channels.len() == connections
    };
    eventually("all are connected", PATIENCE, async || listen(3).await).await;
    three.proxies[1].refuse_new_connections();
    three.proxies[1].cut();
    eventually(
        "the server has noticed the disconnect",
        PATIENCE,
        async || listen(2).await,
    )
    .await;
    three.take_script_counts();
    release(held).await;
    let guard = next.await.unwrap().unwrap();
    assert_eq!(
        three.take_script_counts()[2],
        1,
        "the next waiter sends only its claim"
    );
    assert!(gone.await.unwrap().unwrap_err().is_unavailable());
    release(guard).await;
    three.proxies[1].accept_new_connections();
    three.wait_until_empty().await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn entries_of_dead_processes_block_nobody() {
    let two = Processes::<2>::start().await;
    for n in 0..5 {
        let entry = format!("queue:0000000{n}:1 99999999999999 dead-{n} reserved exclusive 1");
        let _: i64 = two.server.call(&["RPUSH", QUEUE, &entry]).await;
    }
    let format_2 = "queue:00000005:1 900 dead-5";
    let _: i64 = two.server.call(&["RPUSH", QUEUE, format_2]).await;
    let _: i64 = two.server.call(&["PEXPIRE", QUEUE, "60000"]).await;
    let held = two.held().await;
    let waiter = spawn_waiter(&two.locks[1]);
    two.queued(7).await;
    two.receive_notifications(0).await;
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
    two.wait_until_empty().await;
}

/// The holder's own stale queue entry gets no reservation, and removing it does not count as
/// releasing the lock (guarantees 3 and 4).
#[tokio::test]
async fn release_skips_a_stale_queue_entry_of_the_holder_itself() {
    for is_lost in [false, true] {
        let two = Processes::<2>::start().await;
        let held = two.held().await;
        let waiter = two.waiter(1).await;
        two.receive_notifications(0).await;
        let mark = held.token().split('-').next().unwrap();
        let channels: Vec<String> = two
            .server
            .call(&["PUBSUB", "CHANNELS", &format!("queue:{mark}:*")])
            .await;
        let stale = format!(
            "{} 99999999999999 {} reserved exclusive 1",
            channels[0],
            held.token()
        );
        let _: i64 = two.server.call(&["LPUSH", QUEUE, &stale]).await;
        if is_lost {
            two.server.set_px(KEY, "someone else", 60_000).await;
            assert_eq!(held.release().await, ReleaseOutcome::NotHeld);
            assert!(two.server.del(KEY).await);
        } else {
            release(held).await;
        }
        release(waiter.await.unwrap().unwrap()).await;
        two.wait_until_empty().await;
    }
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn cancelled_waiter_passes_its_reservation_on() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let gone = three.waiter(1).await;
    let next = three.waiter(2).await;
    three.receive_notifications(0).await;
    three.proxies[1].replies(Flow::Hold);
    let clock = SlowClock::start();
    release(held).await;
    gone.abort();
    assert!(gone.await.unwrap_err().is_cancelled());
    three.proxies[1].pass();
    // Unless the reservation is passed on, the next waiter retries only after 900 ms.
    let guard = clock
        .within(BEFORE_FALLBACK_POLL, next)
        .await
        .unwrap()
        .unwrap();
    drop(clock);
    three.assert_holder(&guard).await;
    release(guard).await;
    three.wait_until_empty().await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn handoff_that_is_cancelled_during_a_turn_passes_the_lock_on() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let first = three.waiter(1).await;
    let local = spawn_waiter(&three.locks[1]);
    let remote = three.waiter(2).await;
    three.receive_notifications(0).await;
    let clock = SlowClock::start();
    release(held).await;
    let guard = first.await.unwrap().unwrap();
    // The server does not have the hand-off script yet, so it is sent as text.
    three.proxies[1].next("EVAL", Fault::HoldReply);
    let token = guard.token().to_owned();
    let releasing = tokio::spawn(guard.release());
    while three.server.get(KEY).await.as_ref() == Some(&token) {}
    local.abort();
    releasing.abort();
    drop((local.await, releasing.await));
    three.proxies[1].pass();
    // Unless it is notified, the remote waiter retries only after 900 ms.
    let guard = clock.within(BEFORE_FALLBACK_POLL, remote).await;
    drop(clock);
    release(guard.unwrap().unwrap()).await;
    three.wait_until_empty().await;
}

/// Only a rejection by the server disables the queue.
#[tokio::test]
async fn waiter_joins_the_queue_after_a_connection_was_cut_while_it_subscribed() {
    let two = Processes::<2>::patient().await;
    let held = two.held().await;
    let clock = SlowClock::start();
    two.proxies[1].next("SUBSCRIBE", Fault::CutRequest);
    two.proxies[1].cut();
    let waiter = two.waiter(1).await;
    drop(clock);
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
}

/// A paused process still gets a reservation, which delays the next waiter by 900 ms rather than a
/// ttl (guarantee 10).
#[tokio::test]
async fn paused_waiter_delays_the_next_waiter_only_until_its_reservation_expires() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let stopped = three.waiter(1).await;
    let next = three.waiter(2).await;
    three.receive_notifications(0).await;
    three.proxies[1].black_hole();
    let monitor = Monitor::attach(&three.server);
    let released = Instant::now();
    release(held).await;
    let guard = next.await.unwrap().unwrap();
    let took = released.elapsed();
    assert!(
        took >= Duration::from_millis(890),
        "the reservation lasted only {took:?}"
    );

    let seen = monitor.settled().await;
    let reserves_for_stopped = |command: &&Executed| {
        command.is("SET")
            && command.args[1] == KEY
            && command.args[2].contains(" reserved ")
            && !command.args[2].starts_with(guard.token())
    };
    let reservations: Vec<_> = seen.iter().filter(reserves_for_stopped).collect();
    assert_eq!(reservations.len(), 1, "{reservations:?}");
    assert_eq!(reservations[0].args[3..], ["PX", "900"]);
    let retry = format!("next 901 {}", guard.token());
    assert!(
        seen.iter()
            .any(|command| command.is("PUBLISH") && command.args[2].starts_with(&retry)),
        "the next waiter is told to retry when the reservation expires"
    );
    stopped.abort();
}

/// The waiter's connection stalls, and another call on the same manager opens a replacement, either
/// before or after the lock is reserved for the waiter (guarantee 9).
#[tokio::test]
async fn waiter_is_served_after_its_connection_is_replaced() {
    for is_granted in [false, true] {
        let two = Processes::<2>::start().await;
        let mut held = Some(two.held().await);
        let waiter = two.waiter(1).await;
        two.receive_notifications(0).await;
        two.proxies[1].black_hole_existing();
        if is_granted {
            release(held.take().unwrap()).await;
        }
        while let Err(error) = two.locks[1]
            .lock("another", TTL)
            .acquire(OnDrop::Release)
            .await
        {
            assert!(error.is_unavailable(), "{error}");
        }
        if let Some(held) = held {
            release(held).await;
        }
        release(waiter.await.unwrap().unwrap()).await;
        two.wait_until_empty().await;
    }
}

/// Guarantee 12: the notification may arrive when little of the reservation is left.
#[tokio::test]
async fn waiter_notified_late_of_a_handoff_still_gets_the_whole_ttl() {
    let two = Processes::<2>::patient().await;
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    two.receive_notifications(0).await;
    two.proxies[1].replies(Flow::Hold);
    release(held).await;
    // Use up most of the 900 ms reservation. With a longer delay, the waiter would retry by itself
    // and get the lock without the notification.
    tokio::time::sleep(Duration::from_millis(830)).await;
    two.proxies[1].pass();
    let guard = waiter.await.unwrap().unwrap();
    assert!(guard.remaining() > TTL / 2);
    two.assert_holder(&guard).await;
    release(guard).await;
    two.wait_until_empty().await;
}

/// A request to join the queue reaches Redis after its caller was cancelled (guarantee 3).
#[tokio::test]
async fn queue_entry_added_after_its_caller_was_cancelled_is_removed() {
    let two = Processes::<2>::start().await;
    let held = two.held().await;
    two.proxies[1].next_where(|command| command.is_script_on(KEY), Fault::HoldRequest);
    // The proxy holds the first request back, so the waiter joins the queue with a retry on another
    // connection.
    let waiter = two.waiter(1).await;
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    two.queued(0).await;
    let monitor = Monitor::attach(&two.server);
    two.proxies[1].release();
    monitor.wait_for(|command| command.is("RPUSH")).await;
    two.queued(0).await;
    release(held).await;
    two.wait_until_empty().await;
}
