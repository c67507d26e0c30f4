//! A queue lasts as long as its waiters renew their entries (guarantees 5 and 10).

use lock_runtime::OnDrop;

use super::*;

/// How long an entry in the wait queue lasts unless its waiter renews it.
const ENTRY_LIFE: Duration = Duration::from_secs(2);

fn spawn_waiter_with_wait(locks: &LockManager, wait: Duration) -> Waiter {
    tokio::spawn(
        locks
            .lock("order:1", TTL * 2)
            .wait(wait)
            .acquire(OnDrop::Release),
    )
}

async fn first_entry(server: &RedisServer) -> String {
    server.call(&["LINDEX", QUEUE, "0"]).await
}

#[tokio::test]
async fn queue_expires_after_its_last_waiter_becomes_unreachable() {
    for wait in [TTL, Duration::MAX] {
        let two = Processes::<2>::patient().await;
        let _held = two.held().await;
        spawn_waiter_with_wait(&two.locks[1], wait);
        two.queued(1).await;
        two.proxies[1].black_hole();
        assert!((1..=2_000).contains(&two.server.pttl(QUEUE).await));
        two.queued(0).await;
    }
}

#[tokio::test]
async fn waiters_keep_their_order_while_the_lock_is_held_past_the_entry_expiry() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let first = three.waiter(1).await;
    let second = three.waiter(2).await;
    tokio::time::sleep(ENTRY_LIFE * 2).await;
    release(held).await;
    let guard = first.await.unwrap().unwrap();
    assert!(!second.is_finished());
    release(guard).await;
    release(second.await.unwrap().unwrap()).await;
}

#[tokio::test]
async fn process_keeps_its_queue_position_while_some_of_its_waiters_time_out() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let short: Vec<_> = (1..=5)
        .map(|n| spawn_waiter_with_wait(&three.locks[1], ENTRY_LIFE / 4 * n))
        .collect();
    let last = spawn_waiter_with_wait(&three.locks[1], TTL);
    three.queued(1).await;
    let entry = first_entry(&three.server).await;
    let other = three.waiter(2).await;
    for waiter in short {
        assert!(waiter.await.unwrap().unwrap_err().is_busy());
    }
    assert_eq!(
        first_entry(&three.server).await.split(' ').next(),
        entry.split(' ').next()
    );
    release(held).await;
    let guard = last.await.unwrap().unwrap();
    assert!(!other.is_finished());
    release(guard).await;
    release(other.await.unwrap().unwrap()).await;
}
