//! Releasing: a lock is released however its body ends, and dropping a guard never panics or
//! blocks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::events;
use tests::locks::hold;
use tests::managers::{behind_a_proxy, both, patient};
use tests::poll::{count_polls, drop_after};
use tests::process::{one_at_a_time, ran_in_separate_process};
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);

#[derive(Debug, PartialEq)]
enum AppError {
    Body(std::num::ParseIntError),
    Busy,
    Lock(String),
}

impl From<LockError> for AppError {
    fn from(error: LockError) -> Self {
        if error.is_busy() {
            Self::Busy
        } else {
            Self::Lock(error.to_string())
        }
    }
}

impl From<std::num::ParseIntError> for AppError {
    fn from(error: std::num::ParseIntError) -> Self {
        Self::Body(error)
    }
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
async fn parse(locks: &LockManager, id: u64, text: &str) -> Result<u32, AppError> {
    if text.is_empty() {
        return Ok(0);
    }
    tokio::task::yield_now().await;
    let number: u32 = text.parse()?;
    assert!(number != 13, "unlucky {number}");
    Ok(number)
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks, on_cancel = release)]
async fn hang(locks: &LockManager, id: u64) -> Result<(), AppError> {
    loop {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[redis_lock(key = "order:<id>", ttl = "60s", manager = locks, on_cancel = release)]
async fn pause(locks: &LockManager, id: u64) -> Result<(), AppError> {
    tokio::task::yield_now().await;
    Ok(())
}

async fn take(locks: &LockManager) -> LockGuard {
    locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .expect("the lock is free")
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn every_return_path_releases_the_lock() {
    let (server, managers) = both().await;
    for locks in &managers {
        assert_eq!(parse(locks, 1, "").await, Ok(0));
        assert!(!server.exists("lock:order:1").await);
        std::assert_matches!(parse(locks, 1, "x").await, Err(AppError::Body(_)));
        assert!(!server.exists("lock:order:1").await);
        assert_eq!(parse(locks, 1, "7").await, Ok(7));
        assert!(!server.exists("lock:order:1").await);
        assert_eq!(take(locks).await.release().await, ReleaseOutcome::Released);
    }
}

/// Covers guarantee 3 (no orphaned locks) and guarantee 8 (no panics).
#[tokio::test]
async fn panic_propagates_and_releases_the_lock() {
    let (server, managers) = both().await;
    for locks in managers {
        let call = tokio::spawn({
            let locks = locks.clone();
            async move { parse(&locks, 1, "13").await }
        });
        let panic = call.await.unwrap_err().into_panic();
        assert_eq!(
            panic.downcast_ref::<String>().map(String::as_str),
            Some("unlucky 13")
        );
        // The next call in this process waits for the pending release instead of getting `Busy`.
        assert_eq!(parse(&locks, 1, "7").await, Ok(7));
        eventually("the key is gone", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn call_with_on_cancel_release_frees_its_lock_if_dropped_at_any_poll() {
    let (server, managers) = both().await;
    for locks in &managers {
        for polls in 1..=4 {
            assert!(drop_after(hang(locks, 1), polls).await.is_pending());
            assert_eq!(parse(locks, 1, "7").await, Ok(7), "after {polls} polls");
        }
        let (_, polls) = count_polls(pause(locks, 1)).await;
        for polls in 1..polls {
            let _ = drop_after(pause(locks, 1), polls).await;
            assert_eq!(parse(locks, 1, "8").await, Ok(8), "after {polls} polls");
        }
    }
    for locks in &managers {
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Values that the body owns are dropped while the lock is held, whether the body returns or is
/// cancelled (guarantee 1).
#[tokio::test]
async fn values_owned_by_the_body_are_dropped_before_the_release() {
    struct Transaction(LockManager, std::sync::mpsc::Sender<bool>);
    impl Drop for Transaction {
        fn drop(&mut self) {
            // The in-memory backend completes an inspection on its first poll.
            let found = tests::poll::poll_once(std::pin::pin!(self.0.inspect("order:1")));
            let held = matches!(found, std::task::Poll::Ready(Ok(Some(_))));
            self.1.send(held).ok();
        }
    }
    #[redis_lock(key = "order:<id>", ttl = "60s", manager = locks, on_cancel = release)]
    async fn write(
        locks: &LockManager,
        id: u64,
        _outer: Transaction,
        inner: Transaction,
        end: bool,
    ) -> Result<(), AppError> {
        let _inner = inner;
        if end {
            return Ok(());
        }
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    let locks = LockManager::in_memory();
    for end in [true, false] {
        let (held, drops) = std::sync::mpsc::channel();
        let transaction = || Transaction(locks.clone(), held.clone());
        let done = drop_after(write(&locks, 1, transaction(), transaction(), end), 5).await;
        assert_eq!(done.is_ready(), end);
        assert_eq!(
            drops.try_iter().collect::<Vec<_>>(),
            [true, true],
            "body returned normally: {end}"
        );
        assert_eq!(take(&locks).await.release().await, ReleaseOutcome::Released);
    }
}

/// Drops a guard in this task, in another task, outside any runtime and during a panic, and waits
/// for the key to be deleted each time.
async fn drop_guard_in_every_context(server: &RedisServer, locks: &LockManager) {
    let gone = async || {
        eventually("the key is gone", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    };
    drop(take(locks).await);
    gone().await;
    let guard = take(locks).await;
    tokio::spawn(async move { drop(guard) }).await.unwrap();
    gone().await;
    let guard = take(locks).await;
    std::thread::spawn(move || drop(guard))
        .join()
        .expect("no panic outside a runtime");
    gone().await;
    let guard = take(locks).await;
    let unwound = catch_unwind(AssertUnwindSafe(move || {
        let _guard = guard;
        panic!("panic while holding a guard");
    }));
    assert!(unwound.is_err());
    gone().await;
}

/// Covers guarantee 8 (no panics).
#[tokio::test]
async fn dropped_guard_releases_its_lock_on_a_current_thread_runtime() {
    let (server, managers) = both().await;
    for locks in &managers {
        drop_guard_in_every_context(&server, locks).await;
    }
}

/// Covers guarantee 8 (no panics).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_guard_releases_its_lock_on_a_multi_thread_runtime() {
    let (server, managers) = both().await;
    for locks in &managers {
        drop_guard_in_every_context(&server, locks).await;
    }
}

/// The runtime that acquired the lock has shut down when the guard is dropped (guarantee 3).
#[test]
fn guard_dropped_after_its_runtime_shut_down_releases_its_lock() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let outer = runtime();
    let inner = runtime();
    let (server, [locks, _]) = outer.block_on(both());
    let guard = inner.block_on(take(&locks));
    drop(inner);
    drop(guard);
    outer.block_on(eventually("the key is gone", PATIENCE, async || {
        !server.exists("lock:order:1").await
    }));
}

/// Dropping a guard does not wait for an unresponsive server (guarantee 8).
#[tokio::test]
async fn dropping_a_guard_does_not_block() {
    let (server, [locks, _]) = both().await;
    let guards = [take(&locks).await, hold(locks.lock("order:2", TTL)).await];
    server.pause();
    let dropped = Instant::now();
    drop(guards);
    // A drop that waited for the server would take at least a third of the response timeout.
    assert!(dropped.elapsed() < PATIENCE / 4, "{:?}", dropped.elapsed());
    server.resume();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Covers guarantee 3 (no orphaned locks) and guarantee 5 (bounded time and memory).
#[tokio::test]
async fn ten_thousand_dropped_guards_are_all_released() {
    let _busy = one_at_a_time().await;
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let mut guards = Vec::new();
    for n in 0..10_000 {
        guards.push(hold(locks.lock(Key::verbatim(format!("order:{n}")), TTL * 10)).await);
    }
    drop(guards);
    locks.shutdown(TTL * 2).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A release is retried on a spare connection. The late `NOSCRIPT` reply to the first attempt does
/// not change the outcome (guarantee 4).
#[tokio::test]
async fn late_noscript_reply_does_not_change_the_release_outcome() {
    const KEY: &str = "lock:order:1";
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(PATIENCE / 2);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    let guard = take(&locks).await;
    server.script_flush().await;
    proxy.next_where(
        |command| command.is("EVALSHA") && command.is_script_on(KEY),
        Fault::HoldReply,
    );
    let releasing = tokio::spawn(guard.release());
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
    proxy.release();
    assert_eq!(releasing.await.unwrap(), ReleaseOutcome::Released);
}

/// The reply to a release is lost, and readers acquire the lock before the retry. The outcome is
/// `Unknown`, not a loss (guarantee 4).
#[tokio::test]
async fn retried_release_that_finds_readers_reports_unknown() {
    const KEY: &str = "lock:order:1";
    let (server, proxy, locks) = behind_a_proxy().await;
    let guard = take(&locks).await;
    proxy.next_where(|command| command.is_script_on(KEY), Fault::SwallowReply);
    let releasing = tokio::spawn(guard.release());
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
    let readers = patient().connect(&server.url()).await.unwrap();
    let _reader = hold(readers.lock("order:1", TTL).shared()).await;
    assert_eq!(releasing.await.unwrap(), ReleaseOutcome::Unknown);
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn cancelled_release_completes_in_the_background() {
    let (server, [locks, _]) = both().await;
    for polls in 1..=2 {
        let guard = take(&locks).await;
        let _ = drop_after(guard.release(), polls).await;
        assert_eq!(parse(&locks, 1, "7").await, Ok(7));
    }
    assert!(!server.exists("lock:order:1").await);
}

/// A background release logs its outcome, including a loss. A flushed script cache does not change
/// the outcome (guarantee 4).
#[tokio::test]
async fn dropped_guard_logs_the_release_outcome() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for (outcome, command) in [
        ("expired", ["DEL", "lock:expired"]),
        ("released", ["SCRIPT", "FLUSH"]),
    ] {
        let guard = hold(locks.lock(outcome, TTL)).await;
        server.call::<()>(&command).await;
        drop(guard);
        let key_events = events.for_key(outcome);
        let ended = key_events
            .wait_for(|event| !event.field("held_ms").is_empty())
            .await;
        assert_eq!(ended.field("outcome"), outcome);
    }
}
