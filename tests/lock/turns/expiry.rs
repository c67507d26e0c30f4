//! A queue outlives the waits in it, and no more.
//!
//! Promise 5, promise 10.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const WAIT: Duration = Duration::from_secs(20);

fn waiting_for(locks: &LockManager, wait: Duration) -> Taking {
    tokio::spawn(locks.lock("order:1", TTL * 2).wait(wait).acquire())
}

/// Asserts that the queue was given so much time, at some moment since then.
async fn assert_kept(server: &RedisServer, kept: Duration, since: Instant) {
    let left = Duration::from_millis(server.pttl(QUEUE).await.try_into().expect("it expires"));
    // The server counts whole milliseconds.
    let least = kept.saturating_sub(since.elapsed() + Duration::from_millis(2));
    assert!((least..=kept).contains(&left), "{left:?} of {kept:?}");
}

#[tokio::test]
async fn the_longest_wait_counts() {
    let four = Processes::<4>::patient().await;
    let (_held, began) = (four.held().await, Instant::now());
    for (process, wait, kept) in [(1_u8, 20, 21), (2, 15, 21), (3, 25, 26)] {
        waiting_for(&four.locks[usize::from(process)], SECOND * wait);
        four.queued(process.into()).await;
        assert_kept(&four.server, SECOND * kept, began).await;
    }
}

#[tokio::test]
async fn a_very_long_wait_renews_the_queue_with_each_look() {
    for wait in [SECOND * 86_400, Duration::MAX] {
        let two = Processes::<2>::patient().await;
        let (_held, began) = (two.held().await, Instant::now());
        waiting_for(&two.locks[1], wait);
        two.queued(1).await;
        assert_kept(&two.server, SECOND * 30, began).await;
        two.server.call::<()>(&["PEXPIRE", QUEUE, "15000"]).await;
        two.server.call::<()>(&["PEXPIRE", KEY, "60000"]).await;
        eventually("it is renewed", PATIENCE, async || two.server.pttl(QUEUE).await > 15_000).await;
    }
}

#[tokio::test]
async fn a_caller_that_takes_the_place_over_brings_its_own_wait() {
    let two = Processes::<2>::patient().await;
    let (_held, began) = (two.held().await, Instant::now());
    let first = waiting_for(&two.locks[1], SECOND / 5);
    waiting_for(&two.locks[1], WAIT);
    assert!(first.await.unwrap().unwrap_err().is_busy());
    eventually("the next one asks", PATIENCE, async || two.server.pttl(QUEUE).await > 1_200).await;
    assert_kept(&two.server, WAIT + SECOND, began).await;
}

#[tokio::test]
async fn so_does_a_caller_for_which_a_release_asks() {
    let two = Processes::<2>::patient().await;
    let (held, began) = (two.held().await, Instant::now());
    let _other = waiting_for(&two.locks[1], WAIT / 2);
    two.queued(1).await;
    waiting_for(&two.locks[0], WAIT);
    two.hears(0).await;
    release(held).await;
    assert_kept(&two.server, WAIT + SECOND, began).await;
}
