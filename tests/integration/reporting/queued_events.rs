//! Events that wait for the reporting thread: the limit of its queue, and what `shutdown`, the end
//! of a thread, the exit and a fork do with them (guarantees 4 and 5).

use std::time::{Duration, Instant};
use std::{env, process, thread};

use fork::{Fork, fork, waitpid};
use futures_util::future::{join_all, try_join_all};
use lock_runtime::{Key, LockGuard, LockManager, OnDrop};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tests::locks::hold;
use tests::managers::patient;
use tests::process::{Process, ran_in_separate_process};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;
use tracing::Level;

use super::logger::{self, outcome};
use super::wait_until_losses_are_queued;

const TTL: Duration = Duration::from_mins(1);
/// The longest wait of the exit, or of a thread that ends.
const EXIT_LIMIT: Duration = Duration::from_millis(500);
/// More than the exit waits after a lost lease, and less than [`EXIT_LIMIT`].
const SLOW_LINE: Duration = Duration::from_millis(120);
/// A busy machine can make a single run reach a limit.
const RUNS: usize = 3;

/// Returns a lock whose key another client has overwritten, which its holder does not know.
async fn overwritten(locks: &LockManager, server: &RedisServer) -> LockGuard {
    let guard = hold(locks.lock("import", TTL)).await;
    server.set(guard.key(), "another holder").await;
    guard
}

/// Uses another manager, because the holder's own would notice the loss immediately.
async fn delete(url: &str, guard: &LockGuard) {
    let operator = patient().connect(url).await.unwrap();
    assert!(operator.remove(guard.key(), guard.token()).await.unwrap());
}

/// Returns a lock whose loss the manager's thread has found, but may not have queued yet.
async fn lost(locks: &LockManager, url: &str, key: &str) -> LockGuard {
    let lock = locks.lock(Key::verbatim(key), Duration::from_secs(3));
    let guard = hold(lock.renew()).await;
    delete(url, &guard).await;
    // The harness's timer does not exist in a forked child.
    while !guard.is_lost() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    guard
}

/// Loses and releases a lock, and returns once the event of that loss is queued.
async fn queue_a_loss(locks: &LockManager, url: &str, key: &str) {
    let guard = lost(locks, url, key).await;
    wait_until_losses_are_queued(locks).await;
    guard.release().await;
}

#[tokio::test]
async fn shutdown_waits_for_queued_events_until_its_timeout() {
    if ran_in_separate_process().await {
        return;
    }
    logger::install(Level::INFO);
    logger::set_blocked(true);
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    queue_a_loss(&locks, &server.url(), "import").await;
    locks.shutdown(SLOW_LINE).await.expect("no key remains");

    logger::set_delay(SLOW_LINE);
    logger::set_blocked(false);
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(logger::lines_with(&outcome("gone")).len(), 1);
}

#[tokio::test]
async fn shutdown_stops_waiting_for_a_logger_that_its_caller_blocks() {
    if ran_in_separate_process().await {
        return;
    }
    tracing_subscriber::fmt().init();
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let _export = std::io::stdout().lock();
    queue_a_loss(&locks, &server.url(), "export").await;
    let shutdown = tokio::time::timeout(PATIENCE, locks.shutdown(PATIENCE * 2));
    shutdown.await.expect("it still waits").unwrap();
}

#[tokio::test]
async fn shutdown_waits_for_every_event_of_a_slow_logger() {
    const LOSSES: usize = 60;
    if ran_in_separate_process().await {
        return;
    }
    logger::install(Level::INFO);
    logger::set_blocked(true);
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let hold = |key: usize| {
        locks
            .lock(Key::verbatim(key.to_string()), PATIENCE)
            .renew()
            .acquire(OnDrop::Release)
    };
    let guards = try_join_all((0..LOSSES).map(hold)).await.unwrap();
    server.flush().await;
    let are_lost = async || guards.iter().all(|guard| guard.is_lost());
    eventually("the renewals find the losses", PATIENCE, are_lost).await;
    wait_until_losses_are_queued(&locks).await;
    join_all(guards.into_iter().map(LockGuard::release)).await;
    logger::set_delay(SLOW_LINE / 4);
    logger::set_blocked(false);
    locks.shutdown(PATIENCE * 3).await.unwrap();
    assert_eq!(logger::lines_with(&outcome("gone")).len(), LOSSES);
}

/// A test can join a thread, and then look for the warning.
#[tokio::test]
async fn thread_that_ends_waits_for_the_event_of_its_release() {
    if ran_in_separate_process().await {
        return;
    }
    logger::install(Level::INFO);
    logger::set_delay(SLOW_LINE);
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    // The loss of an in-memory lock, as in another test, does not shorten the wait.
    let memory = LockManager::in_memory();
    hold(memory.lock("short", SLOW_LINE)).await.lost().await;
    for run in 1..=RUNS {
        let guard = overwritten(&locks, &server).await;
        let began = Instant::now();
        thread::spawn(|| drop(guard)).join().unwrap();
        let logged = async || logger::lines_with(&outcome("held_by_other")).len() == run;
        assert!(logged().await || began.elapsed() >= EXIT_LIMIT);
        eventually("the loss is logged", PATIENCE, logged).await;
        server.flush().await;
    }
}

#[tokio::test]
#[ignore = "entry point of a child process"]
async fn program() {
    let (Ok(case), Ok(url)) = (env::var("QUEUED_CASE"), env::var("QUEUED_URL")) else {
        return;
    };
    logger::install(Level::DEBUG);
    let locks = patient().connect(&url).await.unwrap();
    let other = hold(locks.lock("other", TTL)).await;
    if case == "slow logger" {
        logger::set_delay(SLOW_LINE);
        delete(&url, &other).await;
        println!("exiting");
        drop(other);
        process::exit(0);
    }
    logger::set_blocked(case.starts_with("blocked"));
    logger::set_delay(Duration::from_millis(15));
    let leader = if case == "blocked after the deadline" {
        let guard = hold(locks.lock("leader", Duration::from_secs(1))).await;
        eventually("the lease expires", PATIENCE, async || guard.is_lost()).await;
        guard
    } else {
        lost(&locks, &url, "leader").await
    };
    // The manager's thread reports these releases, because this runtime is not driven any more.
    match case.as_str() {
        "blocked after a renewal" => drop((leader, other)),
        "blocked after the deadline" => drop(other),
        _ => {}
    }
    println!("exiting");
    process::exit(0);
}

/// Runs [`program`] several times. Returns how long each exit took, and whether a warning was logged.
async fn exits(case: &str) -> Vec<(Duration, bool)> {
    let mut exits = Vec::new();
    for _ in 0..RUNS {
        let server = RedisServer::start().await;
        let variables = [("QUEUED_CASE", case), ("QUEUED_URL", &server.url())];
        let child = Process::of_this_test(concat!(module_path!(), "::program"), &variables);
        child.wait_for_line("exiting").await;
        let began = Instant::now();
        assert!(child.wait(PATIENCE).await.success());
        let took = began.elapsed();
        let warning = tokio::time::timeout(EXIT_LIMIT, child.wait_for_line("WARN"));
        exits.push((took, warning.await.is_ok()));
    }
    exits
}

#[tokio::test]
async fn exit_waits_for_the_events_of_releases_and_renewals() {
    for case in ["slow logger", "lost lease"] {
        let exits = exits(case).await;
        assert!(exits.iter().any(|(_, logged)| *logged), "{case}: {exits:?}");
    }
}

/// The holder's work continues beside the next holder for as long as the exit waits (guarantee 1).
#[tokio::test]
async fn blocked_logger_hardly_delays_the_exit_after_a_lost_lease() {
    for case in ["blocked after a renewal", "blocked after the deadline"] {
        let exits = exits(case).await;
        let is_prompt = |(took, _): &(Duration, bool)| *took < EXIT_LIMIT * 3 / 4;
        assert!(exits.iter().any(is_prompt), "{case}: {exits:?}");
    }
}

#[tokio::test]
async fn events_beyond_the_limit_are_counted_and_dropped() {
    const RELEASES: usize = 17_000;
    if ran_in_separate_process().await {
        return;
    }
    let recorder = DebuggingRecorder::new();
    let metrics = recorder.snapshotter();
    recorder.install().unwrap();
    logger::install(Level::DEBUG);
    logger::set_blocked(true);
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let _token = lost(&locks, &server.url(), "first").await.detach();
    logger::wait_for_a_blocked_write().await;

    for batch in 0..RELEASES / 500 {
        let lock = |n| {
            locks
                .lock(Key::verbatim(format!("{batch}:{n}")), TTL)
                .acquire(OnDrop::Release)
        };
        let guards = futures_util::future::try_join_all((0..500).map(lock)).await;
        // Outside a runtime, the releases are left to the manager's thread.
        thread::spawn(|| drop(guards.unwrap())).join().unwrap();
    }
    eventually("the releases end", PATIENCE * 3, async || {
        locks.snapshot().releasing.is_empty()
    })
    .await;
    let mut counters = metrics.snapshot().into_vec().into_iter();
    let releases = counters.find(|(key, ..)| key.key().name() == "redis_lock_releases_total");
    assert_eq!(releases.unwrap().3, DebugValue::Counter(RELEASES as u64));

    logger::set_blocked(false);
    locks.shutdown(PATIENCE * 10).await.unwrap();
    let notice = logger::wait_for(&outcome("events_dropped")).await;
    let logged = logger::lines_with(&outcome("released")).len();
    let dropped = format!("dropped={}\n", RELEASES - logged);
    assert!(logged > 10_000 && notice.ends_with(&dropped), "{notice}");
}

#[tokio::test]
async fn forked_child_logs_although_its_parent_is_blocked() {
    if ran_in_separate_process().await {
        return;
    }
    logger::install(Level::INFO);
    logger::set_blocked(true);
    let server = RedisServer::start().await;
    let url = server.url();
    let locks = patient().connect(&url).await.unwrap();
    let _lost = lost(&locks, &url, "parent").await;
    logger::wait_for_a_blocked_write().await;

    let child = move || {
        logger::set_blocked(false);
        Runtime::new().unwrap().block_on(async {
            let locks = patient().connect(&url).await.unwrap();
            queue_a_loss(&locks, &url, "child").await;
            locks.shutdown(PATIENCE).await.unwrap();
            assert_eq!(logger::lines_with(&outcome("gone")).len(), 1);
        });
    };
    let status = spawn_blocking(|| match fork().unwrap() {
        Fork::Parent(id) => waitpid(id).unwrap(),
        Fork::Child => process::exit(thread::spawn(child).join().is_err().into()),
    });
    assert_eq!(status.await.unwrap(), 0);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn managers_thread_logs_directly_if_no_thread_can_be_started() {
    use tests::thread_limit::{NoMoreThreads, ran_with_large_stacks};

    if ran_with_large_stacks().await {
        return;
    }
    logger::install(Level::INFO);
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let lock = locks.lock("import", Duration::from_secs(3));
    let guard = hold(lock.renew()).await;
    let _no_more_threads = NoMoreThreads::begin();
    server.del(guard.key()).await;
    let line = logger::wait_for(&outcome("gone")).await;
    assert!(line.contains("lock-runtime"), "{line}");
}
