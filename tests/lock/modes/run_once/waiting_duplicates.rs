//! A duplicate of completed work fails immediately, however long its `wait` is.

use std::future::{Ready, ready};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{Key, LockError, LockManager};
use tests::clock::timeout;
use tests::locks::{TTL, backends, hold};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::poll::poll_once;
use tests::proxy::Command;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::oneshot;

fn succeed() -> Ready<Result<(), LockError>> {
    ready(Ok(()))
}

#[tokio::test]
async fn duplicate_does_not_wait_for_the_end_of_the_retention() {
    for backend in backends().await {
        let once = |locks: &LockManager, keys: &[&str]| {
            locks
                .lock_all(keys.iter().map(Key::verbatim), TTL)
                .hold_after_ok(TTL)
        };
        once(&backend.locks, &["a"]).run(succeed()).await.unwrap();
        for locks in [&backend.locks, &backend.other_process] {
            for wait in [2 * TTL, Duration::MAX] {
                for (duplicate, is_done) in [
                    (once(locks, &["a"]), true),
                    (once(locks, &["a", "b"]), false),
                    (once(locks, &["a"]).hold_at_least(TTL), false),
                ] {
                    let result = timeout(PATIENCE, duplicate.wait(wait).run(succeed())).await;
                    let error = result
                        .expect("the duplicate fails immediately")
                        .unwrap_err();
                    assert!(error.is_busy() && !error.is_retryable(), "{error}");
                    assert_eq!(error.is_done(), is_done);
                }
            }
        }
    }
}

/// The duplicate becomes the first waiter without a request, so it does not watch the key, and the
/// retention ends before its periodic request.
#[tokio::test]
async fn queued_duplicate_learns_of_a_short_retention() {
    const RETENTION: Duration = Duration::from_millis(850);
    let server = RedisServer::start().await;
    let connect = async || patient().connect(&server.url()).await.unwrap();
    let (holder, first, second) = tokio::join!(connect(), connect(), connect());
    let once = |locks: &LockManager| locks.lock("a", TTL).wait(TTL).hold_after_ok(RETENTION);
    let queued = async |count: i64| {
        let is_queued = async || server.call::<i64>(&["LLEN", "queue:{lock:a}"]).await == count;
        eventually("the process is queued", PATIENCE, is_queued).await;
    };
    let guard = hold(holder.lock("a", TTL)).await;
    let (report, ended) = oneshot::channel();
    let work = tokio::spawn(once(&first).run(async {
        report.send(std::time::Instant::now()).unwrap();
        succeed().await
    }));
    queued(1).await;
    let duplicate = tokio::spawn(once(&second).run(succeed()));
    queued(2).await;
    guard.release().await;
    work.await.unwrap().unwrap();
    let ended = ended.await.unwrap();
    // A machine that stalls for the whole retention could not have noticed it.
    tokio::task::yield_now().await;
    let is_in_time = ended.elapsed() < RETENTION / 4;
    let duplicate = duplicate.await.unwrap();
    assert!(duplicate.is_err_and(|error| error.is_done()) || !is_in_time);
}

/// With one request for each, the last duplicate of a distant process would outlast a short retention.
#[tokio::test]
async fn one_reply_fails_all_waiting_duplicates() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let once = || locks.lock("a", TTL).wait(TTL).hold_after_ok(TTL);
    let results = join_all((0..120).map(|_| once().run(succeed()))).await;
    let is_done = |result: &&Result<(), LockError>| result.as_ref().is_err_and(LockError::is_done);
    assert_eq!(results.iter().filter(is_done).count(), 119);
    let requests = proxy
        .commands()
        .into_iter()
        .filter(Command::is_about_a_lock);
    assert!(requests.count() < 10);
}

/// The caller without the option waits for the end of the retention, and would then pass the free key on.
#[tokio::test]
async fn duplicate_does_not_wait_behind_a_caller_without_the_option() {
    for backend in backends().await {
        for (key, worker) in [("a", &backend.locks), ("b", &backend.other_process)] {
            let once = |locks: &LockManager| locks.lock(key, TTL).wait(2 * TTL).hold_after_ok(TTL);
            let (start, started) = oneshot::channel();
            let (end, ended) = oneshot::channel();
            let work = tokio::spawn(once(worker).run(async {
                start.send(()).unwrap();
                ended.await.unwrap();
                succeed().await
            }));
            started.await.unwrap();
            let mut other = Box::pin(backend.locks.lock(key, TTL).wait(2 * TTL).run(succeed()));
            let mut early = pin!(once(&backend.locks).run(succeed()));
            assert!(poll_once(other.as_mut()).is_pending());
            assert!(poll_once(early.as_mut()).is_pending());
            let other = tokio::spawn(other);
            end.send(()).unwrap();
            work.await.unwrap().unwrap();
            let early = timeout(PATIENCE, early)
                .await
                .expect("the early duplicate fails");
            // This one arrives after the reply.
            let late = timeout(PATIENCE, once(&backend.locks).run(succeed())).await;
            for duplicate in [early, late.expect("the late duplicate fails")] {
                assert!(duplicate.unwrap_err().is_done());
            }
            assert!(!other.is_finished());
            other.abort();
        }
    }
}

/// The waiter has seen the retained key, and has not yet noticed its removal.
#[tokio::test]
async fn replay_runs_after_its_retained_key_was_removed() {
    for backend in backends().await {
        for (key, wait) in [("a", Duration::ZERO), ("b", TTL)] {
            let lock = || backend.locks.lock(key, TTL);
            let once = || lock().wait(wait).hold_after_ok(2 * TTL);
            once().run(succeed()).await.unwrap();
            let mut waiter = pin!(lock().wait(4 * TTL).run(succeed()));
            assert!(poll_once(waiter.as_mut()).is_pending());
            // This duplicate queues behind the waiter, and shares its reply.
            let duplicate = lock().wait(TTL).hold_after_ok(TTL).run(succeed());
            let duplicate = tokio::select! {
                biased;
                duplicate = duplicate => duplicate.unwrap_err(),
                _ = waiter.as_mut() => panic!("the key is retained"),
            };
            assert!(duplicate.is_done());

            let token = duplicate.holder().unwrap().token();
            assert!(backend.other_process.remove(key, token).await.unwrap());
            once().run(succeed()).await.expect("the replay runs");
            assert!(backend.locks.inspect(key).await.unwrap().is_some());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_arrives_after_the_retention_runs() {
    let locks = LockManager::in_memory();
    let once = || locks.lock("a", TTL).wait(2 * TTL).hold_after_ok(TTL);
    once().run(succeed()).await.unwrap();
    // This caller has seen the retained key, and is not polled again.
    let mut other = pin!(locks.lock("a", TTL).wait(2 * TTL).run(succeed()));
    assert!(tokio::time::timeout(TTL / 2, other.as_mut()).await.is_err());
    tokio::time::sleep((TTL / 2).saturating_sub(Duration::from_millis(1))).await;
    assert!(poll_once(other.as_mut()).is_pending());
    tokio::time::sleep(Duration::from_millis(2)).await;
    once().run(succeed()).await.unwrap();
}

#[tokio::test]
async fn error_of_a_duplicate_says_that_the_work_is_done() {
    let locks = LockManager::in_memory();
    let once = || locks.lock("a", TTL).hold_after_ok(TTL);
    once().run(succeed()).await.unwrap();
    let duplicate = once().run(succeed()).await.unwrap_err().to_string();
    assert!(duplicate.contains("work is already done"), "{duplicate}");
    // `hold_at_least` also retains the key of failed work.
    let unsure = once().hold_at_least(TTL).run(succeed()).await;
    let unsure = unsure.unwrap_err().to_string();
    assert!(
        unsure.contains("retained") && !unsure.contains("done"),
        "{unsure}"
    );
}

/// Follows the upgrade step for a pause between runs.
#[tokio::test(start_paused = true)]
async fn call_with_hold_at_least_alone_waits_for_the_end_of_the_pause() {
    let (locks, began) = (LockManager::in_memory(), tokio::time::Instant::now());
    for _ in 0..2 {
        let paced = locks.lock("a", TTL).hold_at_least(TTL).wait(Duration::MAX);
        paced.run(succeed()).await.unwrap();
    }
    assert!(began.elapsed() >= TTL);
}
