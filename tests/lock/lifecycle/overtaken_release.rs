//! Guarantee 4: a background release that is sent twice, because the caller's runtime was busy, is
//! reported as what it was.

use std::thread;
use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use tests::events::{self, Recorder};
use tests::locks::lock_exclusive;
use tests::managers::patient_behind_a_proxy;
use tests::process::ran_in_separate_process;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::{PATIENCE, eventually};

/// Drops the guard, and blocks this runtime until the background thread has sent its copy of the
/// release. The proxy holds that copy.
fn drop_and_block(proxy: &Proxy, guard: LockGuard) {
    let key = guard.key().to_owned();
    let wanted = key.clone();
    proxy.next_where(move |sent| sent.is_script_on(&wanted), Fault::HoldRequest);
    drop(guard);
    let is_copy = |sent: &Command| sent.is_script_on(&key);
    thread::scope(|scope| {
        scope.spawn(|| {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(proxy.wait_for_where(is_copy));
        });
    });
}

/// Returns the outcomes of all releases, after they have ended.
async fn outcomes(events: &Recorder, locks: &LockManager) -> Vec<String> {
    locks.shutdown(PATIENCE).await.unwrap();
    let releases = events.events().into_iter();
    let releases = releases.filter(|event| event.field("key").starts_with("lock:job"));
    let releases = releases.filter(|event| !event.field("held_ms").is_empty());
    releases.map(|it| it.field("outcome").to_owned()).collect()
}

#[tokio::test]
async fn release_whose_first_copy_deletes_the_key_is_reported_as_released() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    drop_and_block(&proxy, lock_exclusive(&locks, "job").await.unwrap());
    eventually("the first copy is executed", PATIENCE, async || {
        !server.exists("lock:job").await
    })
    .await;
    proxy.release();
    assert_eq!(outcomes(&events, &locks).await, ["released"]);
}

#[tokio::test]
async fn key_that_neither_copy_finds_is_reported_as_expired() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = lock_exclusive(&locks, "job").await.unwrap();
    server.del("lock:job").await;
    drop_and_block(&proxy, guard);
    proxy.release();
    assert_eq!(outcomes(&events, &locks).await, ["expired"]);
}

#[tokio::test]
async fn thread_that_is_busy_after_dropping_a_guard_raises_no_alarm() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.requests(Flow::Delay(Duration::from_millis(1)));
    proxy.replies(Flow::Delay(Duration::from_millis(1)));
    for n in 0..400 {
        drop(lock_exclusive(&locks, &format!("job:{n}")).await.unwrap());
        // Stands for a computation of 5 to 12 ms, which ends about when the second copy is sent.
        thread::sleep(Duration::from_micros(5_000 + n * 35 / 2));
    }
    let outcomes = outcomes(&events, &locks).await;
    let released = outcomes.iter().filter(|outcome| *outcome == "released");
    assert_eq!((released.count(), outcomes.len()), (400, 400));
}
