//! A duplicate of completed work fails immediately, however long its `wait` is.

use std::future::{Ready, ready};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop};
use tests::clock::timeout;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::oneshot;

use crate::support::{TTL, backends};

fn succeed() -> Ready<Result<(), LockError>> {
    ready(Ok(()))
}

#[tokio::test]
async fn duplicate_does_not_wait_for_the_end_of_the_retention() {
    for backend in backends().await {
        let once = |locks: &LockManager, keys: &[&str]| {
            locks.lock_all(keys.to_vec(), TTL).hold_after_ok(TTL)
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
    let guard = holder
        .lock("a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
