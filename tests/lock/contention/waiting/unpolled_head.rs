//! The first waiter in a process's local queue (the head) is alive but not polled, as in a
//! `select!` arm or a stream with a slow consumer.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::monitor::Monitor;
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{TTL, held_elsewhere, spawn_waiter, take, wait_until_asleep};

type Head = Pin<Box<dyn Future<Output = Result<LockGuard, LockError>> + Send>>;

const WAIT: Duration = Duration::from_mins(1);
/// The default response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

fn head(locks: &LockManager) -> Head {
    Box::pin(
        locks
            .lock("order:1", TTL)
            .wait(WAIT)
            .acquire(OnDrop::Release),
    )
}

/// Polls the future once.
fn poll(head: &mut Head) -> Poll<Result<LockGuard, LockError>> {
    head.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls the future until it has its reply and is waiting for a notification.
async fn poll_until_asleep(head: &mut Head, proxy: &Proxy, locks: &LockManager) {
    tokio::select! {
        _ = head.as_mut() => panic!("another holder has the lock"),
        () = wait_until_asleep(proxy, locks) => {}
    }
}

/// Returns the future of a first waiter whose request Redis has executed, but which has not
/// read the reply.
async fn head_with_unread_reply(locks: &LockManager, server: &RedisServer) -> Head {
    let monitor = Monitor::attach(server);
    let mut parked = head(locks);
    assert!(poll(&mut parked).is_pending());
    monitor.wait_for(|command| command.is("SET")).await;
    parked
}

/// The key becomes free before the first waiter has read the reply that rejects its request. A
/// later caller still acquires the lock (guarantee 10).
#[tokio::test]
async fn first_waiter_with_an_unread_reply_blocks_nobody() {
    let (server, _proxy, locks) = held_elsewhere(60_000).await;
    let parked = head_with_unread_reply(&locks, &server).await;
    let waiter = spawn_waiter(&locks, WAIT);
    server.del("lock:order:1").await;
    let guard = tokio::time::timeout(PATIENCE, waiter)
        .await
        .expect("the next waiter takes over");
    guard.unwrap().unwrap().0.release().await;
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;

    // A call without `wait` also acquires the freed lock. It is not rejected locally, because
    // the manager does not know the lock's state until the first waiter reads its reply.
    let (server, _proxy, locks) = held_elsewhere(60_000).await;
    let parked = head_with_unread_reply(&locks, &server).await;
    server.del("lock:order:1").await;
    take(&locks).await.expect("the key is free").release().await;
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;
}

/// The first waiter's request times out while it is not polled. That timeout must not fail the
/// waiters that arrived later (guarantee 4).
#[tokio::test]
async fn timeout_of_an_unpolled_waiters_request_does_not_fail_later_waiters() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = LockManager::connect(&proxy.url()).await.unwrap();
    proxy.black_hole_existing();
    let mut parked = head(&locks);
    assert!(poll(&mut parked).is_pending());
    let mut held = None;
    eventually(
        "a call acquires the lock on a new connection",
        PATIENCE,
        async || {
            held = take(&locks).await.ok();
            held.is_some()
        },
    )
    .await;
    let waiter = spawn_waiter(&locks, WAIT);
    tokio::task::yield_now().await;
    let parked = tokio::spawn(parked);
    // The former first waiter either fails with `Unavailable` or queues again.
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
    assert!(
        !waiter.is_finished(),
        "the waiter keeps waiting for the holder"
    );
    held.unwrap().release().await;
    waiter
        .await
        .unwrap()
        .expect("the server is reachable")
        .0
        .release()
        .await;
    drop(parked.await.unwrap());
}

/// Redis grants the lock while the first waiter is not polled. That waiter keeps the lock, and
/// the next one does not get it (guarantee 1).
#[tokio::test]
async fn unpolled_first_waiter_keeps_its_granted_lock() {
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
    let server = RedisServer::start().await;
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(RESPONSE_TIMEOUT);
    let locks = builder.connect(&server.url()).await.unwrap();
    let mut parked = head(&locks);
    assert!(poll(&mut parked).is_pending());
    eventually("Redis has executed the request", PATIENCE, async || {
        server.exists("lock:order:1").await
    })
    .await;
    let waiter = spawn_waiter(&locks, WAIT);
    tokio::time::sleep(RESPONSE_TIMEOUT * 2).await;
    assert!(!waiter.is_finished(), "the head's key blocks the waiter");
    let guard = parked.await.expect("the reply arrived in time");
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some(guard.token())
    );
    assert!(take(&locks).await.unwrap_err().is_busy());
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    waiter.await.unwrap().unwrap().0.release().await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn first_waiter_that_is_no_longer_polled_blocks_nobody() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let mut parked = head(&locks);
    poll_until_asleep(&mut parked, &proxy, &locks).await;
    let waiter = spawn_waiter(&locks, WAIT);
    server.del("lock:order:1").await;
    let guard = tokio::time::timeout(PATIENCE, waiter)
        .await
        .expect("the next waiter takes over");
    // When the former first waiter is polled again, it acquires the lock well within its
    // `wait`.
    drop(guard.unwrap().unwrap());
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;

    // A call without `wait` can overtake the unpolled waiter, provided that no other waiter is
    // queued.
    server
        .set_px("lock:order:1", "another holder", 60_000)
        .await;
    drop(proxy.take_commands());
    let mut parked = head(&locks);
    poll_until_asleep(&mut parked, &proxy, &locks).await;
    server.del("lock:order:1").await;
    eventually(
        "a call without `wait` acquires the lock",
        PATIENCE,
        async || take(&locks).await.is_ok(),
    )
    .await;
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;
}

/// Several waiters stall together if their runtime is blocked (guarantee 10).
#[tokio::test]
async fn several_unpolled_waiters_block_nobody() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let mut parked: Vec<_> = (0..3).map(|_| head(&locks)).collect();
    poll_until_asleep(&mut parked[0], &proxy, &locks).await;
    for queued in &mut parked[1..] {
        assert!(poll(queued).is_pending());
    }
    let waiter = spawn_waiter(&locks, WAIT);
    tokio::task::yield_now().await;
    server.del("lock:order:1").await;
    let guard = tokio::time::timeout(PATIENCE, waiter)
        .await
        .expect("the next waiter takes over");
    guard.unwrap().unwrap().0.release().await;
    for parked in parked {
        parked
            .await
            .expect("the delayed caller is still served")
            .release()
            .await;
    }
}

/// The second waiter overtakes the unpolled first waiter after about one response timeout,
/// which the paused clock measures exactly. The first waiter is still served before the third
/// (guarantee 10).
#[tokio::test(start_paused = true)]
async fn overtaken_first_waiter_keeps_its_queue_position() {
    let locks = LockManager::in_memory();
    let kept = Duration::from_secs(2);
    let held = hold(locks.lock("order:1", TTL).hold_at_least(kept)).await;
    held.release().await;
    let began = tokio::time::Instant::now();
    let mut parked = head(&locks);
    assert!(poll(&mut parked).is_pending(), "the key is retained");
    let second = spawn_waiter(&locks, WAIT);
    let guard = second.await.unwrap().unwrap().0;
    let took = began.elapsed();
    assert!(
        took >= kept && took <= kept + RESPONSE_TIMEOUT + RESPONSE_TIMEOUT / 4,
        "{took:?}"
    );

    let third = spawn_waiter(&locks, WAIT);
    tokio::task::yield_now().await;
    assert!(
        poll(&mut parked).is_pending(),
        "another caller holds the lock"
    );
    let parked = async {
        let guard = parked.await.unwrap();
        let served = tokio::time::Instant::now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        guard.release().await;
        served
    };
    let third = async {
        let guard = third.await.unwrap().unwrap().0;
        (tokio::time::Instant::now(), guard.release().await).0
    };
    let (parked, third, _) = tokio::join!(parked, third, guard.release());
    assert!(parked < third, "the earlier caller is served first");
}

/// The first waiter stops being polled while it waits for the key to expire. The second waiter
/// takes over, and acquires the lock as soon as the key expires (guarantee 10).
#[tokio::test(start_paused = true)]
async fn unpolled_first_waiter_does_not_delay_the_next() {
    let locks = LockManager::in_memory();
    let kept = Duration::from_secs(20);
    hold(locks.lock("order:1", TTL).hold_at_least(kept))
        .await
        .release()
        .await;
    let began = tokio::time::Instant::now();
    let mut parked = head(&locks);
    assert!(poll(&mut parked).is_pending());
    let guard = spawn_waiter(&locks, WAIT).await.unwrap().unwrap().0;
    let late = began
        .elapsed()
        .checked_sub(kept)
        .expect("the waiter is not served before the expiry");
    assert!(
        late < Duration::from_millis(5),
        "{late:?} after the key had expired"
    );
    drop((parked, guard));
    take(&locks).await.unwrap().release().await;
}

/// A multi-key caller is first in the local queue of `order:1` and waits for `order:2`. While
/// it is not polled, other callers can still acquire each key (guarantee 10).
#[tokio::test(start_paused = true)]
async fn unpolled_multi_key_caller_blocks_no_key() {
    let locks = LockManager::in_memory();
    let both = || locks.lock_all(["order:1", "order:2"], TTL).wait(WAIT);
    let one = |key: &str| locks.lock(Key::verbatim(key), TTL).wait(WAIT);
    let held = hold(one("order:2")).await;
    let mut parked: Head = Box::pin(both().acquire(OnDrop::Release));
    assert!(poll(&mut parked).is_pending());
    let began = tokio::time::Instant::now();
    hold(one("order:1")).await.release().await;
    held.release().await;
    hold(one("order:2")).await.release().await;
    assert!(
        began.elapsed() <= RESPONSE_TIMEOUT * 3,
        "{:?}",
        began.elapsed()
    );
    let guard = parked.await.expect("the delayed caller is still served");
    assert!(
        one("order:1")
            .wait(Duration::ZERO)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    assert!(
        one("order:2")
            .wait(Duration::ZERO)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    guard.release().await;
}

/// While a multi-key caller waits for `order:2`, the holder of `order:2` can still acquire
/// `order:1`, which the multi-key caller also wants (guarantee 10).
#[tokio::test(start_paused = true)]
async fn multi_key_waiter_lets_the_holder_of_one_key_acquire_the_other() {
    let locks = LockManager::in_memory();
    let one = |key: &str| locks.lock(Key::verbatim(key), TTL).wait(WAIT);
    for held in [one("order:2"), one("order:2").shared()] {
        let held = hold(held).await;
        let both = tokio::spawn(
            locks
                .lock_all(["order:1", "order:2"], TTL)
                .wait(WAIT)
                .acquire(OnDrop::Release),
        );
        tokio::task::yield_now().await;
        for _ in 0..5 {
            let began = tokio::time::Instant::now();
            hold(one("order:1")).await.release().await;
            assert!(
                began.elapsed() <= RESPONSE_TIMEOUT * 2,
                "{:?}",
                began.elapsed()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        held.release().await;
        both.await
            .unwrap()
            .expect("the delayed caller is still served")
            .release()
            .await;
    }
}

/// Callers of the same keys do not deadlock, and `Busy` names the key that is held (guarantees
/// 4 and 10).
#[tokio::test(start_paused = true)]
async fn multi_key_waiters_do_not_block_each_other() {
    let locks = LockManager::in_memory();
    let held = hold(locks.lock("order:2", TTL).shared()).await;
    let both = |wait| {
        tokio::spawn(
            locks
                .lock_all(["order:1", "order:2"], TTL)
                .wait(wait)
                .acquire(OnDrop::Release),
        )
    };
    let waiters = [both(Duration::from_millis(700)), both(WAIT), both(WAIT)];
    tokio::time::sleep(RESPONSE_TIMEOUT * 3).await;
    held.release().await;
    let began = tokio::time::Instant::now();
    let [first, others @ ..] = waiters;
    assert_eq!(
        first.await.unwrap().unwrap_err().key(),
        Some("lock:order:2")
    );
    for other in others {
        other
            .await
            .unwrap()
            .expect("both keys are free")
            .release()
            .await;
    }
    assert!(
        began.elapsed() <= Duration::from_millis(100),
        "{:?}",
        began.elapsed()
    );
}

/// The multi-key caller is served even though single-key callers with bodies of up to 100
/// ms would never leave both keys free at the same time (guarantee 10).
#[tokio::test(start_paused = true)]
async fn multi_key_waiter_acquires_constantly_used_keys() {
    let locks = LockManager::in_memory();
    let mut users = tokio::task::JoinSet::new();
    for (key, held_ms) in [
        ("order:1", 71),
        ("order:1", 71),
        ("order:2", 97),
        ("order:2", 97),
    ] {
        let locks = locks.clone();
        users.spawn(async move {
            loop {
                let guard = hold(locks.lock(key, TTL).wait(TTL * 100)).await;
                tokio::time::sleep(Duration::from_millis(held_ms)).await;
                guard.release().await;
            }
        });
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let both = locks
        .lock_all(["order:1", "order:2"], TTL)
        .wait(Duration::from_secs(1));
    both.acquire(OnDrop::Release)
        .await
        .expect("the multi-key caller is served")
        .release()
        .await;
}

/// A multi-key caller becomes first in a key's local queue when the holder's lease expires, and
/// is not polled after that (guarantee 10).
#[tokio::test(start_paused = true)]
async fn unpolled_waiter_behind_an_expired_lock_blocks_nobody() {
    let locks = LockManager::in_memory();
    let lease = Duration::from_secs(1);
    let _expired = hold(locks.lock("order:1", lease)).await;
    let held = hold(locks.lock("order:2", TTL)).await;
    let mut parked: Head = Box::pin(
        locks
            .lock_all(["order:1", "order:2"], TTL)
            .wait(WAIT)
            .acquire(OnDrop::Release),
    );
    assert!(poll(&mut parked).is_pending());
    let waiter = spawn_waiter(&locks, WAIT);
    tokio::time::sleep(lease).await;
    assert!(
        poll(&mut parked).is_pending(),
        "the caller still waits for the second key"
    );
    let began = tokio::time::Instant::now();
    waiter
        .await
        .unwrap()
        .expect("the next waiter takes over")
        .0
        .release()
        .await;
    assert!(
        began.elapsed() <= RESPONSE_TIMEOUT * 2,
        "{:?}",
        began.elapsed()
    );
    held.release().await;
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;
}

/// The local queue has an unpolled waiter, a call without `wait`, and another waiter. When the
/// call in the middle is rejected, the last waiter must take over checking that the first one
/// is still polled (guarantee 10).
#[tokio::test]
async fn unpolled_waiter_is_overtaken_even_if_the_call_behind_it_is_rejected() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let mut parked = head(&locks);
    assert!(poll(&mut parked).is_pending(), "the request is in flight");
    let impatient = tokio::spawn({
        let locks = locks.clone();
        async move { take(&locks).await }
    });
    tokio::task::yield_now().await;
    let waiter = spawn_waiter(&locks, WAIT);
    tokio::task::yield_now().await;
    poll_until_asleep(&mut parked, &proxy, &locks).await;
    assert!(impatient.await.unwrap().unwrap_err().is_busy());
    server.del("lock:order:1").await;
    let guard = tokio::time::timeout(PATIENCE, waiter)
        .await
        .expect("the next waiter takes over");
    guard.unwrap().unwrap().0.release().await;
    parked
        .await
        .expect("the delayed caller is still served")
        .release()
        .await;
}

/// The first waiter's thread is blocked, so the waiter is not polled, and its runtime's timers
/// and connection stall. A waiter on another runtime still acquires the lock (guarantee 10).
#[tokio::test]
async fn first_waiter_on_a_blocked_runtime_blocks_nobody() {
    let (server, proxy, locks) = held_elsewhere(60_000).await;
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    let (sleeping, mut is_asleep) = tokio::sync::mpsc::channel::<()>(1);
    let thread = std::thread::spawn({
        let locks = locks.clone();
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let mut head = head(&locks);
                poll_until_asleep(&mut head, &proxy, &locks).await;
                sleeping.send(()).await.unwrap();
                blocked.recv().ok();
                head.await.map(|guard| guard.token().to_owned())
            })
        }
    });
    is_asleep.recv().await.unwrap();
    let waiter = spawn_waiter(&locks, WAIT);
    server.del("lock:order:1").await;
    let guard = tokio::time::timeout(PATIENCE, waiter)
        .await
        .expect("the next waiter takes over");
    drop(guard.unwrap().unwrap());
    unblock.send(()).unwrap();
    tokio::task::spawn_blocking(|| thread.join())
        .await
        .unwrap()
        .unwrap()
        .expect("the delayed caller is still served");
}
