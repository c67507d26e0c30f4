//! Losing a lease: how soon it is noticed, and what the body and its caller see.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use lock_runtime::{
    LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind, redis_lock,
};
use tests::events::{self, Event};
use tests::locks::{hold, without_long_timers};
use tests::managers::{behind_a_proxy, both, patient, patient_behind_a_proxy};
use tests::monitor::Monitor;
use tests::process::{Process, ran_in_separate_process};
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::mpsc;

const TTL: Duration = Duration::from_mins(1);

#[derive(Debug)]
enum AppError {
    Lost(Duration),
    Body,
    Other,
}

impl From<LockError> for AppError {
    fn from(error: LockError) -> Self {
        error.held().map_or(Self::Other, Self::Lost)
    }
}

/// Observations that a body records for the test.
#[derive(Clone, Default)]
struct Observations {
    /// How often the body was polled after its lease was lost.
    late_polls: Arc<AtomicUsize>,
    dropped: Arc<AtomicBool>,
}

struct SetsOnDrop(Arc<AtomicBool>);

impl Drop for SetsOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs forever, and wakes every millisecond.
#[redis_lock(key = "order:<id>", ttl = ttl, on_lost = cancel, manager = locks, lease = lock)]
async fn run_until_cancelled(
    locks: &LockManager,
    id: u64,
    ttl: Duration,
    observed: Observations,
    began: mpsc::UnboundedSender<String>,
) -> Result<(), AppError> {
    let _on_drop = SetsOnDrop(observed.dropped);
    began.send(lock.token().to_owned()).ok();
    let mut steps = tokio::time::interval(Duration::from_millis(1));
    std::future::poll_fn(|cx| {
        if lock.is_lost() {
            observed.late_polls.fetch_add(1, Ordering::SeqCst);
        }
        while steps.poll_tick(cx).is_ready() {}
        Poll::Pending
    })
    .await
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test]
async fn on_lost_cancel_stops_polling_the_body_at_the_local_deadline() {
    let check = async |locks: &LockManager| {
        let observed = Observations::default();
        let (began, _tokens) = mpsc::unbounded_channel();
        let ttl = Duration::from_secs(3);
        let started = Instant::now();
        let error = run_until_cancelled(locks, 1, ttl, observed.clone(), began)
            .await
            .unwrap_err();
        let took = started.elapsed();
        assert!(
            observed.dropped.load(Ordering::SeqCst),
            "the body must be dropped before the call returns"
        );
        let AppError::Lost(held) = error else {
            panic!("{error:?}")
        };
        // `held` is at most `took`, because it is measured from the reply to the acquisition,
        // whereas the local deadline is measured from the request.
        assert!(held <= took, "{held:?} of {took:?}");
        // The deadline is 3 s minus the drift margin of 32 ms.
        assert!((2_950..8_000).contains(&took.as_millis()), "{took:?}");
        // Allow one late poll, because the deadline can pass between the library's clock check and
        // its poll of the body.
        let late_polls = observed.late_polls.load(Ordering::SeqCst);
        assert!(
            late_polls <= 1,
            "polled {late_polls} times after its deadline"
        );
        // No key is left behind, so the next caller acquires the lock.
        let next = hold(
            locks
                .lock("order:1", Duration::from_secs(30))
                .wait(PATIENCE),
        )
        .await;
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    };
    let (_server, [redis, memory]) = both().await;
    tokio::join!(check(&redis), check(&memory));
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test(start_paused = true)]
async fn body_is_cancelled_exactly_at_the_deadline() {
    events::enable_callsites();
    let locks = LockManager::in_memory();
    let observed = Observations::default();
    let (began, _tokens) = mpsc::unbounded_channel();
    let started = tokio::time::Instant::now();
    let error = run_until_cancelled(&locks, 1, Duration::from_secs(30), observed.clone(), began)
        .await
        .unwrap_err();
    assert_eq!(
        observed.late_polls.load(Ordering::SeqCst),
        0,
        "the body was polled at its deadline"
    );
    let AppError::Lost(held) = error else {
        panic!("{error:?}")
    };
    // The deadline is 30 s minus 1% and 2 ms.
    for time in [held, started.elapsed()] {
        assert!((29_698..29_702).contains(&time.as_millis()), "{time:?}");
    }
}

/// Covers guarantee 4 (accurate errors).
mod detection {
    use super::*;

    /// Asserts that a body with `on_lost = cancel` is cancelled when `lose` takes its key away.
    async fn assert_body_is_cancelled(lose: impl AsyncFn(&RedisServer)) {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let monitor = Monitor::attach(&server);
        let observed = Observations::default();
        let (began, mut tokens) = mpsc::unbounded_channel();
        let call = tokio::spawn({
            let locks = locks.clone();
            let observed = observed.clone();
            async move { run_until_cancelled(&locks, 1, TTL, observed, began).await }
        });
        tokens.recv().await.unwrap();
        // Wait until the holder watches its key. When the body first returns `Pending`, the holder
        // checks the key once and subscribes to its changes.
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        drop(monitor);
        lose(&server).await;
        let error = without_long_timers(call).await.unwrap().unwrap_err();
        std::assert_matches!(error, AppError::Lost(_), "{error:?}");
        assert!(observed.dropped.load(Ordering::SeqCst));
    }

    /// Waits until the holder checks its key in Redis.
    async fn wait_for_key_check(proxy: &Proxy, lost: impl Future<Output = ()>) {
        tokio::select! {
            () = lost => panic!("lost() completed while the lock was held"),
            _ = proxy.wait_for_where(|command| command.is_script_on("lock:order:1")) => {}
        }
    }

    #[tokio::test]
    async fn deleting_the_key_cancels_the_body() {
        assert_body_is_cancelled(async |server| assert!(server.del("lock:order:1").await)).await;
    }

    #[tokio::test]
    async fn overwriting_the_key_cancels_the_body() {
        assert_body_is_cancelled(async |server| {
            server
                .set_px("lock:order:1", "another holder", 60_000)
                .await;
        })
        .await;
    }

    #[tokio::test]
    async fn flushing_the_server_cancels_the_body() {
        assert_body_is_cancelled(async |server| server.flush().await).await;
    }

    /// `allkeys-random` evicts a lock like any other key (guarantee 4).
    #[tokio::test]
    async fn evicting_the_key_cancels_the_body() {
        assert_body_is_cancelled(async |server| {
            server
                .config_set("maxmemory-policy", "allkeys-random")
                .await;
            server.config_set("maxmemory", "1").await;
            // With `maxmemory` at 1 byte, memory always exceeds the limit, so this write makes
            // Redis evict every key.
            let _ = server.try_call::<String>(&["SET", "filler", "x"]).await;
            eventually("the key is evicted", PATIENCE, async || {
                !server.exists("lock:order:1").await
            })
            .await;
        })
        .await;
    }

    #[tokio::test]
    async fn awaiting_lease_loss_detects_a_deleted_key_without_polling() {
        let (server, proxy, locks) = patient_behind_a_proxy().await;
        let guard = hold(locks.lock("order:1", TTL)).await;
        drop(proxy.take_commands());
        let mut lost = Box::pin(guard.lost());
        wait_for_key_check(&proxy, &mut lost).await;
        assert!(
            tokio::time::timeout(Duration::from_millis(100), &mut lost)
                .await
                .is_err()
        );
        let sent: Vec<_> = proxy
            .take_commands()
            .iter()
            .map(ToString::to_string)
            .collect();
        let [tracking, check] = &sent[..] else {
            panic!("expected CLIENT TRACKING and one check: {sent:?}")
        };
        assert_eq!(tracking, "CLIENT TRACKING ON");
        let end = format!(" 1 lock:order:1 {}", guard.token());
        assert!(
            check.starts_with("EVALSHA ") && check.ends_with(&end),
            "{check}"
        );
        server.del("lock:order:1").await;
        without_long_timers(lost).await;
        assert!(guard.is_lost() && guard.remaining().is_zero());
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    }

    /// A closed connection does not mean that the lease is lost. The holder watches its key again
    /// on the next connection.
    #[tokio::test]
    async fn deletion_is_detected_after_a_reconnect() {
        let (server, proxy, locks) = behind_a_proxy().await;
        let guard = hold(locks.lock("order:1", TTL)).await;
        let mut lost = Box::pin(guard.lost());
        wait_for_key_check(&proxy, &mut lost).await;
        assert!(
            tokio::time::timeout(Duration::from_millis(50), &mut lost)
                .await
                .is_err()
        );
        drop(proxy.take_commands());
        proxy.cut();
        wait_for_key_check(&proxy, &mut lost).await;
        server.del("lock:order:1").await;
        without_long_timers(lost).await;
    }

    /// While the server is down, the holder retries checking its key with backoff, but `lost()`
    /// still completes at the local deadline.
    #[tokio::test]
    async fn awaiting_lease_loss_returns_at_the_local_deadline_if_redis_is_down() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", Duration::from_secs(3))).await;
        server.kill().await;
        let mut lost = Box::pin(guard.lost());
        if tokio::time::timeout(guard.remaining(), &mut lost)
            .await
            .is_err()
        {
            // The deadline has passed, so `lost()` must not wait for the end of a backoff pause.
            without_long_timers(lost).await;
        }
        assert!(guard.is_lost());
    }

    /// If the server stops replying, the lease stays valid until its local deadline. `lost()`
    /// completes then, without waiting for the reply to its key check (guarantees 4 and 5).
    #[tokio::test]
    async fn awaiting_lease_loss_returns_at_the_local_deadline_if_redis_stalls() {
        let server = RedisServer::start().await;
        let locks = patient()
            .response_timeout(PATIENCE * 60)
            .connect(&server.url())
            .await
            .unwrap();
        let guard = hold(locks.lock("order:1", Duration::from_secs(3))).await;
        let deadline = std::time::Instant::now() + guard.remaining();
        server.pause();
        tokio::time::timeout(PATIENCE * 2, guard.lost())
            .await
            .expect("lost() completes long before the response timeout");
        // Allow 100 ms, because a lease reads two clocks at slightly different times.
        assert!(
            guard.is_lost() && std::time::Instant::now() + Duration::from_millis(100) >= deadline
        );
    }
}

#[redis_lock(key = "order:<id>", ttl = "3s", manager = locks, lease = lock)]
async fn outlive_lease(locks: &LockManager, id: u64, ok: bool) -> Result<bool, AppError> {
    tokio::time::sleep(Duration::from_millis(3_100)).await;
    if ok {
        Ok(lock.is_lost())
    } else {
        Err(AppError::Body)
    }
}

/// With the default `on_lost = continue`, the call returns the body's result, even an `Err`, and
/// the loss is logged (guarantee 4).
#[tokio::test]
async fn on_lost_continue_returns_the_bodys_result_and_logs_the_loss() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let check = async |locks: &LockManager| {
        let (succeeds, fails) = tokio::join!(
            outlive_lease(locks, 77, true),
            outlive_lease(locks, 78, false)
        );
        assert!(succeeds.unwrap(), "is_lost() must be true in the body");
        std::assert_matches!(fails, Err(AppError::Body), "{fails:?}");
    };
    let (_server, [redis, memory]) = both().await;
    tokio::join!(check(&redis), check(&memory));
    for key in ["order:77", "order:78"] {
        let reported = events.for_key(key).events();
        let expired = reported
            .iter()
            .filter(|event| event.field("outcome") == "expired");
        assert_eq!(expired.count(), 2, "{key}: expected one event per backend");
    }
}

/// A grant that arrives after its lease has expired is rejected and cleaned up (guarantees 1 and
/// 3).
#[tokio::test]
async fn acquisition_confirmed_after_its_ttl_fails_and_leaves_no_key() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    // The test makes the key outlast its lease, so that only the cleanup can delete it.
    let monitor = Monitor::attach(&server);
    proxy.next("SET", Fault::HoldReply);
    let call = tokio::spawn(
        locks
            .lock("order:1", Duration::from_millis(300))
            .acquire(OnDrop::Release),
    );
    let request = monitor.wait_for(|command| command.is("SET")).await;
    let is_absent = async || !server.exists("lock:order:1").await;
    eventually("the lease expires", PATIENCE, is_absent).await;
    let token = &request.args[2];
    server.set_px("lock:order:1", token, 600_000).await;
    proxy.release();
    let error = call.await.unwrap().unwrap_err();
    assert_eq!(error.store_error().unwrap().kind(), StoreErrorKind::TooLate);
    eventually("the cleanup releases the token", PATIENCE, is_absent).await;

    // The next call does not get `Busy` either. With a delayed reply, the key has expired when the
    // reply arrives. With a delayed request, the key still exists.
    for fault in [
        Fault::DelayReply(Duration::from_millis(400)),
        Fault::DelayRequest(Duration::from_millis(400)),
    ] {
        // Match the acquire request by its ttl, whichever command it uses.
        proxy.next_where(
            |command| command.words().iter().any(|word| word == "300"),
            fault,
        );
        let error = locks
            .lock("order:1", Duration::from_millis(300))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let Some(cause) = error.store_error() else {
            panic!("{error}")
        };
        assert_eq!(cause.kind(), StoreErrorKind::TooLate, "{error}");
        let next = locks
            .lock("order:1", Duration::from_secs(30))
            .acquire(OnDrop::Release)
            .await;
        let next = next.expect("an abandoned token does not block the next call");
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A reader is notified when its read lock is lost, but does not check the key after every change
/// by other readers (guarantee 5).
#[tokio::test]
async fn reader_awaiting_lease_loss_limits_how_often_it_checks_the_key() {
    const WATCHERS: usize = 10;
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let watching = patient().connect(&proxy.url()).await.unwrap();
    let others = patient().connect(&server.url()).await.unwrap();
    let mut watchers = Vec::new();
    for _ in 0..WATCHERS {
        let guard = hold(watching.lock("report", TTL).shared()).await;
        watchers.push(tokio::spawn(async move { guard.lost().await }));
    }
    proxy.take_commands();
    let began = Instant::now();
    let mut changes = 0;
    while changes < 200 || began.elapsed() < Duration::from_millis(500) {
        hold(others.lock("report", TTL).shared())
            .await
            .release()
            .await;
        changes += 2;
    }
    let checks = proxy.commands().len();
    let max_checks = WATCHERS * (2 + usize::try_from(began.elapsed().as_millis() / 50).unwrap());
    assert!(
        checks <= max_checks,
        "{checks} checks for {changes} changes in {:?}",
        began.elapsed()
    );
    server.del("lock:report").await;
    for watcher in watchers {
        tokio::time::timeout(PATIENCE, watcher)
            .await
            .expect("the reader detects the loss")
            .unwrap();
    }
}

/// If another client has overwritten the token with a long value, the holder reports the value but
/// fetches only its beginning (guarantee 4).
mod foreign_value {
    use super::*;

    const LENGTH: usize = (1 << 20) + 1;
    /// The most bytes that the server may send. This is far less than `LENGTH`, but leaves room for
    /// other traffic, such as the background thread's handshake.
    const MAX_BYTES: u64 = 4_096;

    /// Stores a value of `LENGTH` bytes that starts with `beginning`.
    async fn overwrite(server: &RedisServer, key: &str, beginning: &str) {
        server.set(key, beginning).await;
        let _: usize = server
            .call(&["SETRANGE", key, &(LENGTH - 1).to_string(), "x"])
            .await;
    }

    /// Connects through the proxy, which counts the bytes. The response timeout outlasts the test,
    /// because the outcome of a release that is resent is unknown.
    async fn connect_through(proxy: &Proxy) -> LockManager {
        patient()
            .response_timeout(Duration::from_secs(3_600))
            .connect(&proxy.url())
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn release_logs_only_the_start_of_a_long_value_that_replaced_its_token() {
        if ran_in_separate_process().await {
            return;
        }
        let events = events::global();
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = connect_through(&proxy).await;
        for (several, beginning) in [
            (false, format!("x{}", "é".repeat(300))),
            (true, "é".repeat(300)),
        ] {
            let (key, other) = if several {
                ("foreign:b", "foreign:c")
            } else {
                ("foreign:a", "foreign:a")
            };
            let guard = hold(locks.lock_all([key, other], Duration::from_mins(1))).await;
            overwrite(&server, &format!("lock:{key}"), &beginning).await;
            let before = proxy.bytes_from_server();
            assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
            assert!(
                proxy.bytes_from_server() - before < MAX_BYTES,
                "{} bytes",
                proxy.bytes_from_server() - before
            );
            let about = events.for_key(&format!("lock:{key}"));
            let reported = about
                .wait_for(|event| event.field("outcome") == "held_by_other")
                .await;
            let found = reported.field("found");
            // The excerpt ends at a character boundary: it has 255 bytes if the limit of 256 would
            // split a character.
            let shown = if several {
                "é".repeat(128)
            } else {
                format!("x{}", "é".repeat(127))
            };
            assert_eq!(found, format!("{shown}… (the beginning of {LENGTH} bytes)"));
        }
    }

    #[tokio::test]
    async fn detecting_an_overwritten_key_does_not_fetch_the_whole_value() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = connect_through(&proxy).await;
        let guard = hold(locks.lock("order:1", Duration::from_mins(1))).await;
        overwrite(&server, "lock:order:1", "é").await;
        let before = proxy.bytes_from_server();
        tokio::time::timeout(PATIENCE, guard.lost())
            .await
            .expect("the holder detects the loss");
        assert!(
            proxy.bytes_from_server() - before < MAX_BYTES,
            "{} bytes",
            proxy.bytes_from_server() - before
        );
    }

    /// Tokens are compared in full, even if they are long and differ only in the last byte.
    #[tokio::test]
    async fn long_tokens_are_compared_to_the_last_byte() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let builder = patient().owner("上".repeat(200));
        let locks = builder.connect(&proxy.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", Duration::from_mins(1))).await;
        assert_eq!(
            guard.token().len(),
            128 * "上".len() + 37,
            "128 characters of the owner are kept"
        );
        let mut lost = Box::pin(guard.lost());
        tokio::select! {
            () = &mut lost => panic!("lost() completed while the lock was held"),
            _ = proxy.wait_for_where(|command| command.words().contains(&"lock:order:1".to_owned())
                && !command.is("SET")) => {}
        }
        let mut other = guard.token().to_owned();
        let other_end = if other.pop() == Some('0') { '1' } else { '0' };
        other.push(other_end);
        server.set_px("lock:order:1", &other, 60_000).await;
        tokio::time::timeout(PATIENCE, lost)
            .await
            .expect("the holder detects the loss");
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(server.get("lock:order:1").await, Some(other));
    }

    #[tokio::test(start_paused = true)]
    async fn in_memory_release_logs_only_the_start_of_the_next_holders_long_token() {
        if ran_in_separate_process().await {
            return;
        }
        let events = events::global();
        let locks = LockManager::builder()
            .owner("上".repeat(200))
            .build_in_memory();
        let take = || {
            locks
                .lock("foreign:d", Duration::from_secs(1))
                .acquire(OnDrop::Release)
        };
        let stale = take().await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let next = take().await.unwrap();
        assert_eq!(stale.release().await, ReleaseOutcome::NotHeld);
        let reported = events.for_key("lock:foreign:d");
        let reported = reported
            .wait_for(|event| event.field("outcome") == "held_by_other")
            .await;
        let length = next.token().len();
        assert_eq!(
            reported.field("found"),
            format!("{}… (the beginning of {length} bytes)", "上".repeat(85))
        );
    }
}

/// A process that is paused for longer than its lease detects the loss when it resumes (guarantees
/// 1 and 4).
mod paused_process {
    use super::*;

    const URL: &str = "LOCK_RUNTIME_TEST_PAUSED";

    #[tokio::test]
    #[ignore = "entry point of a child process"]
    async fn child_process_entry_point() {
        let Ok(url) = std::env::var(URL) else { return };
        let locks = patient().connect(&url).await.unwrap();
        let (began, mut tokens) = mpsc::unbounded_channel();
        let call = tokio::spawn(async move {
            run_until_cancelled(
                &locks,
                1,
                Duration::from_secs(4),
                Observations::default(),
                began,
            )
            .await
        });
        println!("began {}", tokens.recv().await.unwrap());
        match call.await.unwrap() {
            Err(AppError::Lost(held)) => println!("lost after {} ms", held.as_millis()),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn paused_process_detects_the_loss_on_resume() {
        let server = RedisServer::start().await;
        let child = Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(URL, &server.url())],
        );
        child.wait_for_line("began").await;
        child.pause();
        eventually("the child's key expires", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let next = hold(locks.lock("order:1", Duration::from_mins(1))).await;
        child.resume();
        child.wait_for_line("lost after").await;
        assert!(child.wait(PATIENCE).await.success());
        assert_eq!(
            server.get("lock:order:1").await.as_deref(),
            Some(next.token()),
            "the resumed process changed the next holder's key"
        );
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    }
}

mod renewal_timeout {
    use super::*;
    use lock_runtime::LockErrorKind;

    #[redis_lock(key = "order:<id>", ttl = "12s", renew, on_lost = cancel, manager = locks)]
    async fn renewed(locks: &LockManager, proxy: &Proxy, id: u64) -> Result<(), LockError> {
        proxy.replies(tests::proxy::Flow::Swallow);
        std::future::pending().await
    }

    /// The `Lost` error and the logged event include the last renewal error, even if it is the
    /// local deadline that cancels the body (guarantee 4).
    #[tokio::test]
    async fn lost_lease_error_reports_the_renewal_timeout_as_its_cause() {
        if ran_in_separate_process().await {
            return;
        }
        let recorder = events::global();
        let (_server, proxy, locks) = behind_a_proxy().await;
        let error = renewed(&locks, &proxy, 7).await.unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Lost);
        assert_eq!(
            error.store_error().map(lock_runtime::StoreError::kind),
            Some(StoreErrorKind::Timeout)
        );
        assert!(
            error
                .to_string()
                .contains("it could not be renewed before its local deadline: no response"),
            "{error}"
        );
        let lost = recorder.wait_for(|event| {
            event.field("outcome") == "not_renewed" && event.field("key") == "lock:order:7"
        });
        assert!(lost.await.field("error").contains("no response within"));
    }
}

/// When a holder detects its loss, waiters in the same process proceed without waiting for the ttl
/// (guarantees 4 and 10).
mod local_waiters {
    use super::*;

    async fn assert_waiter_proceeds(
        detect_loss: impl AsyncFnOnce(&lock_runtime::Lease, &RedisServer),
    ) {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", TTL)).await;
        let waiter = tokio::spawn(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        tokio::task::yield_now().await;
        detect_loss(&guard, &server).await;
        assert!(guard.is_lost());
        let next = tokio::time::timeout(PATIENCE, waiter)
            .await
            .expect("the waiter proceeds before the ttl has elapsed");
        let next = next.unwrap().unwrap();
        assert_eq!(
            server.get("lock:order:1").await.as_deref(),
            Some(next.token())
        );
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    }

    #[tokio::test]
    async fn waiter_proceeds_after_a_failed_extension() {
        assert_waiter_proceeds(async |lease, server| {
            server.del("lock:order:1").await;
            assert!(
                lease
                    .extend(TTL)
                    .await
                    .as_ref()
                    .is_err_and(|error| error.kind() == LockErrorKind::Lost)
            );
        })
        .await;
    }

    #[tokio::test]
    async fn waiter_proceeds_after_a_deletion_notification() {
        assert_waiter_proceeds(async |lease, server| {
            tokio::join!(lease.lost(), async { server.del("lock:order:1").await });
        })
        .await;
    }
}

/// Covers guarantee 4 (accurate errors).
mod logging {
    use super::*;

    fn losses(reported: &[Event]) -> Vec<&str> {
        let lost = reported
            .iter()
            .filter(|event| event.message.starts_with("lock was lost"));
        lost.inspect(|event| assert_eq!(event.level, tracing::Level::WARN))
            .map(|event| event.field("outcome"))
            .collect()
    }

    /// Either `lost()` or the renewal logs the loss, whichever detects it first.
    #[tokio::test]
    async fn loss_of_a_renewed_lease_is_logged_once() {
        if ran_in_separate_process().await {
            return;
        }
        let events = events::global();
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let ttl = Duration::from_secs(3);
        let guard = hold(locks.lock("once:renewed", ttl).renew()).await;
        tokio::join!(guard.lost(), async {
            server.del("lock:once:renewed").await
        });
        // Wait for the renewal of a second lease. One task renews both leases, so by then it has
        // handled the lost lease, and would have logged any duplicate event.
        let monitor = Monitor::attach(&server);
        let later = hold(locks.lock("once:later", ttl).renew()).await;
        monitor
            .wait_for(|command| command.is_script_on("lock:once:later"))
            .await;
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        later.release().await;
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(losses(&events.for_key("once:renewed").events()), ["gone"]);
    }

    #[redis_lock(key = "once:<what>", ttl = "3s", on_lost = cancel, manager = locks)]
    async fn run_until_cancelled(locks: &LockManager, what: &str) -> Result<(), LockError> {
        std::future::pending().await
    }

    #[tokio::test]
    async fn cancellation_at_the_deadline_is_logged_once() {
        if ran_in_separate_process().await {
            return;
        }
        let events = events::global();
        let is_reported_once = async |locks: &LockManager, what: &str| {
            let reported = run_until_cancelled(locks, what).await;
            assert!(
                reported
                    .as_ref()
                    .is_err_and(|error| error.kind() == LockErrorKind::Lost),
                "{reported:?}"
            );
            locks.shutdown(PATIENCE).await.unwrap();
            assert_eq!(
                losses(&events.for_key(&format!("once:{what}")).events()),
                ["deadline"],
                "{what}"
            );
        };
        let (_server, [redis, memory]) = both().await;
        tokio::join!(
            is_reported_once(&redis, "on-a-server"),
            is_reported_once(&memory, "in-memory")
        );
    }
}

/// A cancelled body is dropped before the release, so its rollback cannot overlap the next holder
/// (guarantee 1).
#[tokio::test(start_paused = true)]
async fn cancelled_body_is_dropped_before_the_release() {
    struct Rollback<'a>(&'a LockManager);

    impl Drop for Rollback<'_> {
        fn drop(&mut self) {
            assert_eq!(
                self.0.snapshot().held.len(),
                1,
                "the lock was released before the body was dropped"
            );
        }
    }

    #[redis_lock(key = "order:1", ttl = "10s", on_lost = cancel, manager = locks)]
    async fn hangs(locks: &LockManager) -> Result<(), LockError> {
        let _rollback = Rollback(locks);
        std::future::pending().await
    }

    assert_eq!(
        hangs(&LockManager::in_memory()).await.unwrap_err().kind(),
        LockErrorKind::Lost
    );
}
