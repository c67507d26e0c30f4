//! The recipe that retries a locked call with `backon`.

use lock_runtime::LockManager;
use tokio::time::Instant;

use super::harness::Event::{Duplicate, Hang, Kill, LeaseLost, NestedBusy, NestedDone, Panic};
use super::harness::Verdict::{Repeated, Reported};
use super::harness::{Work, exceptions, ledger, prepare, work};
use super::{ERRORS, assert_documented};

/// Sends the recipe's log to the ledger, where the harness sees that a retry has met the lock.
macro_rules! eprintln {
    ($message:literal) => {{
        std::eprintln!($message);
        ledger().record("retrying");
    }};
}

include!("../recipes/retry.rs");

async fn send_invoice(_id: u64) -> anyhow::Result<()> {
    Ok(work().await?)
}

/// The harness's provider ignores idempotency keys. A busy nested lock is not retried, and neither
/// an outage nor a duplicate causes an error.
#[test]
fn invoice_is_sent_once_within_the_stated_limits() {
    let attempt = async |_: &_| send_with_retries(7).await.into();
    assert_eq!(
        exceptions(Work::Irreversible, attempt),
        [
            (Panic, Repeated),
            (Hang, Repeated),
            (NestedBusy, Reported),
            (NestedDone, Reported),
            (LeaseLost, Repeated),
            (Kill, Repeated),
        ]
    );
    assert_documented(ERRORS, include_str!("../recipes/retry.rs"));
}

#[tokio::test(start_paused = true)]
async fn hung_work_is_reported_and_not_retried() {
    let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
    prepare(folder.path(), Hang);
    let call = timeout(Duration::from_mins(1), locks.scope(send_with_retries(7)));
    call.await.expect("the call hangs").unwrap_err();
    assert_eq!(ledger().count("started"), 1);
}

#[tokio::test(start_paused = true)]
async fn retries_outlast_the_ttl_and_then_return_the_last_error() {
    let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
    prepare(folder.path(), Duplicate);
    locks.faults().unwrap().go_down();
    let start = Instant::now();
    let error = locks.scope(send_with_retries(7)).await.unwrap_err();
    assert!(error.downcast::<LockError>().unwrap().is_unavailable());
    assert!((31..=62).contains(&start.elapsed().as_secs()));
}

#[tokio::test]
async fn nested_error_is_retryable_only_if_the_body_has_no_lock() {
    #[redis_lock(key = "batch:<id>", for id in ids, if_empty = run, if = is_locked, ttl = "30s")]
    async fn batch(is_locked: bool, ids: &[u64]) -> anyhow::Result<()> {
        send_once(7).await
    }

    let locks = LockManager::in_memory();
    locks
        .faults()
        .unwrap()
        .give_to("invoice:7", "another", Duration::from_hours(1));
    let is_retryable = async |call| {
        let result: anyhow::Result<()> = locks.scope(call).await;
        result
            .unwrap_err()
            .downcast::<LockError>()
            .unwrap()
            .is_retryable()
    };
    assert!(!is_retryable(batch(true, &[1])).await);
    assert!(is_retryable(batch(false, &[1])).await);
    assert!(is_retryable(batch(true, &[])).await);
}
