//! Multi-key writers, which join the queues once they are overdue (guarantee 10).
//!
//! Most tests block the call with a reader, because it leaves the queue behind a long exclusive
//! holder. `tests/lua/tables/queue_overdue.txt` has the cases for each rule of the script.

mod leaving;
mod topologies;

use lock_runtime::{Key, LockRequest, redis_lock};

use super::*;

/// The keys have a hash tag, so that the tests also run in a Cluster.
const A: &str = "{shop}a";
const B: &str = "{shop}b";

fn cart(locks: &LockManager) -> LockRequest {
    locks.lock_all([A, B], TTL).wait(PATIENCE * 6)
}

fn reader(locks: &LockManager, key: &str) -> LockRequest {
    locks.lock(Key::verbatim(key), TTL).shared()
}

async fn is_busy(request: LockRequest) -> bool {
    request
        .acquire(OnDrop::Release)
        .await
        .is_err_and(|error| error.is_busy())
}

async fn value(server: &RedisServer, key: &str) -> Option<String> {
    server.get(&format!("lock:{key}")).await
}

/// Returns the number of entries for `key` whose callers have this number of keys.
async fn entries(server: &RedisServer, key: &str, keys: usize) -> usize {
    let queue = format!("queue:lock:{key}");
    let all: Vec<String> = server.call(&["LRANGE", &queue, "0", "-1"]).await;
    let suffix = format!(" {keys}");
    all.iter().filter(|entry| entry.ends_with(&suffix)).count()
}

async fn until_queued(server: &RedisServer, key: &str, keys: usize) {
    eventually("the call is queued", PATIENCE, async || {
        entries(server, key, keys).await > 0
    })
    .await;
}

/// Spawns a call with this number of keys, and waits until it is queued for `A`.
async fn join(server: &RedisServer, request: LockRequest, keys: usize) -> Waiter {
    let waiter = tokio::spawn(request.acquire(OnDrop::Release));
    until_queued(server, A, keys).await;
    waiter
}

async fn join_as_reader(server: &RedisServer, locks: &LockManager) -> Waiter {
    join(server, reader(locks, A).wait(PATIENCE * 6), 1).await
}

async fn granted(waiter: Waiter) -> LockGuard {
    let result = tokio::time::timeout(PATIENCE, waiter).await;
    result.expect("the call has ended").unwrap().unwrap()
}

/// Checks that an overdue call gets its turn between two readers, and that it blocks no key that it
/// has not waited for. `managers` are three processes.
async fn assert_served_in_turn(server: &RedisServer, managers: &[LockManager]) {
    let reading = hold(reader(&managers[0], A)).await;
    let overdue = join(server, cart(&managers[1]), 2).await;
    assert!(is_busy(reader(&managers[2], A)).await);
    // The holder of one key can lock the other, as in a nested call.
    release(hold(managers[0].lock(B, TTL)).await).await;
    let next = join_as_reader(server, &managers[2]).await;
    release(reading).await;
    let guard = granted(overdue).await;
    for key in [A, B] {
        assert_eq!(value(server, key).await.as_deref(), Some(guard.token()));
        assert!(server.pttl(&format!("lock:{key}")).await > 15_000);
    }
    release(guard).await;
    release(granted(next).await).await;
}

/// Guarantee 12.
#[tokio::test]
async fn overdue_call_holds_back_readers_and_gets_a_full_lease() {
    let three = Processes::<3>::patient().await;
    assert_served_in_turn(&three.server, &three.locks).await;
    three.wait_until_empty().await;
}

#[tokio::test]
async fn uncontended_call_sends_two_commands() {
    let one = Processes::<1>::patient().await;
    one.server.load_scripts().await;
    let _clock = SlowClock::start();
    one.proxies[0].take_commands();
    release(hold(cart(&one.locks[0])).await).await;
    assert_eq!(one.proxies[0].take_commands().len(), 2);
}

#[tokio::test]
async fn only_a_writer_with_at_most_32_keys_queues() {
    let two = Processes::<2>::patient().await;
    let _reading = hold(reader(&two.locks[0], A)).await;
    let with_keys = |count: usize| {
        let others = (1..count).map(|index| format!("{B}{index}"));
        two.locks[1].lock_all(others.chain([A.into()]).map(Key::verbatim), TTL)
    };
    let monitor = Monitor::attach(&two.server);
    for request in [with_keys(33), with_keys(2).permits(1)] {
        assert!(is_busy(request.wait(Duration::from_millis(600))).await);
    }
    let seen = monitor.settled().await;
    assert!(!seen.iter().any(|command| command.is("RPUSH")));
    join(&two.server, with_keys(32).wait(PATIENCE * 6), 32).await;
}

#[tokio::test]
async fn reservation_is_given_up_while_another_key_has_a_slow_holder() {
    let two = Processes::<2>::patient().await;
    let first = hold(reader(&two.locks[0], A)).await;
    let slow = hold(reader(&two.locks[0], B)).await;
    let overdue = join(&two.server, cart(&two.locks[1]), 2).await;
    release(first).await;
    until_queued(&two.server, B, 2).await;
    release(hold(two.locks[0].lock(A, TTL)).await).await;
    release(slow).await;
    release(granted(overdue).await).await;
    two.wait_until_empty().await;
}

/// An entry would cost a request every second.
#[tokio::test]
async fn call_sends_no_requests_behind_a_long_exclusive_holder() {
    let two = Processes::<2>::patient().await;
    let held = hold(two.locks[0].lock(A, TTL * 10)).await;
    let overdue = tokio::spawn(cart(&two.locks[1]).acquire(OnDrop::Release));
    let is_request = |command: &tests::proxy::Command| command.is_script_on(&format!("lock:{A}"));
    two.proxies[1].wait_for_where(is_request).await;
    let _frozen = tests::locks::freeze_clock();
    two.receive_notifications(1).await;
    two.proxies[1].take_commands();
    for _ in 0..8 {
        tokio::time::advance(Duration::from_secs(1)).await;
        two.receive_notifications(1).await;
    }
    let sent = two.proxies[1].take_commands();
    // One request watches the key, and one follows the move to the second local queue.
    assert!(
        sent.iter().filter(|it| is_request(it)).count() <= 2,
        "{sent:?}"
    );
    let queue = format!("queue:lock:{A}");
    assert!(!sent.iter().any(|command| command.is_script_on(&queue)));
    assert_eq!(entries(&two.server, A, 2).await, 0);
    tokio::time::resume();
    release(held).await;
    release(granted(overdue).await).await;
}

/// The first calls have 64 keys, so the last one is beside many overdue keys.
#[tokio::test]
async fn one_of_many_overdue_calls_queues_behind_readers_only_once_they_change() {
    let two = Processes::<2>::patient().await;
    let mut many = Vec::new();
    for group in ["{shop}c", "{shop}d"] {
        let reading = hold(reader(&two.locks[0], group)).await;
        let keys = (1..32).map(|index| format!("{group}{index}"));
        let request = two.locks[1].lock_all(keys.chain([group.into()]).map(Key::verbatim), TTL);
        let call = tokio::spawn(request.wait(PATIENCE * 6).acquire(OnDrop::Release));
        until_queued(&two.server, group, 32).await;
        many.push((reading, call));
    }
    let first = hold(reader(&two.locks[0], A)).await;
    let overdue = tokio::spawn(cart(&two.locks[1]).acquire(OnDrop::Release));
    let requests = |key: String| {
        let sent = two.proxies[1].commands();
        sent.iter().filter(|it| it.is_script_on(&key)).count()
    };
    // The second request watches the key, and the third follows the move to the second local queue.
    eventually("the call is overdue", PATIENCE, async || {
        requests(format!("lock:{A}")) >= 3
    })
    .await;
    two.receive_notifications(1).await;
    assert_eq!(requests(format!("queue:lock:{A}")), 0);

    let second = hold(reader(&two.locks[0], A)).await;
    until_queued(&two.server, A, 2).await;
    assert!(is_busy(reader(&two.locks[0], A)).await);
    release(first).await;
    release(second).await;
    release(granted(overdue).await).await;
}

#[tokio::test]
async fn only_one_of_two_overdue_calls_queues_and_both_are_served() {
    let three = Processes::<3>::patient().await;
    let reading = hold(reader(&three.locks[0], A)).await;
    let first = join(&three.server, cart(&three.locks[1]), 2).await;
    let second = tokio::spawn(cart(&three.locks[2]).acquire(OnDrop::Release));
    let queue = format!("queue:lock:{A}");
    three.proxies[2]
        .wait_for_where(|command| command.is_script_on(&queue))
        .await;
    three.receive_notifications(2).await;
    assert!(entries(&three.server, A, 2).await <= 1);
    release(reading).await;
    let finish = async |waiter| release(granted(waiter).await).await;
    tokio::join!(finish(first), finish(second));
    three.wait_until_empty().await;
}

/// Otherwise a stream of multi-key calls would starve a single-key waiter that is farther away.
#[tokio::test]
async fn every_contended_release_reserves_a_key_for_its_waiter() {
    let two = Processes::<2>::patient().await;
    let monitor = Monitor::attach(&two.server);
    for _ in 0..4 {
        let held = hold(cart(&two.locks[0])).await;
        let single = two.locks[1].lock(A, TTL).wait(PATIENCE * 6);
        let waiter = join(&two.server, single, 1).await;
        two.receive_notifications(0).await;
        release(held).await;
        let guard = granted(waiter).await;
        let reservation = format!("{} reserved exclusive 1", guard.token());
        let reserves = |command: &Executed| {
            command.is("SET") && command.args[1..3] == [format!("lock:{A}"), reservation.clone()]
        };
        assert!(monitor.settled().await.iter().any(reserves));
        release(guard).await;
    }
}

#[redis_lock(key = "{shop}a", key = "{shop}b", ttl = "10m", wait = "1m", hold_at_least = "5m", manager = locks)]
async fn hold_at_least(locks: &LockManager, body: impl Future) -> Result<(), LockError> {
    body.await;
    Ok(())
}

#[redis_lock(key = "{shop}<name>", for name in ["a", "b"], ttl = "30s", wait = "1m", hold_after_ok = "5m", manager = locks)]
async fn hold_after_ok(locks: &LockManager, body: impl Future) -> Result<(), LockError> {
    body.await;
    Ok(())
}

#[tokio::test]
async fn release_through_the_queue_retains_all_keys() {
    for is_after_ok in [false, true] {
        let three = Processes::<3>::patient().await;
        let reading = hold(reader(&three.locks[0], A)).await;
        // The holder learns of this waiter, so its release uses the queue.
        let body = async {
            join_as_reader(&three.server, &three.locks[2]).await;
            three.receive_notifications(1).await;
        };
        let call = async {
            if is_after_ok {
                hold_after_ok(&three.locks[1], body).await
            } else {
                hold_at_least(&three.locks[1], body).await
            }
        };
        let admit = async {
            until_queued(&three.server, A, 2).await;
            release(reading).await;
        };
        tokio::join!(call, admit).0.unwrap();
        for key in [A, B] {
            assert!(value(&three.server, key).await.unwrap().ends_with(" kept"));
            let left = three.server.pttl(&format!("lock:{key}")).await;
            assert!((200_000..=300_000).contains(&left), "{left}");
        }
    }
}
