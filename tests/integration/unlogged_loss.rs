//! If no logger records the loss of a lock, one line on standard error reports it (guarantee 4).

use std::future::pending;
use std::process::{Output, Stdio};
use std::time::Duration;
use std::{env, fs, io};

use futures_util::FutureExt as _;
use lock_runtime::{Key, LockError, LockManager, ReleaseOutcome, redis_lock};
use tests::locks::hold;
use tests::managers::patient;
use tests::process::{ONE_TEST_PASSED, Process};
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::process::Command;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt, registry};

const TTL: Duration = Duration::from_secs(30);
/// The functions that lose their lock.
const LOSSES: [&str; 5] = ["overrun", "takeover", "cancelled", "renewed", "background"];

#[redis_lock(key = Key::verbatim(key), ttl = "1s", manager = locks)]
async fn overrun(locks: &LockManager, key: &str) -> Result<(), LockError> {
    eventually("the key expires", PATIENCE, async || {
        locks.inspect(key).await.unwrap().is_none()
    })
    .await;
    Ok(())
}

#[redis_lock(key = Key::verbatim(key), ttl = TTL, manager = locks)]
async fn takeover(locks: &LockManager, key: &str, server: &RedisServer) -> Result<(), LockError> {
    server.set(&format!("lock:{key}"), "another holder").await;
    Ok(())
}

/// Stops at its local deadline while its key is intact, so its release reports nothing.
#[redis_lock(key = Key::verbatim(key), ttl = "1s", manager = locks, lease = lease, on_lost = cancel)]
async fn cancelled(locks: &LockManager, key: &str, server: &RedisServer) -> Result<(), LockError> {
    server.call::<i64>(&["EXPIRE", lease.key(), "60"]).await;
    pending().await
}

/// The manager's thread finds this loss.
#[redis_lock(key = Key::verbatim(key), ttl = "1s", manager = locks, lease = lease, renew)]
async fn renewed(locks: &LockManager, key: &str, server: &RedisServer) -> Result<(), LockError> {
    server.call::<i64>(&["DEL", lease.key()]).await;
    eventually("a renewal fails", PATIENCE, async || lease.is_lost()).await;
    Ok(())
}

#[redis_lock(key = Key::verbatim(key), ttl = TTL, manager = locks, lease = lease, release = background)]
async fn background(locks: &LockManager, key: &str) -> Result<(), LockError> {
    locks.remove(key, lease.token()).await.map(drop)
}

/// A logger of the `log` crate that prints the records of one target.
struct LogTarget(String);

impl log::Log for LogTarget {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.target() == self.0 {
            println!("{} {}", record.level(), record.args());
        }
    }

    fn flush(&self) {}
}

/// Installs a logger that writes to standard output.
fn install_logger(logger: &str) {
    let (kind, filter) = logger.split_once(' ').unwrap_or((logger, ""));
    let targets = |filter: &str| filter.parse::<Targets>().unwrap();
    match kind {
        "none" => {}
        "global" => registry().with(fmt::layer()).with(targets(filter)).init(),
        // The second layer enables every event, and records none.
        "per-layer" => registry()
            .with(fmt::layer().with_filter(targets(filter)))
            .with(tracing_subscriber::layer::Identity::new())
            .init(),
        "log" => {
            log::set_logger(Box::leak(Box::new(LogTarget(filter.to_owned())))).unwrap();
            log::set_max_level(log::LevelFilter::Warn);
        }
        _ => panic!("unknown logger {logger}"),
    }
}

#[tokio::test]
#[ignore = "entry point of a child process"]
async fn service() {
    let (Ok(logger), Ok(case)) = (env::var("LOSS_LOGGER"), env::var("LOSS_CASE")) else {
        return;
    };
    install_logger(&logger);
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let call = async |key| match case.as_str() {
        "overrun" => overrun(&locks, key).await.unwrap(),
        "takeover" => takeover(&locks, key, &server).await.unwrap(),
        "cancelled" => drop(cancelled(&locks, key, &server).await.unwrap_err()),
        "renewed" => renewed(&locks, key, &server).await.unwrap(),
        "background" => background(&locks, key).await.unwrap(),
        "in memory" => overrun(&LockManager::in_memory(), key).await.unwrap(),
        "no loss" => drop(hold(locks.lock(key, TTL)).await),
        "unknown" => {
            let guard = hold(locks.lock(key, TTL)).await;
            let key = guard.key().to_owned();
            proxy.next_where(move |command| command.is_script_on(&key), Fault::CutReply);
            assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
        }
        "locked standard error" => {
            let _locked = io::stderr().lock();
            let ttl = Duration::from_secs(3);
            let bystander = hold(locks.lock("bystander", ttl).renew()).await;
            renewed(&locks, key, &server).await.unwrap();
            assert!(tokio::time::timeout(ttl, bystander.lost()).await.is_err());
            assert_eq!(bystander.release().await, ReleaseOutcome::Released);
        }
        _ => panic!("unknown case {case}"),
    };
    if case.starts_with("exit") {
        let guard = hold(locks.lock("import", Duration::from_secs(1))).await;
        eventually("the lease expires", PATIENCE, async || guard.is_lost()).await;
        proxy.replies(Flow::Hold);
        if case == "exit during the release" {
            assert!(guard.release().now_or_never().is_none());
        }
        return;
    }
    Box::pin(call("customer-17")).await;
    Box::pin(call("customer-18")).await;
    locks.shutdown(PATIENCE).await.unwrap();
}

/// Runs [`service`], and returns its standard output and standard error.
async fn run_with(logger: &str, case: &str, stderr: Stdio) -> (String, String) {
    let child = Command::new(env::current_exe().unwrap())
        .args(["unlogged_loss::service", "--exact", "--ignored"])
        .arg("--show-output")
        .envs([("LOSS_LOGGER", logger), ("LOSS_CASE", case)])
        .stdout(Stdio::piped())
        .stderr(stderr)
        .spawn();
    let Output { stdout, stderr, .. } = child.unwrap().wait_with_output().await.unwrap();
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(stdout.contains(ONE_TEST_PASSED), "{case}: {stdout}{stderr}");
    (stdout, stderr)
}

async fn run(logger: &str, case: &str) -> (String, String) {
    run_with(logger, case, Stdio::piped()).await
}

async fn assert_one_line(logger: &str, function: &str) {
    let (_, stderr) = run(logger, function).await;
    assert_eq!(stderr.lines().count(), 1, "{logger}, {function}: {stderr}");
    assert!(stderr.contains(&format!("::{function} ")), "{stderr}");
    assert!(stderr.contains("lock_runtime=warn"), "{stderr}");
    // Both the key and the token have digits.
    assert!(!stderr.contains(char::is_numeric), "{stderr}");
}

#[tokio::test]
async fn each_kind_of_loss_is_reported_once_without_a_logger() {
    for function in LOSSES {
        assert_one_line("none", function).await;
    }
}

#[tokio::test]
async fn loss_is_reported_once_if_a_filter_hides_its_warning() {
    for logger in [
        "global my_app=debug",
        "global error",
        "per-layer my_app=debug",
        "log my_app",
    ] {
        for function in ["takeover", "cancelled"] {
            assert_one_line(logger, function).await;
        }
    }
}

#[tokio::test]
async fn recorded_loss_is_not_reported_again() {
    for logger in [
        "global my_app=debug,lock_runtime=warn",
        "per-layer warn",
        "log lock_runtime",
    ] {
        for (function, outcome) in [("takeover", "held_by_other"), ("cancelled", "deadline")] {
            let (log, stderr) = run(logger, function).await;
            assert!(log.contains(outcome), "{logger}: {log}");
            assert_eq!(stderr, "", "{logger}, {function}");
        }
    }
}

#[tokio::test]
async fn nothing_is_written_unless_a_lock_in_redis_is_lost() {
    for case in ["no loss", "unknown", "in memory"] {
        assert_eq!(run("none", case).await.1, "", "{case}");
    }
}

/// The exit does not wait for the release of a lost lease.
#[tokio::test]
async fn overrun_is_reported_even_if_the_program_ends_before_its_release() {
    for case in ["exit", "exit during the release"] {
        let (_, stderr) = run("none", case).await;
        assert!(stderr.contains(file!()), "{case}: {stderr}");
    }
}

/// Runs `bin/short_program.rs`, overwrites its key before it drops its guard, and returns its
/// standard error.
async fn overwrite_before_the_end(ending: &str) -> String {
    let server = RedisServer::start().await;
    let errors = tempfile::NamedTempFile::new().unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_short-program"));
    command.args([&server.url(), "current_thread", ending]);
    let program = Process::spawn_interactive(command.stderr(errors.reopen().unwrap())).unwrap();
    let written = || fs::read_to_string(errors.path()).unwrap();
    program.wait_for_line("ready").await;
    server.set("lock:import", "another holder").await;
    program.write_line("");
    if ending == "old-release" {
        // The program blocks its runtime, so the manager's thread sends another copy of the release.
        eventually("the loss is reported", PATIENCE / 2, async || {
            !written().is_empty()
        })
        .await;
        program.write_line("");
    }
    assert!(program.wait(PATIENCE).await.success());
    written()
}

/// The runtime has not written the release, which therefore cannot have deleted the key. On a busy
/// machine, a single run may reach the limit of the exit.
#[tokio::test]
async fn overwritten_key_is_reported_if_the_guard_is_dropped_at_the_end_of_main() {
    let mut errors = String::new();
    for _ in 0..3 {
        errors += &overwrite_before_the_end("guard").await;
    }
    assert!(errors.contains("lost its lock"), "{errors}");
}

#[tokio::test]
async fn overwritten_key_is_reported_if_the_runtime_is_blocked_after_the_drop() {
    let errors = overwrite_before_the_end("old-release").await;
    assert!(errors.contains("lost its lock"), "{errors}");
}

/// Guarantee 8.
#[tokio::test]
async fn failed_write_is_ignored() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    run_with("none", "takeover", writer.into()).await;
}

#[tokio::test]
async fn blocked_write_does_not_stop_the_renewal_of_other_locks() {
    assert_eq!(
        run("none", "locked standard error").await.1.lines().count(),
        1
    );
}

#[tokio::test]
async fn command_reports_a_loss_only_in_its_own_words() {
    let server = RedisServer::start().await;
    let delete = format!("redis-cli -p {} DEL lock:job", server.port());
    for (option, job) in [
        (None, delete.clone()),
        (Some("--kill-if-lost"), format!("{delete}; exec sleep 30")),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_redis-lock-to-test"))
            .args([
                "--connect-timeout=10s",
                "--response-timeout=10s",
                "run",
                "job",
            ])
            .args(option)
            .args(["--", "sh", "-c", &job])
            .env("REDIS_URL", server.url())
            .output();
        let stderr = String::from_utf8(output.await.unwrap().stderr).unwrap();
        assert!(stderr.contains("lost"), "{stderr}");
        assert!(!stderr.contains("lock_runtime"), "{stderr}");
    }
}
