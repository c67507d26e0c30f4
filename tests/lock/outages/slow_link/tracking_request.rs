//! The `CLIENT TRACKING` request, which outlives the callers that wait for it.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockGuard, OnDrop};
use tests::locks::hold;
use tests::locks::{freeze_clock, is_tracking, tracking_requests};
use tests::managers::patient_behind_a_proxy;
use tests::poll::poll_once;
use tests::proxy::{Fault, Flow, Proxy};
use tests::{PATIENCE, eventually};
use tokio::time::advance;

use super::{KEY, TTL};

/// Polls a new `lost()` until it has sent its check of the key, and drops it.
async fn check_once(guard: &LockGuard, proxy: &Proxy) {
    let since = std::time::Instant::now();
    tokio::select! {
        () = guard.lost() => panic!("the lease is not lost"),
        _ = proxy.wait_for_where(|command| command.at >= since && command.is_script_on(KEY)) => {}
    }
}

/// Returns how often three callers request tracking, if the first one leaves and its request then
/// gets `reply` after `delay`.
async fn requests_after(reply: &str, delay: Duration) -> usize {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    let _clock = freeze_clock();
    let reply = format!("{reply}\r\n").into_bytes();
    proxy.next_where(is_tracking, Fault::ReplaceReply(reply));
    proxy.replies(Flow::Hold);
    assert!(poll_once(pin!(guard.lost())).is_pending());
    proxy.wait_for_where(is_tracking).await;
    advance(delay).await;
    proxy.replies(Flow::Pass);

    check_once(&guard, &proxy).await;
    check_once(&guard, &proxy).await;
    guard.release().await;
    tokio::time::resume();
    tracking_requests(&proxy)
}

#[tokio::test]
async fn late_confirmation_serves_the_next_caller() {
    assert_eq!(requests_after("+OK", PATIENCE / 2).await, 1);
}

/// Guarantee 9.
#[tokio::test]
async fn timeout_of_a_proxy_does_not_disable_tracking() {
    assert_eq!(
        requests_after("-ERR upstream timeout", PATIENCE / 2).await,
        2
    );
}

#[tokio::test]
async fn prompt_error_disables_tracking() {
    assert_eq!(requests_after("-ERR no", Duration::ZERO).await, 1);
}

#[tokio::test]
async fn late_error_disables_tracking_if_it_rejects_the_command() {
    for error in ["-NOPERM no permissions", "-ERR unknown command 'client'"] {
        assert_eq!(requests_after(error, PATIENCE / 2).await, 1, "{error}");
    }
}

/// A waiter continues without the wait queue after a quarter of the timeout. If an error were late
/// from then on, every attempt on a distant server would request tracking, at the cost of its lease.
#[tokio::test]
async fn error_disables_tracking_even_if_the_waiter_has_continued_without_the_queue() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    server.set(KEY, "another holder").await;
    let _clock = freeze_clock();
    let mut waiter = pin!(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(waiter.as_mut()).is_pending());
    // Replies arrive in order, so the waiter has been rejected when this call returns.
    locks.inspect("another").await.unwrap();
    proxy.next_where(is_tracking, Fault::ReplaceReply(b"-ERR no\r\n".to_vec()));
    proxy.replies(Flow::Hold);
    let (guard, ()) = tokio::join!(waiter, async {
        proxy.wait_for_where(is_tracking).await;
        advance(PATIENCE / 4 + Duration::from_millis(2)).await;
        server.del(KEY).await;
        proxy.replies(Flow::Pass);
    });

    let guard = guard.unwrap();
    check_once(&guard, &proxy).await;
    assert_eq!(tracking_requests(&proxy), 1);
    guard.release().await;
}

/// Waking the connection's task instead would queue that task behind this caller, on its thread.
#[tokio::test]
async fn request_is_written_even_if_its_caller_then_blocks_the_thread() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert!(poll_once(pin!(guard.lost())).is_pending());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            runtime.unwrap().block_on(proxy.wait_for_where(is_tracking));
        });
    });
    guard.release().await;
}

/// Guarantee 5.
#[tokio::test]
async fn request_without_a_reply_does_not_keep_its_connection_open() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    proxy.next_where(is_tracking, Fault::SwallowRequest);
    assert!(poll_once(pin!(guard.lost())).is_pending());
    proxy.wait_for_where(is_tracking).await;
    drop((guard.detach(), locks));
    eventually("the connection closes", PATIENCE, async || {
        proxy.open() == 0
    })
    .await;
}
