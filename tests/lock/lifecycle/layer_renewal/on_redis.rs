//! The layer's renewal by the background thread, and the commands that it costs.

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use lock_runtime::{LockGuard, lock_key};
use tests::locks::{behind_a_proxy, expect_busy, hold, lock_exclusive, two_processes};
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Flow};
use tests::{PATIENCE, eventually};

use super::*;

/// Leaves a busy machine time to renew.
const SHORT_TTL: Duration = Duration::from_secs(6);

#[redis_lock(key = "order", ttl = ttl)]
async fn locked(ttl: Duration, work: impl Future<Output = Outcome>) -> Outcome {
    work.await
}

/// Polls `request` until it has sent on `started`.
async fn start<F: Future + Unpin>(mut request: F, started: oneshot::Receiver<()>) -> F {
    tokio::select! {
        _ = &mut request => panic!("the request has ended"),
        result = started => result.unwrap(),
    }
    request
}

/// Returns work that reports its start, and then hangs.
fn hang() -> (impl Future<Output = Outcome>, oneshot::Receiver<()>) {
    let (start, started) = oneshot::channel();
    let work = async {
        start.send(()).unwrap();
        pending().await
    };
    (work, started)
}

#[tokio::test]
async fn retry_is_busy_after_a_timeout_as_long_as_the_ttl() {
    let (_server, locks, other_process) = two_processes().await;
    let layer = locks.layer().finish_on_cancel();
    let (work, started) = hang();
    let request = start(layer.protect(locked(SHORT_TTL, work)), started).await;
    timeout(SHORT_TTL, request).await.unwrap_err();
    expect_busy(lock_exclusive(&other_process, "order").await);
}

#[tokio::test]
async fn request_that_has_outlasted_its_lock_is_dropped() {
    let (recorder, _installed) = Recorder::install();
    let (server, locks, _) = two_processes().await;
    let (ttl, layer) = (secs(3), locks.layer().finish_on_cancel());
    let (work, started) = hang();
    let request = layer.give_up_after(ttl / 2).protect(locked(ttl, work));
    let request = start(request, started).await;
    let has_expired = async || !server.exists("lock:order").await;
    eventually("the key expires", PATIENCE, has_expired).await;
    drop(request);
    assert_eq!(locks.snapshot().held.len(), 0);
    (recorder.wait_for(|it| it.field("outcome") == "request_unfinished")).await;
}

/// The times are those of a request that moves at 10 s, and an outage from 19 to 31 s, for a ttl of
/// 30 s. The second lock is renewed only from the move.
#[tokio::test]
async fn locks_survive_an_outage_after_the_move() {
    let (_server, proxy, locks, other_process) = behind_a_proxy().await;
    let layer = locks.layer().finish_on_cancel().give_up_after(secs(LIMIT));
    let ttl = 2 * SHORT_TTL;
    let (work, started) = hang();
    let second = locks.lock("second", ttl).release_on_cancel();
    let request = start(layer.protect(locked(ttl, second.run(work))), started).await;
    let began = Instant::now();
    timeout(ttl / 3, request).await.unwrap_err();
    sleep_until(began + ttl * 19 / 30).await;
    proxy.requests(Flow::Swallow);
    sleep_until(began + ttl * 31 / 30).await;
    for key in ["order", "second"] {
        expect_busy(lock_exclusive(&other_process, key).await);
    }
}

#[tokio::test]
async fn handler_that_keeps_dropping_parts_loses_no_lease() {
    let (_server, locks, _) = two_processes().await;
    let layer = locks.layer().finish_on_cancel().give_up_after(secs(LIMIT));
    let (inner, locks) = (layer.clone(), locks.clone());
    let handler = async move {
        let lock = |id: u32| hold(locks.lock(lock_key!("order:<id>"), SHORT_TTL));
        let guards = join_all((0..1_000).map(lock)).await;
        for _ in 0..1_000 {
            assert!(inner.protect(pending::<()>()).now_or_never().is_none());
            sleep(SHORT_TTL / 1_000).await;
        }
        join_all(guards.into_iter().map(LockGuard::release)).await
    };
    assert_eq!(
        layer.protect(handler).await,
        [ReleaseOutcome::Released; 1_000]
    );
}

/// The request blocks its thread, so its renewal ends before the layer can drop it.
#[tokio::test]
async fn request_that_is_given_up_late_logs_no_max_hold() {
    if ran_in_separate_process().await {
        return;
    }
    let recorder = tests::events::global().for_key("lock:order");
    let (_server, locks, _) = two_processes().await;
    let layer = locks.layer().finish_on_cancel().give_up_after(secs(2));
    let (begin, started) = oneshot::channel();
    let (resume, resumed) = oneshot::channel();
    let work = async {
        begin.send(()).unwrap();
        resumed.await.unwrap();
        std::thread::sleep(secs(4));
        pending().await
    };
    drop(start(layer.protect(locked(secs(3), work)), started).await);
    resume.send(()).unwrap();
    (recorder.wait_for(|it| it.field("outcome") == "request_unfinished")).await;
    let events = recorder.events();
    assert!(!events.iter().any(|it| it.message.contains("max_hold")));
}

#[tokio::test]
async fn fast_request_sends_two_commands() {
    let (_server, proxy, locks, _) = behind_a_proxy().await;
    let layer = locks.layer().finish_on_cancel();
    drop(proxy.take_commands());
    for _ in 0..20 {
        layer.protect(plain(async { Ok(()) })).await.unwrap();
    }
    assert_eq!(proxy.take_commands().len(), 40, "a SET and an EVALSHA each");
}

/// Makes nested calls of 5 ms with `renew` for `time`. Returns how long that took.
async fn make_short_calls(time: Duration) -> Duration {
    #[redis_lock(key = "order", ttl = "100ms", renew)]
    async fn step() -> Outcome {
        sleep(Duration::from_millis(5)).await;
        Ok(())
    }
    let began = Instant::now();
    while began.elapsed() < time {
        step().await.unwrap();
    }
    began.elapsed()
}

/// Each call ends before the reply to its renewal arrives.
#[tokio::test]
async fn short_nested_calls_with_renew_do_not_each_send_a_command() {
    let (_server, proxy, locks, _) = behind_a_proxy().await;
    proxy.replies(Flow::Delay(Duration::from_millis(20)));
    let steps = async move {
        drop(proxy.take_commands());
        let time = make_short_calls(SHORT_TTL * 5 / 4).await;
        // After a slow reply, a period can have a retry.
        let most = 3 * time.as_millis() / (SHORT_TTL / 4).as_millis();
        assert!(proxy.take_commands().len() as u128 <= most);
        Ok(())
    };
    let layer = locks.layer().finish_on_cancel();
    layer.protect(locked(SHORT_TTL, steps)).await.unwrap();
}

/// Guarantee 13: a rejected renewal is retried every 100 ms, and not by each call.
#[tokio::test]
async fn short_nested_calls_with_renew_do_not_each_retry_a_rejected_renewal() {
    let (_server, proxy, locks, _) = behind_a_proxy().await;
    let steps = async move {
        proxy.every("EVALSHA", Fault::error("ERR rejected"));
        proxy.wait_for("EVALSHA").await;
        drop(proxy.take_commands());
        let time = make_short_calls(secs(1)).await;
        let commands = proxy.take_commands().len();
        assert!(commands as u128 <= time.as_millis() / 100 + 3, "{commands}");
        proxy.clear_faults();
        Ok(())
    };
    let layer = locks.layer().finish_on_cancel();
    layer.protect(locked(2 * SHORT_TTL, steps)).await.unwrap();
}
