//! Guarantee 3: drops annotated functions at every suspension point. Most have
//! `on_cancel = release`, so that no point may leave a lock.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::time::sleep;

use crate::{LockError, LockErrorKind, LockManager, OnDrop, redis_lock};

/// A longer lease has more suspension points, and each one is a separate run.
const TTL: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(10);

/// Borrows a local across an await, so the future must not be moved.
async fn work(time: Duration) -> Result<(), LockError> {
    let mut steps = vec![1];
    let borrowed = &mut steps;
    sleep(time).await;
    borrowed.push(2);
    assert_eq!(steps, [1, 2]);
    Ok(())
}

#[redis_lock(crate = crate, key = "a", ttl = TTL, on_cancel = release)]
async fn plain() -> Result<(), LockError> {
    work(STEP).await
}

#[redis_lock(crate = crate, key = "a", ttl = TTL, wait = TTL, on_cancel = release)]
async fn waiting() -> Result<(), LockError> {
    work(STEP).await
}

#[redis_lock(crate = crate, key = "a", ttl = TTL, renew, on_lost = cancel, on_cancel = release)]
async fn renewed() -> Result<(), LockError> {
    work(TTL + STEP).await
}

#[redis_lock(crate = crate, key = "a", ttl = TTL, release = background, on_cancel = release)]
async fn in_background() -> Result<(), LockError> {
    work(STEP).await
}

#[redis_lock(crate = crate, key = "a", ttl = TTL, on_cancel = release)]
async fn joined() -> Result<(), LockError> {
    tokio::try_join!(plain(), waiting()).map(drop)
}

/// Drops `call` at the given point. Even points are just before a poll, and odd points just after
/// one.
async fn drop_at<F: Future>(point: usize, call: F) -> Option<F::Output> {
    let mut call = Box::pin(call);
    let mut points = 0..point;
    poll_fn(|cx| {
        if points.next().is_none() {
            return Poll::Ready(None);
        }
        match call.as_mut().poll(cx) {
            Poll::Pending if points.next().is_none() => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}

/// Drops the call at each successive point and checks that no lock is left. Returns the output of
/// the first call that completes.
async fn leaves_no_lock<T>(call: impl AsyncFn(&LockManager) -> T) -> T {
    for point in 0..100 {
        let locks = LockManager::in_memory();
        // Adds suspension points to the acquisition. An in-memory release has none.
        locks.faults().unwrap().slow_down(STEP / 10);
        let output = locks.scope(drop_at(point, call(&locks))).await;
        // The wait is much shorter than the ttl, so expiry cannot hide a leaked lock.
        let next = locks
            .lock("a", TTL)
            .wait(STEP * 10)
            .acquire(OnDrop::Release)
            .await;
        drop(next.unwrap_or_else(|error| panic!("a lock is left at point {point}: {error}")));
        assert_eq!(locks.shutdown(STEP * 10).await, Ok(()), "at point {point}");
        if let Some(output) = output {
            assert!(point > 4, "it waits for its lock and in its body");
            return output;
        }
    }
    panic!("the call does not end");
}

#[tokio::test(start_paused = true)]
async fn a_plain_call_leaves_no_lock() {
    leaves_no_lock(async |_| plain().await).await.unwrap();
}

/// One of the points is just after the hand-off.
#[tokio::test(start_paused = true)]
async fn a_call_that_waits_leaves_no_lock() {
    let behind_a_holder = async |locks: &LockManager| {
        let guard = locks.lock("a", TTL).acquire(OnDrop::Release).await?;
        tokio::spawn(async move {
            sleep(STEP).await;
            guard.release().await
        });
        waiting().await
    };
    leaves_no_lock(behind_a_holder).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_renewed_call_leaves_no_lock() {
    leaves_no_lock(async |_| renewed().await).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_cancelled_by_its_loss_leaves_no_lock() {
    let lost = async |locks: &LockManager| {
        locks
            .faults()
            .unwrap()
            .take_away_after("a", STEP, renewed())
            .await
    };
    assert_eq!(
        leaves_no_lock(lost).await.unwrap_err().kind(),
        LockErrorKind::Lost
    );
}

#[tokio::test(start_paused = true)]
async fn a_call_that_releases_in_the_background_leaves_no_lock() {
    leaves_no_lock(async |_| in_background().await)
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn joined_calls_leave_no_lock() {
    leaves_no_lock(async |_| joined().await).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_without_on_cancel_keeps_its_lock_only_while_its_body_runs() {
    #[redis_lock(crate = crate, key = "a", ttl = TTL, wait = TTL)]
    async fn inner(is_running: &Cell<bool>) -> Result<(), LockError> {
        is_running.set(true);
        work(STEP).await.map(|()| is_running.set(false))
    }
    #[redis_lock(crate = crate, key = "outer", ttl = TTL)]
    async fn outer(is_running: &Cell<bool>) -> Result<(), LockError> {
        inner(is_running).await?;
        work(STEP).await
    }
    let mut kept = Vec::new();
    for is_enclosed in [false, true] {
        for point in 0.. {
            let (locks, is_running) = (LockManager::in_memory(), Cell::new(false));
            let faults = locks.faults().unwrap();
            faults.slow_down(STEP / 10);
            // One of the points is just after the hand-off.
            let guard = locks.lock("a", TTL).acquire(OnDrop::Release).await.unwrap();
            tokio::spawn(async move {
                sleep(STEP).await;
                guard.release().await
            });
            let call = async {
                if is_enclosed {
                    outer(&is_running).await
                } else {
                    inner(&is_running).await
                }
            };
            let output = locks.scope(drop_at(point, call)).await;
            let next = locks
                .lock("a", TTL)
                .wait(STEP * 10)
                .acquire(OnDrop::Release)
                .await;
            assert_eq!(next.is_err(), is_running.get(), "at point {point}");
            kept.push(next.is_err());
            if output.is_some() {
                break;
            }
        }
    }
    assert!(kept.contains(&true));
}

/// Negative control: the guard is stored outside the call, which releases it only if it completes.
#[tokio::test(start_paused = true)]
#[should_panic(expected = "a lock is left at point")]
async fn a_guard_that_outlives_its_call_is_noticed() {
    let kept = Cell::new(None);
    leaves_no_lock(async |locks: &LockManager| {
        kept.set(Some(
            locks.lock("a", TTL).acquire(OnDrop::Release).await.unwrap(),
        ));
        sleep(STEP).await;
        drop(kept.take());
    })
    .await;
}
