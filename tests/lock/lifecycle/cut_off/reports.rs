//! An operator who sees `Busy` for a kept key finds its cause and its duration in the log.

use std::future::pending;

use lock_runtime::{Key, LockErrorKind, LockManager, OnDrop, OnLost};
use tests::events::{Event, Recorder};
use tests::locks::hold;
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

/// Asserts the outcome and the keys of each warning, and how long it says that they are blocked.
#[track_caller]
fn assert_reported(recorder: &Recorder, expected: &[(&str, &str, Option<Duration>)]) {
    let warnings = warnings(recorder);
    let found = warnings.iter().map(|it| {
        assert_eq!(it.field("key"), it.keys()[0]);
        let keys = it.keys().join(" ").replace("lock:", "");
        (it.field("outcome"), keys, it.blocked_for())
    });
    let expected = (expected.iter()).map(|&(outcome, keys, time)| (outcome, keys.to_owned(), time));
    assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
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
async fn every_key_that_stays_is_logged() {
    #[redis_lock(key = "order:<id>", for id in ids, ttl = TTL)]
    async fn pay(ids: &[u32]) -> Outcome {
        hang().await
    }
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    for ids in [&[1][..], &[2], &[3, 4, 5]] {
        drop_midway(&locks, pay(ids)).await;
    }
    let keys = ["order:1", "order:2", "order:3 order:4 order:5"];
    let kept = keys.map(|key| ("body_cancelled", key, ttl_minus(1)));
    assert_reported(&recorder, &kept);
}

#[tokio::test(start_paused = true)]
async fn cart_of_999_keys_is_logged_once_in_a_line_of_limited_size() {
    let keys: Vec<_> = (1..1000).map(|sku| format!("stock:{sku:03}")).collect();
    for outcome in ["body_cancelled", "request_unfinished"] {
        let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
        let cart = locks.lock_all(keys.iter().map(Key::verbatim), TTL);
        match outcome {
            "body_cancelled" => drop_midway(&locks, cart.run(hang())).await,
            _ => give_up_on(&locks, cart.run(hang())).await,
        }
        let [warning] = &warnings(&recorder)[..] else {
            panic!("{} warnings", warnings(&recorder).len());
        };
        assert_eq!(warning.field("outcome"), outcome);
        assert_eq!(warning.field("key_count"), "999");
        let list = warning.field("keys");
        assert!((4000..4200).contains(&list.len()), "{}", list.len());
        assert!(list.ends_with("\", ..]"), "{list}");
        for (listed, key) in warning.keys().into_iter().zip(&keys) {
            assert_eq!(listed, format!("lock:{key}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_waiters_are_logged_at_most_once_a_minute() {
    locked!(busy, ttl = TTL, wait = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let held = locks.lock("busy", TTL).acquire(OnDrop::Release);
    let handler = async {
        let _held = held.await?;
        for pause in [0, 0, 60, 0] {
            timeout(SECOND, busy(hang())).await.unwrap_err();
            sleep(pause * SECOND).await;
        }
        Ok(())
    };
    protect(&locks, handler.boxed()).await.unwrap();
    let warnings = warnings(&recorder);
    let found = warnings.iter().map(|it| it.field("repeated"));
    assert_eq!(found.collect::<Vec<_>>(), ["0", "2"]);
}

#[tokio::test(start_paused = true)]
async fn guard_with_hold_is_logged_with_advice_that_suits_a_guard() {
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let guard = locks.lock("guard", TTL).acquire(OnDrop::Hold);
    drop(guard.await.unwrap());
    assert_reported(&recorder, &[("body_cancelled", "guard", ttl_minus(0))]);
    let message = &warnings(&recorder)[0].message;
    for name in ["`?`", "`release().await`", "`run`"] {
        assert!(message.contains(name), "{message}");
    }
    for name in ["release_on_cancel", "finish_on_cancel"] {
        assert!(!message.contains(name), "{message}");
    }
}

/// The caller extends the lease after the drop, so an earlier event would give too short a time.
#[tokio::test(start_paused = true)]
async fn dropped_reentered_call_is_logged_once_when_its_caller_ends() {
    locked!(pay, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let caller = locks.lock("pay", TTL).run(async {
        for _ in 0..2 {
            timeout(SECOND, pay(hang())).await.unwrap_err();
        }
        let last_step = locks.lock("pay", 2 * TTL).run(async { Outcome::Ok(()) });
        last_step.await
    });
    locks.scope(caller).await.unwrap();
    assert_reported(&recorder, &[("body_cancelled", "pay", Some(2 * TTL))]);
    let message = &warnings(&recorder)[0].message;
    let names = ["::pay ", "`on_cancel = release`", "finish_on_cancel"];
    assert_eq!(names.map(|it| message.contains(it)), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn caller_with_hold_is_not_logged_for_the_reentered_call_that_is_dropped_with_it() {
    locked!(pay, ttl = TTL, on_cancel = hold);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let nested = locks.lock("pay", TTL).run(hang());
    drop_midway(&locks, pay(nested.boxed())).await;
    assert_reported(&recorder, &[]);
}

/// Deletes `keys` after a second, which must stop `call`.
async fn lose(locks: &LockManager, keys: &[&str], call: impl Future<Output = Outcome>) {
    let delete = async {
        sleep(SECOND).await;
        for key in keys {
            assert!(locks.faults().unwrap().take_away(key));
        }
    };
    let (outcome, ()) = tokio::join!(locks.scope(call), delete);
    assert_eq!(outcome.unwrap_err().kind(), LockErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn body_that_a_loss_stops_logs_only_the_keys_that_stay() {
    for (keys, lost, staying) in [
        (&["a"][..], &["a"][..], &[][..]),
        (&["a", "b", "c"], &["a"], &["b", "c"]),
        (&["a", "b", "c"], &["b", "c"], &["a"]),
        (&["a", "b"], &["a", "b"], &[]),
        // The lease reaches its deadline.
        (&["a", "b"], &[], &[]),
    ] {
        let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
        let lock = locks.lock_all(keys.iter().copied(), TTL);
        lose(&locks, lost, lock.on_lost(OnLost::Cancel).run(hang())).await;
        let loss = if lost.is_empty() { "deadline" } else { "gone" };
        let (keys, staying) = (keys.join(" "), staying.join(" "));
        let mut expected = vec![(loss, &*keys, None)];
        if !staying.is_empty() {
            expected.push(("body_cancelled", &staying, ttl_minus(1)));
        }
        assert_reported(&recorder, &expected);
    }
}

/// The nested call moves to a task when its caller is stopped, and is then stopped too.
#[tokio::test(start_paused = true)]
async fn loss_that_stops_two_calls_logs_the_key_once() {
    locked!(a, ttl = "1m", on_cancel = finish);
    for releases in [false, true] {
        let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
        let mut lock = locks.lock_all(["a", "b"], TTL).on_lost(OnLost::Cancel);
        if releases {
            lock = lock.release_on_cancel();
        }
        lose(&locks, &["b"], lock.run(a(hang()))).await;
        sleep(SECOND).await;
        let expected = [("gone", "a b", None), ("body_cancelled", "a", ttl_minus(1))];
        assert_reported(&recorder, &expected);
        let advises_release = warnings(&recorder)[1].message.contains("release");
        assert_eq!(advises_release, !releases);
    }
}

#[tokio::test(start_paused = true)]
async fn locks_inside_a_body_that_a_loss_stops_get_no_advice_on_clients() {
    locked!(job, ttl = TTL, on_lost = cancel);
    locked!(inner, ttl = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let guards = [
        locks.lock("release", TTL).acquire(OnDrop::Release),
        locks.lock("hold", TTL).acquire(OnDrop::Hold),
        locks.lock("expired", SECOND / 2).acquire(OnDrop::Hold),
    ];
    let work = async move {
        let _guards = futures_util::future::try_join_all(guards).await?;
        inner(hang()).await
    };
    lose(&locks, &["job"], job(work.boxed())).await;
    let mut kept = warnings(&recorder);
    kept.retain(|it| it.field("outcome") == "body_cancelled");
    let keys: Vec<_> = kept.iter().map(|it| it.field("key")).collect();
    assert_eq!(keys, ["lock:inner", "lock:release", "lock:hold"]);
    for event in kept {
        assert!(event.message.contains("`on_lost = cancel`"), "{event}");
        assert!(!event.message.contains("finish"), "{event}");
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_request_reports_all_keys_of_its_first_lock() {
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    give_up_on(&locks, locks.lock_all(["a", "b"], TTL).run(hang())).await;
    assert_reported(&recorder, &[("request_unfinished", "a b", ttl_minus(1))]);
}

#[test]
fn unfinished_body_reports_all_its_keys() {
    #[redis_lock(key = "a", key = "b", ttl = TTL, on_cancel = finish)]
    async fn transfer() -> Outcome {
        hang().await
    }
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(drop_midway(&locks, transfer()));
    drop(runtime);
    let warnings = warnings(&recorder);
    let found = (warnings.iter()).map(|it| (it.field("outcome"), it.keys(), it.field("key_count")));
    let expected = [("body_unfinished", vec!["lock:a", "lock:b"], "2")];
    assert_eq!(found.collect::<Vec<_>>(), expected);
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
        "`max_hold`",
        "`protect`",
        "`release_on_cancel()`",
        "`give_up_after`",
    ];
    let mentions = |event: &Event| names.map(|name| event.message.contains(name));
    let found: Vec<_> = warnings(&recorder).iter().map(mentions).collect();
    let of_attribute = [true, true, true, false, false, false];
    assert_eq!(found, [of_attribute, of_attribute.map(|it| !it)]);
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

#[tokio::test(start_paused = true)]
async fn waiter_and_body_that_a_protected_handler_drops_are_both_logged() {
    locked!(first, ttl = TTL);
    locked!(second, ttl = TTL, wait = TTL);
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let held = hold(locks.lock("second", TTL)).await;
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

/// Guarantee 4: the operator learns which work to check, whichever key was lost.
#[tokio::test(start_paused = true)]
async fn loss_that_the_release_finds_names_all_keys() {
    #[redis_lock(key = "order:7", key = "seat:<seat>", for seat in ["A1", "A2"], ttl = TTL)]
    async fn book(work: impl Future) -> Outcome {
        work.await;
        Ok(())
    }
    let keys = ["order:7", "seat:A1", "seat:A2"];
    for lost in keys {
        let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
        let give_away = async { locks.faults().unwrap().give_to(lost, "other", TTL) };
        locks.scope(book(give_away)).await.unwrap();
        assert_reported(&recorder, &[("held_by_other", &keys.join(" "), None)]);
        assert_eq!(warnings(&recorder)[0].field("key_count"), "3");
    }
}
