//! Retention applies to every key of a lease. So a nested call with `hold_at_least` cannot re-enter
//! if it would prolong that of keys which it has not requested (guarantee 7).

use std::cell::Cell;
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock, skip};
use tests::events::Recorder;
use tests::locks::{TTL, backends, expect_busy, lock_exclusive};
use tokio::time::sleep;

const SHOPS: [&str; 3] = ["shop:1", "shop:2", "shop:3"];

#[redis_lock(key = "shop:<id>", ttl = "30s", hold_at_least = "20s", or_else = skip, manager = locks)]
async fn report(locks: &LockManager, id: u8, runs: &Cell<u8>) -> Result<(), LockError> {
    runs.set(runs.get() + 1);
    Ok(())
}

#[tokio::test]
async fn call_in_a_batch_fails_and_no_job_is_skipped() {
    let (events, _installed) = Recorder::install();
    for backend in backends().await {
        let (locks, runs) = (&backend.locks, Cell::new(0));
        for id in [1, 2, 3] {
            let batch = locks.lock_all(SHOPS, TTL);
            let error = batch.run(report(locks, id, &runs)).await.unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::Reentrant, "{error}");
            assert!(error.to_string().contains("`hold_at_least`"), "{error}");
        }
        assert_eq!(runs.get(), 0);
        // Outside the batch, each job runs once.
        for id in [1, 2, 3, 1, 2, 3] {
            report(&backend.other_process, id, &runs).await.unwrap();
        }
        assert_eq!(runs.get(), 3);
    }
    let event = events.wait_for(|event| event.field("outcome") == "reentrant");
    assert!(event.await.field("function").ends_with("::report"));
}

#[tokio::test(start_paused = true)]
async fn call_re_enters_if_it_has_all_keys_or_the_success_of_its_caller_decides() {
    let (locks, runs) = (LockManager::in_memory(), Cell::new(0));
    for batch in [
        locks.lock("shop:1", TTL),
        locks.lock_all(SHOPS, TTL).hold_after_ok(TTL),
    ] {
        batch.run(report(&locks, 1, &runs)).await.unwrap();
        expect_busy(lock_exclusive(&locks, "shop:1").await);
        sleep(TTL * 2).await;
    }
    assert_eq!(runs.get(), 2);

    let nested = locks.lock_all(SHOPS, TTL).hold_at_least(TTL);
    let nested = nested.run(async { Ok::<_, LockError>(()) });
    locks.lock_all(SHOPS, TTL).run(nested).await.unwrap();
    expect_busy(lock_exclusive(&locks, "shop:3").await);
}

#[tokio::test(start_paused = true)]
async fn call_fails_only_if_it_would_prolong_the_retention() {
    // Another function, because the error of each is logged only once a minute.
    #[redis_lock(key = "shop:2", ttl = "30s", hold_at_least = "20s", manager = locks)]
    async fn audit(locks: &LockManager, runs: &Cell<u8>) -> Result<(), LockError> {
        runs.set(runs.get() + 1);
        Ok(())
    }

    // The caller's retention, and the time before the nested call.
    for (retention, delay, is_allowed) in [(60, 0, true), (20, 0, true), (25, 10, false)] {
        let (locks, runs) = (LockManager::in_memory(), Cell::new(0));
        let batch = locks.lock_all(SHOPS, TTL * 2);
        let batch = batch.hold_at_least(Duration::from_secs(retention));
        let body = async {
            sleep(Duration::from_secs(delay)).await;
            audit(&locks, &runs).await
        };
        let kind = batch.run(body).await.err().map(|error| error.kind());
        assert_eq!(kind, (!is_allowed).then_some(LockErrorKind::Reentrant));
        assert_eq!(runs.get(), u8::from(is_allowed), "{retention} s");
        sleep(Duration::from_secs(retention - delay + 1)).await;
        assert!(lock_exclusive(&locks, "shop:1").await.is_ok());
    }
}
