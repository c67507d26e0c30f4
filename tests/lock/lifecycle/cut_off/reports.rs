//! An operator who sees `Busy` for a kept key finds its cause and its duration in the log.
//!
//! Each test has its own functions, because a function is logged at most once a minute.

use std::future::pending;

use lock_runtime::{LockManager, OnDrop};
use tests::events::{Event, Recorder};
use tokio::time::{sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Defines a function that locks the key of the same name.
macro_rules! locked {
    ($name:ident, $($option:tt)*) => {
        #[redis_lock(key = stringify!($name), $($option)*)]
        async fn $name(work: Work) -> Outcome {
            work.await
        }
    };
}

fn hang() -> Work {
    pending().boxed()
}

fn warnings(recorder: &Recorder) -> Vec<Event> {
    let mut events = recorder.events();
    events.retain(|event| event.level == tracing::Level::WARN);
    events
}

/// Asserts the outcome and the key of each warning, and how long it says that the key is blocked.
#[track_caller]
fn assert_reported(recorder: &Recorder, expected: &[(&str, &str, Option<Duration>)]) {
    let warnings = warnings(recorder);
    let found = warnings.iter().map(|it| {
        let key = it.field("key").trim_start_matches("lock:");
        (it.field("outcome"), key, it.blocked_for())
    });
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

/// Drops `work` after a second, and waits for the requests that this has moved.
async fn drop_midway(locks: &LockManager, work: impl Future<Output = Outcome>) {
    timeout(SECOND, locks.scope(work)).await.unwrap_err();
    sleep(SECOND).await;
}

fn ttl_minus(seconds: u32) -> Option<Duration> {
    TTL.checked_sub(seconds * SECOND)
}

#[tokio::test(start_paused = true)]
async fn each_function_is_logged_at_most_once_a_minute() {
    locked!(pay, ttl = "2s");
    locked!(refund, ttl = "2s");
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    for pause in [1, 1, 60, 0] {
        drop_midway(&locks, pay(hang())).await;
        drop_midway(&locks, refund(hang())).await;
        sleep(pause * SECOND).await;
    }
    let warnings = warnings(&recorder);
    let found = warnings
        .iter()
        .map(|it| [it.field("key"), it.field("repeated")]);
    let expected = ["0", "2"].map(|repeated| [["lock:pay", repeated], ["lock:refund", repeated]]);
    assert_eq!(found.collect::<Vec<_>>(), expected.concat());
}

#[tokio::test(start_paused = true)]
async fn advice_names_only_what_the_caller_can_write() {
    locked!(pay, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    drop_midway(&locks, pay(hang())).await;
    drop_midway(&locks, locks.lock("run", TTL).run(hang())).await;
    let kept = ["pay", "run"].map(|key| ("body_cancelled", key, ttl_minus(1)));
    assert_reported(&recorder, &kept);
    let names = [
        "`on_cancel = finish`",
        "`on_cancel = release`",
        "`protect`",
        "`release_on_cancel()`",
    ];
    let mentions = |event: &Event| names.map(|name| event.message.contains(name));
    let found: Vec<_> = warnings(&recorder).iter().map(mentions).collect();
    assert_eq!(
        found,
        [[true, true, false, false], [false, false, true, true]]
    );
}

#[tokio::test(start_paused = true)]
async fn duration_includes_an_extension_by_a_nested_call_and_a_retention() {
    locked!(pay, ttl = TTL);
    locked!(job, ttl = TTL, renew, hold_at_least = 2 * TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let nested = locks.lock("pay", 3 * TTL).run(hang());
    drop_midway(&locks, pay(nested.boxed())).await;
    drop_midway(&locks, job(hang())).await;
    let left = |ttls: u32| (ttls * TTL).checked_sub(SECOND);
    let kept = [
        ("body_cancelled", "pay", left(3)),
        ("body_cancelled", "job", left(2)),
    ];
    assert_reported(&recorder, &kept);
}

#[tokio::test(start_paused = true)]
async fn key_that_has_expired_is_not_reported_as_blocked() {
    locked!(pay, ttl = "500ms");
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    drop_midway(&locks, pay(hang())).await;
    assert_reported(
        &recorder,
        &[("body_cancelled", "pay", None), ("deadline", "pay", None)],
    );
}

#[tokio::test(start_paused = true)]
async fn calls_and_guards_inside_a_dropped_caller_with_hold_are_logged() {
    locked!(outer, ttl = TTL, on_cancel = hold);
    locked!(inner, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let lock = locks.lock("guard", TTL);
    let work = async move {
        let _guard = lock.acquire(OnDrop::Release).await?;
        inner(hang()).await
    };
    drop_midway(&locks, outer(work.boxed())).await;
    let kept = ["inner", "guard"].map(|key| ("body_cancelled", key, ttl_minus(1)));
    assert_reported(&recorder, &kept);
}

#[test]
fn unfinished_body_and_the_call_inside_it_are_logged() {
    locked!(inner, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    let body = locked_body(locks.clone(), inner(hang()).boxed());
    runtime.block_on(drop_midway(&locks, body));
    drop(runtime);
    let warnings = warnings(&recorder);
    let found = warnings.iter().map(|it| {
        assert!(it.blocked_for() > Some(TTL / 2), "{it}");
        [it.field("outcome"), it.field("key")]
    });
    let expected = [
        ["body_unfinished", "lock:body"],
        ["body_cancelled", "lock:inner"],
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

/// Drops a request one second after its start, at its `give_up_after` limit.
async fn give_up_on(locks: &LockManager, work: impl Future<Output = Outcome> + Send + 'static) {
    let layer = locks.layer().finish_on_cancel();
    drop_midway(locks, layer.give_up_after(Duration::ZERO).protect(work)).await;
}

#[tokio::test(start_paused = true)]
async fn unfinished_request_reports_each_kept_key_once() {
    locked!(first, ttl = TTL);
    locked!(second, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    give_up_on(&locks, first(second(hang()).boxed())).await;
    let kept = [
        ("body_cancelled", "second", ttl_minus(1)),
        ("request_unfinished", "first", ttl_minus(1)),
    ];
    assert_reported(&recorder, &kept);
}

#[tokio::test(start_paused = true)]
async fn unfinished_request_does_not_report_a_released_key_as_blocked() {
    locked!(first, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    give_up_on(&locks, first(async { Ok(()) }.boxed()).then(|_| hang())).await;
    assert_reported(&recorder, &[("request_unfinished", "first", None)]);
}

/// One function waits and then runs, and the waiter's warning must not use up its limit.
#[tokio::test(start_paused = true)]
async fn waiter_and_body_that_a_protected_handler_drops_are_both_logged() {
    locked!(first, ttl = TTL);
    locked!(second, ttl = TTL, wait = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let held = locks
        .lock("second", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    let handler = async {
        timeout(SECOND, first(hang())).await.unwrap_err();
        timeout(SECOND, second(hang())).await.unwrap_err();
        held.release().await;
        timeout(SECOND, second(hang())).await.unwrap_err();
        Ok(())
    };
    protect(&locks, handler.boxed()).await.unwrap();
    let reported = [
        ("body_cancelled", "first", ttl_minus(1)),
        ("body_cancelled", "second", None),
        ("body_cancelled", "second", ttl_minus(1)),
    ];
    assert_reported(&recorder, &reported);
}
