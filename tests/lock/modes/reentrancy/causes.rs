//! A `Reentrant` error says why the nested call cannot re-enter (guarantee 7).

use std::error::Error as _;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, LockRequest, redis_lock};
use tests::poll::poll_once;
use tokio::time::sleep;

use super::TTL;

#[track_caller]
fn assert_cause(result: Result<(), LockError>, cause: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Reentrant, "{error}");
    let end = format!("is already held by the caller and cannot be re-entered: {cause}");
    assert!(error.to_string().ends_with(&end), "{error}");
    assert!(error.source().is_none());
}

async fn run_empty(request: LockRequest) -> Result<(), LockError> {
    request.run(async { Ok(()) }).await
}

#[tokio::test]
async fn message_names_what_the_lease_lacks() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("a", TTL);
    let both = || locks.lock_all(["a", "b"], TTL);
    let permit = "the caller holds only a permit";
    let read_lock = "the caller holds a read lock, which cannot be upgraded";
    for (outer, nested, cause) in [
        (lock().permits(2), lock().permits(2), permit),
        (lock().permits(2), lock().shared(), permit),
        (lock().shared(), lock(), read_lock),
        (lock().shared(), lock().permits(2), read_lock),
        (
            lock(),
            both(),
            "the caller's lease has only some of this call's keys",
        ),
        (
            lock(),
            lock().fenced(),
            "this call is `fenced`, but the caller's lease is not",
        ),
        (
            both(),
            lock().hold_after_ok(TTL),
            "this call's `hold_after_ok` would retain the caller's other keys too",
        ),
    ] {
        assert_cause(outer.run(run_empty(nested)).await, cause);
    }
}

#[tokio::test]
async fn message_describes_the_innermost_lease_that_has_one_of_the_keys() {
    let locks = LockManager::in_memory();
    let nested = run_empty(locks.lock_all(["a", "b"], TTL));
    let unrelated = locks.lock("c", TTL).permits(2).run(nested);
    let inner = locks.lock("b", TTL).shared().run(unrelated);
    assert_cause(
        locks.lock("a", TTL).run(inner).await,
        "the caller holds a read lock, which cannot be upgraded",
    );
}

#[tokio::test(start_paused = true)]
async fn message_names_an_elapsed_max_hold() {
    let locks = LockManager::in_memory();
    let body = async {
        sleep(TTL * 2 + TTL / 8).await;
        run_empty(locks.lock("a", TTL)).await
    };
    assert_cause(
        locks.lock("a", TTL).max_hold(TTL * 2).run(body).await,
        "this call needs a longer lease, but the caller's `max_hold` has elapsed",
    );
}

#[redis_lock(key = "a", ttl = "10ms", on_cancel = hold, manager = locks)]
async fn never_ends(locks: &LockManager) -> Result<(), LockError> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn message_names_a_dropped_call_that_holds_the_key() {
    let locks = LockManager::in_memory();
    let body = async {
        assert!(poll_once(pin!(never_ends(&locks))).is_pending());
        run_empty(locks.lock("a", TTL)).await
    };
    assert_cause(
        locks.lock("a", TTL).run(body).await,
        "an earlier nested call was dropped midway, and its `on_cancel` keeps the lock",
    );
}

/// The second call waits for the first one, until it finds it unpolled or the lease ends.
#[tokio::test(start_paused = true)]
async fn message_tells_an_unpolled_call_from_a_lost_lease() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("a", TTL);
    for (outer, cause) in [
        (lock().renew(), "an earlier nested call is no longer polled"),
        (lock(), "the caller's lease is lost"),
    ] {
        let body = async {
            let mut first = pin!(never_ends(&locks));
            assert!(poll_once(first.as_mut()).is_pending());
            run_empty(locks.lock("a", Duration::from_millis(10))).await
        };
        assert_cause(outer.run(body).await, cause);
        // Lets the key of the dropped call expire.
        sleep(TTL * 2).await;
    }
}
