//! Releases that do not hand the lock on, although another process waits.

use lock_runtime::{OnDrop, redis_lock};
use tests::locks::hold;
use tests::poll::poll_once;
use tokio::sync::oneshot;

use super::*;

/// The holder sends a plain release that bypasses the queue, because it has not yet received the
/// notification that another process is waiting (guarantee 10).
#[tokio::test]
async fn waiter_gets_the_lock_if_the_holder_releases_before_learning_of_it() {
    let two = Processes::<2>::patient().await;
    let monitor = Monitor::attach(&two.server);
    // The ttl and `wait` are so long that neither can elapse and wake the waiter during the test.
    let take = |process: usize| {
        two.locks[process]
            .lock("order:1", TTL * 20)
            .wait(TTL * 20)
            .acquire(OnDrop::Release)
    };
    let held = hold(two.locks[0].lock("order:1", TTL * 20)).await;
    two.proxies[0].replies(Flow::Hold);
    let waiter = tokio::spawn(take(1));
    monitor
        .wait_for(|seen| seen.is("PUBLISH") && seen.args[2].starts_with(held.token()))
        .await;
    two.receive_notifications(1).await;
    let releasing = tokio::spawn(release(held));
    eventually("the waiter has the lock", PATIENCE, async || {
        waiter.is_finished()
    })
    .await;
    let guard = waiter.await.unwrap().unwrap();
    assert_eq!(
        two.take_script_counts()[0],
        0,
        "the holder released without the queue"
    );
    two.proxies[0].pass();
    releasing.await.unwrap();
    two.receive_notifications(0).await;
    two.assert_holder(&guard).await;
    release(guard).await;
    // The former holder can acquire and release again, so the late notification has left no stale
    // state in its manager.
    release(take(0).await.unwrap()).await;
    two.wait_until_empty().await;
}

#[redis_lock(key = "order:1", ttl = "120s", hold_after_ok = "60s", manager = locks, or_else = |_| Err("no lock"))]
async fn order(
    locks: &LockManager,
    end: oneshot::Receiver<Result<(), &'static str>>,
) -> Result<(), &'static str> {
    end.await.unwrap()
}

/// With `hold_after_ok`, a queued process gets the lock immediately if the body returns `Err`. If
/// the body returns `Ok`, it gets the lock only when the retained key expires (guarantees 1 and
/// 10).
#[tokio::test]
async fn hold_after_ok_delays_waiters_only_after_ok() {
    for result in [Ok(()), Err("failed")] {
        let two = Processes::<2>::patient().await;
        let ((end, ended), locks) = (oneshot::channel(), two.locks[0].clone());
        let call = tokio::spawn(async move { order(&locks, ended).await });
        eventually("the lock is held", PATIENCE, async || {
            two.server.exists(KEY).await
        })
        .await;
        let token = two.server.get(KEY).await.unwrap();
        let waiter = two.waiter(1).await;
        two.receive_notifications(0).await;
        end.send(result).unwrap();
        assert_eq!(call.await.unwrap(), result);
        if result.is_ok() {
            two.receive_notifications(1).await;
            let kept = two.server.get(KEY).await.unwrap();
            assert!(kept.starts_with(&format!("{token} ")), "{kept}");
            assert!((30_000..=60_000).contains(&two.server.pttl(KEY).await));
            assert!(!waiter.is_finished());
            two.server.call::<()>(&["PEXPIRE", KEY, "1"]).await;
        }
        let guard = waiter.await.unwrap().unwrap();
        two.assert_holder(&guard).await;
        release(guard).await;
        two.wait_until_empty().await;
    }
}

/// A waiter is cancelled just after the lock was reserved for it, and a cart of its process replaces
/// the reservation. That cart has had no notice, so the next process must retry and watch the key
/// (guarantee 10).
#[tokio::test]
async fn waiter_notices_the_release_of_a_cart_that_has_replaced_a_reservation() {
    let three = Processes::<3>::patient().await;
    let monitor = Monitor::attach(&three.server);
    let held = three.held().await;
    let mut cancelled = Box::pin(
        three.locks[1]
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    let cart = three.locks[1].lock_all(["order:1", "stock:1"], TTL);
    let mut cart = Box::pin(cart.wait(TTL).acquire(OnDrop::Release));
    let queue_behind = async {
        three.queued(1).await;
        assert!(poll_once(cart.as_mut()).is_pending());
        let bystander = three.waiter(2).await;
        for process in 0..3 {
            three.receive_notifications(process).await;
        }
        Some(bystander)
    };
    let bystander = tokio::select! {
        biased;
        _ = &mut cancelled => None,
        bystander = queue_behind => bystander,
    };
    let bystander = bystander.expect("the first waiter is still waiting");

    let clock = SlowClock::start();
    release(held).await;
    let reservation = three.server.get(KEY).await.unwrap();
    let token = reservation.split(' ').next().unwrap();
    drop(cancelled);
    let cart = cart.await.unwrap();
    let is_cleanup = |seen: &Executed| seen.args.windows(2).any(|pair| pair == ["release", token]);
    monitor.wait_for(is_cleanup).await;
    release(cart).await;
    let guard = clock.within(BEFORE_FALLBACK_POLL, bystander).await;
    release(guard.unwrap().unwrap()).await;
}
