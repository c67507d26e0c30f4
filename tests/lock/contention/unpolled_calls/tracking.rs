//! The parked call is the first on its connection to send `CLIENT TRACKING`.

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::locks::hold;
use tests::locks::{is_tracking, tracking_requests};
use tests::managers::patient_behind_a_proxy;
use tests::poll::poll_once;
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};

use super::{TTL, freeze_clock, spawn_call};

/// Polls a future until it has sent `CLIENT TRACKING`, and holds the reply.
async fn park_before_reply(proxy: &Proxy, future: Pin<&mut impl Future>) {
    proxy.next_where(is_tracking, Fault::HoldReply);
    tokio::select! {
        _ = future => panic!("the future has completed without a reply"),
        _ = proxy.wait_for_where(is_tracking) => {}
    }
}

/// Asserts that a waiter in another task gets its key when another client deletes it.
async fn assert_waiter_is_served(server: &RedisServer, proxy: &Proxy, locks: &LockManager) {
    server.set("lock:other", "another holder").await;
    let waiter = spawn_call(locks, "other", TTL);
    proxy
        .wait_for_where(|command| command.is_script_on("lock:other"))
        .await;
    server.del("lock:other").await;
    let result = clock::timeout(PATIENCE, waiter).await;
    drop(result.expect("the waiter hangs").unwrap().unwrap());
}

#[tokio::test]
async fn waiter_is_served_while_a_stream_is_not_polled() {
    #[redis_lock(key = "order:<id>", ttl = TTL, wait = TTL, release = background, manager = locks)]
    async fn pay(locks: &LockManager, id: usize, proxy: &Proxy) -> Result<(), LockError> {
        proxy.wait_for_where(is_tracking).await;
        Ok(())
    }

    let (server, proxy, locks) = patient_behind_a_proxy().await;
    server.set("lock:order:7", "another holder").await;
    proxy.next_where(is_tracking, Fault::HoldReply);
    let calls = stream::iter(0..8).map(|id| pay(&locks, id, &proxy));
    let mut results = calls.buffer_unordered(8);
    results.next().await.unwrap().unwrap();
    proxy.release();

    assert_waiter_is_served(&server, &proxy, &locks).await;
    assert_eq!(tracking_requests(&proxy), 1);

    server.del("lock:order:7").await;
    let rest: Vec<_> = results.collect().await;
    assert!(rest.iter().all(Result::is_ok), "{rest:?}");
}

#[tokio::test]
async fn waiter_is_served_while_a_pinned_lost_is_not_polled() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("leader", TTL)).await;
    let mut lost = pin!(guard.lost());
    park_before_reply(&proxy, lost.as_mut()).await;
    proxy.release();

    assert_waiter_is_served(&server, &proxy, &locks).await;

    server.del("lock:leader").await;
    let noticed = clock::timeout(PATIENCE, lost).await;
    noticed.expect("the future still notices the loss");
}

/// The parked call keeps the failed request alive, but later callers must not reuse its result.
#[tokio::test]
async fn tracking_is_requested_again_after_a_temporary_error() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let leader = hold(locks.lock("leader", TTL)).await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    let loading = b"-LOADING Redis is loading the dataset in memory\r\n";
    proxy.next_where(is_tracking, Fault::ReplaceReply(loading.to_vec()));
    proxy.replies(Flow::Hold);
    let mut parked = pin!(leader.lost());
    assert!(poll_once(parked.as_mut()).is_pending());
    proxy.wait_for_where(is_tracking).await;
    proxy.replies(Flow::Pass);

    let is_repeated = async || tracking_requests(&proxy) == 2;
    let deletion = async {
        eventually("tracking is requested again", PATIENCE, is_repeated).await;
        server.del("lock:order:1").await;
    };
    let noticed = clock::timeout(PATIENCE * 2, async { tokio::join!(guard.lost(), deletion) });
    noticed.await.expect("the deletion is noticed");
}

/// A caller that shares the parked call's request still has its own deadline.
#[tokio::test]
async fn caller_continues_without_tracking_if_the_reply_is_late() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let leader = hold(locks.lock("leader", TTL)).await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    let _clock = freeze_clock();
    let mut parked = pin!(leader.lost());
    park_before_reply(&proxy, parked.as_mut()).await;

    let mut lost = pin!(guard.lost());
    assert!(poll_once(lost.as_mut()).is_pending());
    // A caller waits for a third of the response timeout.
    tokio::time::advance(PATIENCE / 3 + Duration::from_millis(2)).await;
    tokio::select! {
        () = lost => panic!("the lease is not lost"),
        _ = proxy.wait_for_where(|command| command.is_script_on("lock:order:1")) => {}
    }
}
