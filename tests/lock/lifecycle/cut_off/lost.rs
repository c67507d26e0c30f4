//! Guarantee 4: a caller that has dropped a re-entered call sends no release, but still reports the
//! loss of its lock.

use std::future::pending;

use lock_runtime::{Key, LockManager};
use tests::events::{self, Recorder};
use tests::managers::patient;
use tests::poll::poll_once;
use tests::process::ran_in_separate_process;
use tests::proxy::Fault;
use tests::server::RedisServer;

use super::*;

#[redis_lock(key = Key::verbatim(key), ttl = "1s", manager = locks)]
async fn step(locks: &LockManager, key: &str) -> Outcome {
    pending().await
}

#[redis_lock(key = Key::verbatim(key), ttl = "1s", manager = locks, on_cancel = hold)]
async fn holding_step(locks: &LockManager, key: &str) -> Outcome {
    pending().await
}

#[redis_lock(key = Key::verbatim(key), ttl = TTL, manager = locks, release = background)]
async fn in_background(
    locks: &LockManager,
    key: &str,
    work: impl Future<Output = Outcome>,
) -> Outcome {
    work.await
}

/// Drops a re-entered call midway, and then awaits `change`.
async fn drop_then(call: impl Future, change: impl Future) -> Outcome {
    assert!(poll_once(Box::pin(call).as_mut()).is_pending());
    change.await;
    Ok(())
}

/// Returns the keys and the outcome of each warning, and whether it says that they stay blocked.
fn warnings(recorder: &Recorder) -> Vec<String> {
    let events = recorder.events().into_iter();
    let warnings = events.filter(|event| event.level == tracing::Level::WARN);
    let describe = |it: events::Event| {
        let blocked = it.blocked_for().map_or("", |_| " blocked");
        format!("{} {}{blocked}", it.keys().join(" "), it.field("outcome"))
    };
    warnings.map(describe).collect()
}

#[tokio::test]
async fn loss_is_logged_before_the_caller_returns() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for (change, expected, value) in [
        (
            &["SET", "lock:a", "other"][..],
            &["lock:a held_by_other", "lock:a body_cancelled"][..],
            Some("other"),
        ),
        (
            &["DEL", "lock:a"],
            &["lock:a expired", "lock:a body_cancelled"],
            None,
        ),
    ] {
        let (recorder, _installed) = Recorder::install();
        let body = drop_then(step(&locks, "a"), server.call::<()>(change));
        locks.lock("a", TTL).run(body).await.unwrap();
        assert_eq!(warnings(&recorder), expected);
        assert_eq!(server.get("lock:a").await.as_deref(), value);
        server.del("lock:a").await;
    }
}

#[tokio::test]
async fn loss_is_logged_after_a_call_with_on_cancel_hold() {
    let ((recorder, _installed), server) = (Recorder::install(), RedisServer::start().await);
    let locks = patient().connect(&server.url()).await.unwrap();
    let body = drop_then(holding_step(&locks, "a"), server.set("lock:a", "other"));
    locks.lock("a", TTL).run(body).await.unwrap();
    assert_eq!(warnings(&recorder), ["lock:a held_by_other"]);
}

#[tokio::test]
async fn keys_that_are_still_held_stay() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for lost in ["lock:a", "lock:b", "lock:c", "lock:unrelated"] {
        let (recorder, _installed) = Recorder::install();
        let body = drop_then(step(&locks, "b"), server.set(lost, "other"));
        locks
            .lock_all(["a", "b", "c"], TTL)
            .run(body)
            .await
            .unwrap();
        let mut held = vec!["lock:a", "lock:b", "lock:c"];
        held.retain(|key| *key != lost);
        let mut expected = vec![format!("{} body_cancelled blocked", held.join(" "))];
        if held.len() < 3 {
            expected.insert(0, "lock:a lock:b lock:c held_by_other".to_owned());
        }
        assert_eq!(warnings(&recorder), expected);
        for key in held {
            assert!(server.pttl(key).await > 0, "{key}");
        }
        server.call::<()>(&["FLUSHALL"]).await;
    }
}

#[tokio::test]
async fn loss_is_logged_if_the_caller_does_not_wait_for_the_check() {
    if ran_in_separate_process().await {
        return;
    }
    let recorder = events::global();
    let (server, proxy, locks) = tests::managers::patient_behind_a_proxy().await;
    let body = drop_then(step(&locks, "a"), server.set("lock:a", "other"));
    in_background(&locks, "a", body).await.unwrap();

    let is_check = |it: &tests::proxy::Command| it.is_script_on("lock:b");
    proxy.next_where(is_check, Fault::HoldReply);
    let body = drop_then(step(&locks, "b"), server.set("lock:b", "other"));
    tokio::select! {
        outcome = locks.lock("b", TTL).run(body) => panic!("the key was not checked: {outcome:?}"),
        _ = proxy.wait_for_where(is_check) => {}
    }
    proxy.pass();
    locks.shutdown(PATIENCE).await.unwrap();
    for key in ["a", "b"] {
        let expected = ["held_by_other", "body_cancelled"].map(|it| format!("lock:{key} {it}"));
        assert_eq!(warnings(&recorder.for_key(key)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_is_logged_in_memory() {
    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let give_away = async { locks.faults().unwrap().give_to("a", "other", TTL) };
    let body = drop_then(step(&locks, "a"), give_away);
    in_background(&locks, "a", body).await.unwrap();
    assert_eq!(
        warnings(&recorder),
        ["lock:a held_by_other", "lock:a body_cancelled"]
    );
}
