//! The parked call has missed its deadline although the server is healthy. Its connection must not
//! count as behind, which would hold back and pace all new calls.

use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use lock_runtime::LockManager;
use tests::locks::hold;
use tests::managers::patient_behind_a_proxy;
use tests::poll::poll_once;
use tests::proxy::{Flow, Proxy};
use tests::{PATIENCE, eventually};
use tokio::time::advance;

use super::{TTL, batch, freeze_clock};

/// The response timeout of the managers.
const TIMEOUT: Duration = PATIENCE;
/// A call that has to connect first has two timeouts.
const TIME_WITH_CONNECT: Duration = TIMEOUT.saturating_mul(2);
const MOMENT: Duration = Duration::from_millis(5);

/// Asserts that 100 new calls are all sent within one round trip, and succeed. The proxy must be
/// holding the replies.
async fn assert_new_calls_are_not_delayed(proxy: &Proxy, locks: &LockManager) {
    let all_are_sent = async {
        eventually("100 calls are sent without a reply", PATIENCE, async || {
            proxy.commands().iter().filter(|it| it.is("SET")).count() == 100
        })
        .await;
        proxy.pass();
    };
    let calls = batch(locks, 0..100, Duration::ZERO).collect::<Vec<_>>();
    let (results, ()) = tokio::join!(calls, all_are_sent);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

/// Parks a call while it connects. After `parked_for`, polls it once, as an expired `timeout` does,
/// and drops it before its reply.
async fn send_late_and_drop(
    proxy: &Proxy,
    locks: &LockManager,
    mut call: Pin<Box<impl Future>>,
    parked_for: Duration,
) {
    proxy.cut();
    eventually("the connection is closed", PATIENCE, async || {
        !locks.topology().servers[0].is_connected
    })
    .await;
    assert!(poll_once(call.as_mut()).is_pending());
    locks.inspect("other").await.unwrap();
    advance(parked_for).await;

    proxy.replies(Flow::Hold);
    proxy.take_commands();
    assert!(poll_once(call.as_mut()).is_pending());
    proxy.wait_for("*").await;
    advance(MOMENT * 2).await;
}

#[tokio::test]
async fn dropping_a_call_whose_reply_has_arrived_delays_no_new_call() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let _clock = freeze_clock();
    let mut parked = Box::pin(locks.inspect("parked"));
    assert!(poll_once(parked.as_mut()).is_pending());
    // Replies arrive in order, so the parked call has its reply after this.
    locks.inspect("other").await.unwrap();
    advance(TIMEOUT + MOMENT).await;

    proxy.replies(Flow::Hold);
    drop(parked);
    assert_new_calls_are_not_delayed(&proxy, &locks).await;
}

async fn assert_late_request_delays_no_new_call(parked_for: Duration) {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let _clock = freeze_clock();
    let call = Box::pin(locks.inspect("parked"));
    send_late_and_drop(&proxy, &locks, call, parked_for).await;
    assert_new_calls_are_not_delayed(&proxy, &locks).await;
}

#[tokio::test]
async fn request_sent_after_its_deadline_delays_no_new_call() {
    assert_late_request_delays_no_new_call(TIME_WITH_CONNECT + MOMENT).await;
}

#[tokio::test]
async fn request_sent_just_before_its_deadline_delays_no_new_call() {
    assert_late_request_delays_no_new_call(TIME_WITH_CONNECT.saturating_sub(MOMENT)).await;
}

/// The first request of `lost` on a new connection is `CLIENT TRACKING`.
#[tokio::test]
async fn tracking_requested_after_its_deadline_delays_no_new_call() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let _clock = freeze_clock();
    let guard = hold(locks.lock("leader", TTL)).await;
    let lost = Box::pin(guard.lost());
    send_late_and_drop(&proxy, &locks, lost, TIME_WITH_CONNECT + MOMENT).await;
    assert_new_calls_are_not_delayed(&proxy, &locks).await;
}
