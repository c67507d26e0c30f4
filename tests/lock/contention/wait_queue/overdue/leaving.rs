//! An overdue call that ends without the lock leaves nothing behind, and the next waiter follows
//! (guarantees 3 and 10).

use super::*;

/// Ends an overdue call with a timeout, a cancellation and a shutdown. Each check precedes the expiry
/// of the entry.
pub(super) async fn assert_leaves_the_queue(
    server: &RedisServer,
    connect: impl AsyncFn() -> LockManager,
) {
    let (holder, other) = (connect().await, connect().await);
    let reading = hold(reader(&holder, A)).await;
    assert!(is_busy(cart(&other).wait(Duration::from_secs(1))).await);
    assert_eq!(entries(server, A, 2).await, 0);
    for is_cancelled in [true, false] {
        let locks = connect().await;
        let overdue = join(server, cart(&locks), 2).await;
        let next = join_as_reader(server, &other).await;
        if is_cancelled {
            overdue.abort();
            assert!(overdue.await.unwrap_err().is_cancelled());
        }
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(entries(server, A, 2).await, 0);
        assert_eq!(
            entries(server, A, 1).await,
            0,
            "the reader was not admitted"
        );
        release(granted(next).await).await;
    }
    release(reading).await;
}

/// A call that is queued for `A` behind a holder, and a reader that is queued behind that call.
async fn overdue_call_between_readers() -> (Processes<3>, LockGuard, Waiter, Waiter) {
    let three = Processes::<3>::patient().await;
    let reading = hold(reader(&three.locks[0], A)).await;
    let overdue = join(&three.server, cart(&three.locks[1]), 2).await;
    let next = join_as_reader(&three.server, &three.locks[2]).await;
    (three, reading, overdue, next)
}

#[tokio::test]
async fn cancelled_call_passes_its_reservation_on() {
    let (three, reading, overdue, next) = overdue_call_between_readers().await;
    three.proxies[1].replies(Flow::Hold);
    release(reading).await;
    overdue.abort();
    assert!(overdue.await.unwrap_err().is_cancelled());
    three.proxies[1].pass();
    three.locks[1].shutdown(PATIENCE).await.unwrap();
    assert_eq!(entries(&three.server, A, 1).await, 0);
    release(granted(next).await).await;
    assert_eq!(three.server.keys("*").await, [""; 0]);
}

#[tokio::test]
async fn paused_call_delays_the_next_waiter_by_one_reservation() {
    let (three, reading, overdue, next) = overdue_call_between_readers().await;
    three.proxies[1].requests(Flow::Hold);
    let monitor = Monitor::attach(&three.server);
    release(reading).await;
    let guard = granted(next).await;
    let seen = monitor.settled().await;
    let reserves = |command: &&Executed| command.is("SET") && command.args[2].ends_with(" 2");
    let lengths = seen
        .iter()
        .filter(reserves)
        .map(|set| set.args[4].parse::<u32>());
    let reserved_for = lengths.sum::<Result<u32, _>>().unwrap();
    assert!((1..=900).contains(&reserved_for), "{reserved_for} ms");
    three.proxies[1].pass();
    until_queued(&three.server, A, 2).await;
    release(guard).await;
    release(granted(overdue).await).await;
    three.wait_until_empty().await;
}

#[tokio::test]
async fn call_of_a_dead_process_is_skipped() {
    let (three, reading, overdue, next) = overdue_call_between_readers().await;
    three.proxies[1].refuse_new_connections();
    three.proxies[1].cut();
    release(granted(next).await).await;
    release(reading).await;
    three.wait_until_empty().await;
    three.proxies[1].accept_new_connections();
    release(granted(overdue).await).await;
}
