//! The FIFO queue of the callers in one process.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lock_runtime::{LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient, patient_behind_a_proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::slow_clock::{BEFORE_FALLBACK_POLL, SlowClock};
use super::{
    SLACK, TTL, about_locks, held_elsewhere, held_elsewhere_for, spawn_waiter, take,
    wait_for_request, wait_until_asleep,
};

/// Asserts that 16 waiters are served in their order of arrival.
async fn assert_fifo(locks: &LockManager) {
    let held = take(locks).await.unwrap();
    let served = Arc::new(Mutex::new(Vec::new()));
    let mut waiters = Vec::new();
    for n in 0..16 {
        let locks = locks.clone();
        let served = Arc::clone(&served);
        waiters.push(tokio::spawn(async move {
            let guard = hold(locks.lock("order:1", TTL).wait(Duration::from_secs(20))).await;
            served.lock().unwrap().push(n);
            guard.release().await;
        }));
        // On a current-thread runtime, this lets the task join the queue.
        tokio::task::yield_now().await;
    }
    held.release().await;
    for waiter in waiters {
        waiter.await.unwrap();
    }
    assert_eq!(*served.lock().unwrap(), (0..16).collect::<Vec<_>>());
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn waiters_are_served_in_fifo_order() {
    let server = RedisServer::start().await;
    assert_fifo(&patient().connect(&server.url()).await.unwrap()).await;
    assert_fifo(&LockManager::in_memory()).await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn thousand_local_waiters_send_as_many_commands_as_one() {
    let (server, proxy, locks) = held_elsewhere_for(patient(), 60_000).await;
    drop(proxy.take_commands());
    let waiters: Vec<_> = (0..1_000)
        .map(|_| spawn_waiter(&locks, Duration::from_mins(1)))
        .collect();
    wait_for_request(&proxy).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let sent = about_locks(&proxy);
    assert!(
        sent.len() <= 4,
        "{:#?}",
        sent.iter().map(ToString::to_string).collect::<Vec<_>>()
    );

    server.del("lock:order:1").await;
    for waiter in waiters {
        waiter
            .await
            .unwrap()
            .expect("every waiter is served")
            .0
            .release()
            .await;
    }
    let sent = proxy.take_commands().len();
    assert!(sent <= 2_200, "{sent} commands for 1,000 acquisitions");
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn call_without_wait_sends_no_command_if_the_lock_is_known_to_be_held() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let held = take(&locks).await.unwrap();
    drop(proxy.take_commands());
    for _ in 0..100 {
        assert!(take(&locks).await.unwrap_err().is_busy());
    }
    assert_eq!(
        proxy.take_commands().len(),
        0,
        "the holder is in this process"
    );
    drop(held);
    take(&locks)
        .await
        .expect("a release in flight does not cause Busy")
        .release()
        .await;

    // A call without `wait` is also rejected without a request if another client holds the key
    // and a waiter in this process has already found that out.
    drop(proxy.take_commands());
    server
        .set_px("lock:order:1", "another holder", 60_000)
        .await;
    let clock = SlowClock::start();
    let waiter = spawn_waiter(&locks, Duration::from_secs(20));
    wait_until_asleep(&proxy, &locks).await;
    drop(proxy.take_commands());
    assert!(
        clock
            .within(SLACK, take(&locks))
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(proxy.take_commands().len(), 0);
    waiter.abort();
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn cancelled_waiters_do_not_affect_the_others() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let mut waiters: Vec<_> = (0..6)
        .map(|_| spawn_waiter(&locks, Duration::from_secs(20)))
        .collect();
    wait_until_asleep(&proxy, &locks).await;
    drop(proxy.take_commands());
    // Cancel the last waiter, one in the middle, and the first.
    for gone in [5, 2, 0] {
        let waiter = waiters.remove(gone);
        waiter.abort();
        assert!(waiter.await.unwrap_err().is_cancelled());
    }
    // Wait until the waiter that is now first has made its attempt.
    wait_until_asleep(&proxy, &locks).await;
    let clock = SlowClock::start();
    server.del("lock:order:1").await;
    let serve_all = async {
        for waiter in waiters {
            waiter
                .await
                .unwrap()
                .expect("the remaining waiters are served")
                .0
                .release()
                .await;
        }
    };
    clock.within(BEFORE_FALLBACK_POLL, serve_all).await;
}

/// A holder neither releases nor renews. Its key expires in Redis, so the local queue must
/// admit the next caller (guarantee 10).
#[tokio::test]
async fn expired_local_holder_does_not_block_waiters() {
    const LEASE: Duration = Duration::from_secs(3);
    let check = async |locks: &LockManager| {
        let requested = Instant::now();
        let stuck = hold(locks.lock("order:1", LEASE)).await;
        let (guard, granted) = spawn_waiter(locks, Duration::from_secs(20))
            .await
            .unwrap()
            .unwrap();
        let took = granted - requested;
        assert!(took > LEASE * 9 / 10 && took < PATIENCE, "{took:?}");
        // The old holder's release does not admit anyone while the new holder has the lock.
        assert_eq!(stuck.release().await, ReleaseOutcome::NotHeld);
        assert!(take(locks).await.unwrap_err().is_busy());
        assert_eq!(guard.release().await, ReleaseOutcome::Released);

        let stuck = hold(locks.lock("order:1", LEASE)).await;
        tokio::time::sleep(LEASE + Duration::from_millis(50)).await;
        take(locks)
            .await
            .expect("a call without `wait` also acquires the expired lock")
            .release()
            .await;
        drop(stuck);
    };
    let ((_server, _proxy, redis), memory) =
        (patient_behind_a_proxy().await, LockManager::in_memory());
    tokio::join!(check(&redis), check(&memory));
}

/// Redis refuses connections for a while. Every waiter in the local queue keeps waiting, and
/// acquires the lock afterwards (guarantee 9).
#[tokio::test]
async fn all_waiters_acquire_after_a_period_of_refused_connections() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let acquire_and_release = async |locks: LockManager| {
        let guard = locks
            .lock("order:1", TTL)
            .wait(Duration::from_mins(1))
            .acquire(OnDrop::Release)
            .await?;
        Ok::<_, lock_runtime::LockError>(guard.release().await)
    };
    let waiters: Vec<_> = (0..50)
        .map(|_| tokio::spawn(acquire_and_release(locks.clone())))
        .collect();
    wait_until_asleep(&proxy, &locks).await;
    proxy.refuse_new_connections();
    proxy.cut();
    eventually(
        "a call without `wait` shares the first waiter's error",
        PATIENCE,
        async || {
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_unavailable()
        },
    )
    .await;
    server.del("lock:order:1").await;
    proxy.accept_new_connections();
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap().unwrap(), ReleaseOutcome::Released);
    }
}

/// The server may recover before `wait` elapses, so the first local waiter keeps retrying on
/// behalf of the whole local queue (guarantee 9).
#[tokio::test]
async fn waiters_keep_waiting_while_the_server_is_unresponsive() {
    // Use the default timeouts, so that the manager abandons an unanswered connection attempt
    // quickly.
    let (server, proxy, locks) = held_elsewhere_for(LockManager::builder(), 60_000).await;
    let waiters: Vec<_> = (0..50)
        .map(|_| spawn_waiter(&locks, Duration::from_mins(1)))
        .collect();
    wait_until_asleep(&proxy, &locks).await;
    drop(proxy.take_commands());
    proxy.black_hole();
    // Closing the connection wakes the first waiter.
    proxy.cut();
    let silence = Duration::from_secs(2);
    tokio::time::sleep(silence).await;
    assert!(waiters.iter().all(|waiter| !waiter.is_finished()));
    // The first waiter pauses between its retries, so it sends few commands (guarantee 5).
    let requested = proxy.take_commands().len();
    assert!(
        requested <= 60,
        "{requested} commands in {silence:?}, those of new connections included"
    );
    assert!(
        take(&locks).await.unwrap_err().is_unavailable(),
        "the lock is not known to be held"
    );
    server.del("lock:order:1").await;
    proxy.pass();
    for waiter in waiters {
        waiter
            .await
            .unwrap()
            .expect("the server has recovered")
            .0
            .release()
            .await;
    }
}

/// The server stops replying while the callers wait. The first local waiter notices that in its
/// last attempt, and the others have a slightly longer `wait`. All report `Unavailable`
/// (guarantee 4).
#[tokio::test]
async fn timed_out_last_attempt_returns_unavailable() {
    let (_server, proxy, locks) = held_elsewhere(60_000).await;
    let first = spawn_waiter(&locks, Duration::from_secs(3));
    wait_until_asleep(&proxy, &locks).await;
    let others = [(); 10].map(|()| spawn_waiter(&locks, Duration::from_secs(4)));
    proxy.black_hole();
    for waiter in std::iter::once(first).chain(others) {
        let error = waiter.await.unwrap().unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    }
}

/// All waiters return in time, and none reports `Busy` while the lock's state is unknown
/// (guarantees 4 and 5).
#[tokio::test]
async fn unresponsive_server_is_reported_as_unavailable() {
    let (_server, proxy, locks) = held_elsewhere_for(LockManager::builder(), 60_000).await;
    let wait = Duration::from_secs(3);
    let waiters: Vec<_> = (0..50).map(|_| spawn_waiter(&locks, wait)).collect();
    wait_until_asleep(&proxy, &locks).await;
    proxy.black_hole();
    proxy.cut();
    let cut = Instant::now();
    for waiter in waiters {
        let error = waiter.await.unwrap().unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    }
    // The waiters overrun their wait by one response timeout in total, not by one each.
    assert!(cut.elapsed() < PATIENCE, "{:?}", cut.elapsed());
}

/// The error is `Unavailable` even if the wait is shorter than the response timeout (guarantee
/// 4).
#[tokio::test]
async fn short_wait_on_unresponsive_server_is_unavailable() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    proxy.black_hole();
    let waiters = [(); 3].map(|()| spawn_waiter(&locks, Duration::from_millis(100)));
    for waiter in waiters {
        let error = waiter.await.unwrap().unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    }
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn concurrent_calls_without_wait_report_busy_only_if_the_lock_is_held() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let (one, other) = tokio::join!(take(&locks), take(&locks));
    assert_ne!(one.is_ok(), other.is_ok());
    drop((one, other));
    server.kill().await;
    let (one, other) = tokio::join!(take(&locks), take(&locks));
    for error in [one.unwrap_err(), other.unwrap_err()] {
        assert!(
            error.is_unavailable(),
            "a caller behind a failed request must not report Busy: {error}"
        );
    }
}
