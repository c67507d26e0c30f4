//! Every key of a lock counts in Redis, whether it is the first, a middle or the last one.

use lock_runtime::{Key, LockErrorKind, LockRequest, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::locks::{TTL, expect_busy, lock_exclusive, two_processes, without_long_timers};
use tests::monitor::{Executed, Monitor};
use tests::process::ran_in_separate_process;
use tests::{PATIENCE, events, eventually};

const KEYS: [&str; 3] = ["a", "b", "c"];
const MODES: [fn(LockRequest) -> LockRequest; 3] = [
    |request| request,
    LockRequest::shared,
    |request| request.permits(1),
];

/// Guarantee 10. The fallback poll cannot fire, so only a notification can wake the waiter.
#[tokio::test]
async fn waiter_wakes_when_the_blocking_key_is_released() {
    for mode in MODES {
        for key in KEYS {
            let (server, locks, other_process) = two_processes().await;
            server.load_scripts().await;
            let name = format!("lock:{key}");
            let held = lock_exclusive(&other_process, key).await.unwrap();
            let busy = expect_busy(
                mode(locks.lock_all(KEYS, TTL))
                    .acquire(OnDrop::Release)
                    .await,
            );
            assert_eq!(busy.key(), Some(&*name));
            without_long_timers(async {
                let waiter = tokio::spawn(
                    mode(locks.lock_all(KEYS, TTL))
                        .wait(TTL)
                        .acquire(OnDrop::Release),
                );
                // `MONITOR` would not show `CLIENT TRACKING` on Redis 6.2.
                eventually("the waiter watches its keys", PATIENCE, async || {
                    server.tracked_keys().await > 0
                })
                .await;
                held.release().await;
                let guard = waiter.await.unwrap().unwrap();
                assert_eq!(guard.release().await, ReleaseOutcome::Released);
            })
            .await;
        }
    }
}

/// Guarantees 3 and 4. The holder's periodic check cannot fire either.
#[tokio::test]
async fn holder_is_notified_of_the_loss_of_any_key_and_releases_the_others() {
    for mode in MODES {
        for key in KEYS {
            let (server, locks, _) = two_processes().await;
            server.load_scripts().await;
            let guard = hold(mode(locks.lock_all(KEYS, TTL))).await;
            let monitor = Monitor::attach(&server);
            let reads_last_key = |command: &Executed| {
                (command.is("GET") || command.is("ZSCORE")) && command.args[1] == "lock:c"
            };
            let delete = async {
                monitor.wait_for(reads_last_key).await;
                server.del(&format!("lock:{key}")).await;
            };
            without_long_timers(async { tokio::join!(guard.lost(), delete) }).await;
            assert_eq!(guard.release().await, ReleaseOutcome::NotHeld, "{key}");
            assert_eq!(server.keys("*").await, Vec::<String>::new(), "{key}");
        }
    }
}

/// Guarantee 4.
#[tokio::test]
async fn release_logs_the_next_holder_of_any_key() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (server, locks, _) = two_processes().await;
    for key in KEYS {
        let names = KEYS.map(|name| format!("{key}:{name}"));
        let guard = hold(locks.lock_all(names.iter().map(Key::verbatim), TTL)).await;
        let events = events.for_key(guard.key());
        server.set(&format!("lock:{key}:{key}"), "next").await;
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        let event = events.wait_for(|event| event.field("outcome") == "held_by_other");
        assert_eq!(event.await.field("found"), "next", "{key}");
    }
}

/// Guarantee 10: readers must not starve a writer.
#[tokio::test]
async fn reader_does_not_overtake_the_waiting_writer_of_any_key() {
    for key in KEYS {
        let (server, locks, other_process) = two_processes().await;
        let reader = hold(other_process.lock(key, TTL).shared()).await;
        let writer = tokio::spawn(
            other_process
                .lock(key, TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        // A busy machine can let the writer's entry expire, until the writer renews it.
        eventually("the reader is rejected", PATIENCE, async || {
            match locks
                .lock_all(KEYS, TTL)
                .shared()
                .acquire(OnDrop::Release)
                .await
            {
                Ok(guard) => {
                    guard.release().await;
                    false
                }
                Err(error) => error.is_busy() && error.key() == Some(&format!("lock:{key}")),
            }
        })
        .await;
        reader.release().await;
        writer.await.unwrap().unwrap().release().await;
        assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
    }
}

#[tokio::test]
async fn invalid_key_is_rejected_in_any_position() {
    let locks = lock_runtime::LockManager::in_memory();
    for invalid in KEYS {
        let keys = KEYS.map(|key| key.repeat(if key == invalid { 2_000 } else { 1 }));
        let error = locks
            .lock_all(keys.into_iter().map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{invalid}");
    }
}
