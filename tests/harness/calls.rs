//! Runs annotated functions, each with a fresh in-memory backend.

use std::pin::{Pin, pin};
use std::task::{Context, Waker};
use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop};
use tokio::runtime::Builder;

use crate::PATIENCE;
use crate::events::{Event, Recorder, enable_callsites};

/// A type-erased call. Compiling tokio's `block_on` for each of the hundreds of call types in the
/// attribute tests would take longer than compiling the tests themselves.
type Call<'a> = Pin<&'a mut dyn Future<Output = ()>>;

/// Runs a call to completion, and asserts that it acquired a lock and released all of its locks.
///
/// The call runs in the scope of an in-memory manager that has no key prefix.
///
/// # Panics
///
/// If no lock was acquired, or if a lock was not released.
#[track_caller]
pub fn run<F: Future>(call: F) -> F::Output {
    run_with_keys(call).0
}

/// Like [`run`], but also returns the keys in the order in which they were acquired.
///
/// # Panics
///
/// Same as [`run`].
#[track_caller]
pub fn run_with_keys<F: Future>(call: F) -> (F::Output, Vec<String>) {
    let mut output = None;
    let keys = record_keys(pin!(async { output = Some(call.await) }));
    (output.expect("the call has finished"), keys)
}

#[track_caller]
fn record_keys(call: Call<'_>) -> Vec<String> {
    let (recorder, guard) = Recorder::install();
    let locks = LockManager::builder().prefix("").build_in_memory();
    block_on(async {
        locks.scope(call).await;
        locks
            .shutdown(PATIENCE)
            .await
            .expect("pending releases should finish");
    });
    drop(guard);
    let keys = |outcome| {
        let events = recorder
            .events()
            .into_iter()
            .filter(move |event| event.field("outcome") == outcome);
        events
            .map(|event| event.field("key").to_owned())
            .collect::<Vec<_>>()
    };
    let acquired = keys("granted");
    let mut released = keys("released");
    let mut sorted = acquired.clone();
    sorted.sort();
    released.sort();
    assert!(!acquired.is_empty(), "no lock was acquired");
    assert_eq!(released, sorted, "every acquired key should be released");
    acquired
}

/// Runs a call while another caller holds `key`.
///
/// # Panics
///
/// If the call is not rejected with `Busy` for `key`.
#[track_caller]
pub fn run_while_held<F: Future>(key: &str, call: F) -> F::Output {
    let mut output = None;
    assert_rejected(key, pin!(async { output = Some(call.await) }));
    output.expect("the call has finished")
}

#[track_caller]
fn assert_rejected(key: &str, call: Call<'_>) {
    let (recorder, guard) = Recorder::install();
    let locks = LockManager::builder().prefix("").build_in_memory();
    block_on(async {
        let other = locks
            .lock(Key::verbatim(key), Duration::from_mins(1))
            .acquire(OnDrop::Release)
            .await
            .expect("the lock is free");
        locks.scope(call).await;
        other.release().await;
    });
    drop(guard);
    let refused = |event: &Event| event.field("outcome") == "busy" && event.field("key") == key;
    assert!(
        recorder.events().iter().any(refused),
        "the call was not rejected for {key:?}"
    );
}

/// Polls `call` ten times with an in-memory manager, and then drops it. Use this for a call that is
/// expected to stay pending.
///
/// # Panics
///
/// If the future completes.
pub fn run_for_a_while<F: Future>(call: F) {
    enable_callsites();
    let locks = LockManager::builder().prefix("").build_in_memory();
    block_on(async {
        let mut call = pin!(locks.scope(call));
        for _ in 0..10 {
            assert!(
                call.as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
        }
    });
}

fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime is built");
    runtime.block_on(future)
}

/// Yields to the scheduler once.
pub async fn tick() {
    tokio::task::yield_now().await;
}

/// Returns `value`. Compiles only if its type is `Send`.
#[must_use]
pub fn is_send<T: Send>(value: T) -> T {
    value
}
