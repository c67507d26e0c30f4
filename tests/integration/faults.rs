//! Fault injection with the in-memory backend, and building errors with `LockError::builder`.
//!
//! An injected fault causes the same error as the real fault on a server (guarantee 4).

use std::time::Duration;

use lock_runtime::{
    Faults, KeyFault, LockError, LockErrorKind, LockManager, OnDrop, OptionFault, StoreErrorKind,
    redis_lock,
};
use tests::locks::hold;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

#[redis_lock(key = "order:<id>", ttl = "30s", wait = wait, on_lost = cancel, manager = locks)]
async fn pay(locks: &LockManager, id: u64, wait: Duration) -> Result<u64, LockError> {
    for _ in 0..10 {
        tokio::time::sleep(SECOND).await;
    }
    Ok(id)
}

fn memory() -> (LockManager, Faults) {
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    (locks, faults)
}

#[tokio::test(start_paused = true)]
async fn removing_the_key_cancels_a_body_with_on_lost_cancel() {
    let (locks, faults) = memory();
    assert!(!faults.take_away("order:7"), "the key should not exist yet");
    let lost = faults
        .take_away_after("order:7", 3 * SECOND, pay(&locks, 7, SECOND))
        .await
        .unwrap_err();
    assert_eq!(
        (lost.kind(), lost.held().unwrap().as_secs()),
        (LockErrorKind::Lost, 3),
        "{lost}"
    );
    let lost = faults
        .take_away_at_poll("order:8", 3, pay(&locks, 8, SECOND))
        .await
        .unwrap_err();
    assert_eq!(lost.kind(), LockErrorKind::Lost, "{lost}");
    assert!(lost.held().unwrap() < 10 * SECOND, "{lost}");
    assert_eq!(
        pay(&locks, 7, SECOND).await.unwrap(),
        7,
        "the fault should not affect a later call"
    );
}

#[tokio::test(start_paused = true)]
async fn removing_one_key_does_not_affect_other_leases() {
    let (locks, faults) = memory();
    let hold = |key| locks.lock(key, 3 * SECOND).renew().acquire(OnDrop::Release);
    let removed = hold("order:7").await.unwrap();
    let other = hold("order:8").await.unwrap();
    assert!(faults.take_away("order:7"));
    tokio::time::sleep(10 * SECOND).await;
    assert!(removed.is_lost() && !other.is_lost());
}

/// As on a real server, a holder notices that its key was removed only when it awaits `lost()`,
/// extends or renews the lease, or reaches its local deadline.
#[tokio::test(start_paused = true)]
async fn holder_notices_a_removed_key_only_when_it_checks_the_lease() {
    let (locks, faults) = memory();
    for renews in [false, true] {
        let acquire_and_lose = async || {
            let request = locks.lock("order:7", 30 * SECOND);
            let held = if renews { request.renew() } else { request }
                .acquire(OnDrop::Release)
                .await
                .unwrap();
            tokio::time::sleep(SECOND).await;
            assert!(faults.take_away("order:7"));
            assert!(!held.is_lost());
            held
        };
        let held = acquire_and_lose().await;
        held.lost().await;
        assert!(held.is_lost());
        let held = acquire_and_lose().await;
        assert_eq!(
            held.extend(30 * SECOND).await.unwrap_err().kind(),
            LockErrorKind::Lost
        );
        let held = acquire_and_lose().await;
        tokio::time::sleep(30 * SECOND).await;
        assert!(held.is_lost(), "renewed: {renews}");
    }
}

#[tokio::test(start_paused = true)]
async fn give_to_method_simulates_another_process_holding_the_lock() {
    let (locks, faults) = memory();
    faults.give_to("order:7", "orders-2", 3 * SECOND);
    let busy = pay(&locks, 7, Duration::ZERO).await.unwrap_err();
    assert_eq!(
        (busy.kind(), busy.retry_after()),
        (LockErrorKind::Busy, None),
        "a rejected `SET` does not return the expiry"
    );
    let busy = pay(&locks, 7, SECOND).await.unwrap_err();
    assert_eq!(
        (busy.kind(), busy.retry_after()),
        (LockErrorKind::Busy, Some(2 * SECOND))
    );
    let began = Instant::now();
    let (paid, ()) = tokio::join!(pay(&locks, 7, 5 * SECOND), async {
        tokio::time::sleep(SECOND).await;
        assert!(faults.take_away("order:7"));
    });
    assert_eq!(
        (paid.unwrap(), began.elapsed().as_secs()),
        (7, 11),
        "the call should wait until the key is removed"
    );
    // If `give_to` assigns the key to another holder while the body runs, the call fails with
    // `Lost`.
    let (lost, ()) = tokio::join!(pay(&locks, 7, SECOND), async {
        tokio::time::sleep(SECOND).await;
        faults.give_to("order:7", "orders-2", SECOND);
    });
    assert_eq!(lost.unwrap_err().kind(), LockErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn outage_and_slow_backend_return_unavailable() {
    let (locks, faults) = memory();
    let cause = |error: &LockError| error.store_error().map(lock_runtime::StoreError::kind);
    faults.go_down_for(SECOND);
    let down = pay(&locks, 7, SECOND).await.unwrap_err();
    assert_eq!(
        (down.kind(), cause(&down)),
        (LockErrorKind::Unavailable, Some(StoreErrorKind::Connection))
    );
    tokio::time::sleep(SECOND).await;
    let held = hold(locks.lock("order:7", 30 * SECOND)).await;
    faults.go_down();
    tokio::time::sleep(SECOND).await;
    let extended = held.extend(30 * SECOND).await.unwrap_err();
    assert!(
        extended.is_unavailable() && extended.held() >= Some(SECOND),
        "the error should report the held time"
    );
    assert!(pay(&locks, 8, SECOND).await.unwrap_err().is_unavailable());
    faults.recover();
    held.release().await;

    faults.slow_down(SECOND / 4);
    let began = Instant::now();
    pay(&locks, 7, Duration::ZERO).await.unwrap();
    assert!(began.elapsed() >= 10 * SECOND + SECOND / 4);
    faults.slow_down(SECOND);
    let timed_out = pay(&locks, 7, Duration::ZERO).await.unwrap_err();
    assert_eq!(
        (timed_out.kind(), cause(&timed_out)),
        (LockErrorKind::Unavailable, Some(StoreErrorKind::Timeout))
    );
    faults.recover();
    pay(&locks, 7, Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn redis_backend_has_no_fault_injection() {
    let server = tests::server::RedisServer::start().await;
    assert!(
        tests::managers::patient()
            .connect(&server.url())
            .await
            .unwrap()
            .faults()
            .is_none()
    );
}

/// Every kind of error can be built and displayed without a panic (guarantee 8).
#[test]
fn lock_error_builder_creates_every_error_kind() {
    use LockErrorKind::{
        AlreadyConfigured, Busy, Connect, InvalidKey, InvalidOption, Lost, NotConfigured,
        Reentrant, Unavailable,
    };
    for kind in [
        Busy,
        Unavailable,
        Lost,
        InvalidKey,
        InvalidOption,
        Reentrant,
        NotConfigured,
        AlreadyConfigured,
        Connect,
    ] {
        let bare = LockError::builder(kind).build();
        assert_eq!(
            (bare.kind(), bare.key(), bare.retry_after()),
            (kind, None, None)
        );
        let error = LockError::builder(kind).key("lock:order:7").build();
        assert_eq!(
            (error.key(), error.template()),
            (Some("lock:order:7"), Some("(by hand)"))
        );
        assert!(error.to_string().contains("lock:order:7"), "{error}");
        assert!(error.function().unwrap().contains("faults.rs:"), "{error}");
    }
    let busy = LockError::builder(Busy)
        .waited(SECOND)
        .retry_after(2 * SECOND)
        .build();
    assert_eq!(
        (busy.waited(), busy.retry_after()),
        (Some(SECOND), Some(2 * SECOND))
    );
    let lost = LockError::builder(Lost)
        .held(SECOND)
        .store_error(StoreErrorKind::Timeout)
        .build();
    assert_eq!(lost.held(), Some(SECOND));
    assert_eq!(lost.store_error().unwrap().kind(), StoreErrorKind::Timeout);
    let invalid = LockError::builder(InvalidKey)
        .key_fault(KeyFault::Empty)
        .build();
    assert_eq!(invalid.key_fault(), Some(KeyFault::Empty));
    let invalid = LockError::builder(InvalidOption)
        .option_fault(OptionFault::NoPermits)
        .build();
    assert_eq!(invalid.option_fault(), Some(OptionFault::NoPermits));
}

#[redis_lock(key = "order:<id>", ttl = "10s", renew, manager = locks)]
async fn pay_part(locks: &LockManager, id: u64) -> Result<(), LockError> {
    tokio::time::sleep(60 * SECOND).await;
    Ok(())
}

/// A nested call with `renew` cannot restore a key that was removed.
#[tokio::test(start_paused = true)]
async fn nested_renewal_does_not_restore_a_removed_key() {
    #[redis_lock(key = "order:<id>", ttl = "30s", lease = lock, manager = locks)]
    async fn pay_all(locks: &LockManager, id: u64) -> Result<bool, LockError> {
        assert!(locks.faults().unwrap().take_away("order:7"));
        pay_part(locks, id).await?;
        Ok(lock.is_lost())
    }

    let (locks, _) = memory();
    assert_eq!(pay_all(&locks, 7).await.ok(), Some(true));
}

/// As on a real server, a call that is already waiting survives an outage that ends before its
/// `wait` elapses.
#[tokio::test(start_paused = true)]
async fn waiting_call_fails_only_if_the_outage_outlasts_its_wait_limit() {
    for (outage, is_paid) in [(2 * SECOND, true), (20 * SECOND, false)] {
        let (locks, faults) = memory();
        faults.give_to("order:7", "orders-2", 5 * SECOND);
        let (paid, ()) = tokio::join!(pay(&locks, 7, 10 * SECOND), async {
            tokio::time::sleep(SECOND).await;
            faults.go_down_for(outage);
            assert!(locks.inspect("order:7").await.unwrap_err().is_unavailable());
        });
        assert_eq!(paid.is_ok(), is_paid, "{outage:?}");
        assert!(paid.err().is_none_or(|error| error.is_unavailable()));
    }
}

/// When one key of a multi-key lock is removed, the other keys are no longer renewed.
#[tokio::test(start_paused = true)]
async fn remaining_keys_of_a_lost_lease_expire() {
    let (locks, faults) = memory();
    let _guard = hold(locks.lock_all(["a", "b"], 10 * SECOND).renew()).await;
    assert!(faults.take_away("a"));
    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(locks.inspect("b").await.unwrap(), None);
}
