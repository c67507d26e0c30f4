//! Many concurrent calls on one connection. They share pipelines and a timer, but each must behave
//! like a single call.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, redis};
use tests::managers::{behind_a_proxy, patient_behind_a_proxy};
use tests::proxy::Flow;
use tests::{PATIENCE, eventually};
use tokio::task::JoinSet;

const TTL: Duration = Duration::from_mins(1);

fn calls(locks: &LockManager, name: &str, count: usize) -> JoinSet<Result<LockGuard, LockError>> {
    (0..count)
        .map(|n| {
            locks
                .lock(Key::verbatim(format!("{name}:{n}")), TTL)
                .acquire(OnDrop::Release)
        })
        .collect()
}

/// Concurrent calls share one response timer. If the connection stops replying, each of them must
/// detect the timeout and retry on a new connection (guarantees 5 and 9).
#[tokio::test]
async fn unresponsive_connection_is_replaced_under_load() {
    for count in [1, 50] {
        let (server, proxy, locks) = behind_a_proxy().await;
        let _held = calls(&locks, "before", 100).join_all().await;
        proxy.black_hole_existing();
        let ended = tokio::time::timeout(PATIENCE, calls(&locks, "after", count).join_all()).await;
        for guard in ended.expect("every call returns") {
            let guard = guard.unwrap();
            assert_eq!(
                server.get(guard.key()).await.as_deref(),
                Some(guard.token())
            );
        }
    }
}

/// When many replies arrive together after a server stall, the calls receive them in a few large
/// batches, even if another task keeps the runtime busy (guarantee 9).
#[tokio::test]
async fn backlog_of_replies_is_delivered_in_batches() {
    const CALLS: usize = 1_200;
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.replies(Flow::Hold);
    let round = Arc::new(AtomicUsize::new(0));
    let mut calls = JoinSet::new();
    for n in 0..CALLS {
        let acquire = locks
            .lock(Key::verbatim(format!("n:{n}")), TTL)
            .acquire(OnDrop::Release);
        let round = Arc::clone(&round);
        calls.spawn(async move { (acquire.await.unwrap(), round.load(Ordering::Relaxed)) });
    }
    eventually("Redis has executed all requests", PATIENCE, async || {
        server.call::<usize>(&["DBSIZE"]).await == CALLS
    })
    .await;
    proxy.pass();
    // Block the runtime's thread with synchronous `PING`s through the proxy, so that the replies to
    // the lock requests accumulate unread.
    let mut other = redis::Client::open(proxy.url())
        .unwrap()
        .get_connection()
        .unwrap();
    for _ in 0..CALLS / 10 {
        redis::cmd("PING").exec(&mut other).unwrap();
    }
    let other_work = tokio::spawn(poll_fn(move |cx| {
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(2) {}
        round.fetch_add(1, Ordering::Relaxed);
        cx.waker().wake_by_ref();
        Poll::<()>::Pending
    }));
    let (_guards, mut rounds): (Vec<_>, Vec<_>) = calls.join_all().await.into_iter().unzip();
    other_work.abort();
    rounds.sort_unstable();
    rounds.dedup();
    // A round is one poll of the `other_work` task. Delivering the replies of only one pipeline per
    // round would take 50 rounds.
    assert!(
        rounds.len() <= 25,
        "the replies were delivered in {} rounds",
        rounds.len()
    );
}
