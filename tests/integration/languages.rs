//! Interoperability with redis-py and node-redlock: their locks and ours exclude each other on the
//! same key. Every scenario runs against both libraries (guarantees 1 and 2).

use std::cell::Cell;
use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, ReleaseOutcome, redis_lock};
use tests::locks::hold;
use tests::managers::patient;
use tests::monitor::{Executed, Monitor};
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

/// The key that both our manager and the Python or Node client lock. Our manager adds the `lock:`
/// prefix itself, and the Python or Node client is given the full key.
const KEY: &str = "lock:order:1";
/// A ttl that outlasts the test.
const LONG: Duration = Duration::from_mins(1);
/// A ttl that is short enough for a test to wait until the key expires.
const SHORT: Duration = Duration::from_secs(3);

/// A locked function whose body sends its lock token on `started`, and then runs until `end`
/// receives a message.
#[redis_lock(key = "order:<id>", ttl = ttl, wait = wait, manager = locks, lease = lock)]
async fn pay(
    locks: &LockManager,
    id: u64,
    ttl: Duration,
    wait: Duration,
    started: mpsc::UnboundedSender<String>,
    end: oneshot::Receiver<()>,
) -> Result<&'static str, LockError> {
    started.send(lock.token().to_owned()).ok();
    end.await.ok();
    Ok("the receipt")
}

/// A spawned call of [`pay`], whose body may not have started yet.
struct Call {
    started: mpsc::UnboundedReceiver<String>,
    end: oneshot::Sender<()>,
    task: JoinHandle<Result<&'static str, LockError>>,
}

impl Call {
    fn begin(locks: &LockManager, ttl: Duration, wait: Duration) -> Self {
        let (locks, (starting, started), (end, ended)) =
            (locks.clone(), mpsc::unbounded_channel(), oneshot::channel());
        let task = tokio::spawn(async move { pay(&locks, 1, ttl, wait, starting, ended).await });
        Self { started, end, task }
    }

    /// Waits until the body starts, and returns its token.
    async fn wait_for_body(&mut self) -> String {
        self.started.recv().await.expect("the body should start")
    }

    async fn end(self) {
        self.end.send(()).expect("the body should still be running");
        let result = self.task.await.expect("the body panicked");
        assert_eq!(
            result.unwrap(),
            "the receipt",
            "the call should return the body's result"
        );
    }

    /// Returns the call's error, and asserts that the body never started.
    async fn expect_error(mut self) -> LockError {
        let error = self
            .task
            .await
            .expect("the call panicked")
            .expect_err("the other client should hold the lock");
        assert!(
            self.started.recv().await.is_none(),
            "the body should not have run"
        );
        error
    }
}

#[derive(Clone, Copy)]
enum Language {
    Python,
    Node,
}

impl Language {
    /// Returns the command that starts the client, using the library that `tests/run.sh` installs.
    ///
    /// # Panics
    ///
    /// If the library is not installed.
    fn command(self) -> Command {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("integration/languages");
        // `CARGO_TARGET_TMPDIR` is `tmp` in the target directory.
        let build = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .parent()
            .expect("the target directory");
        let installed = |path: PathBuf, library: &str| {
            let there = path.exists();
            assert!(
                there,
                "{library} is not in {}: run tests/run.sh, which installs it",
                path.display()
            );
        };
        match self {
            Self::Python => {
                let modules = build.join("languages/redis_py");
                installed(modules.join("redis"), "redis-py");
                let mut command = Command::new("python3");
                command
                    .env("PYTHONPATH", modules)
                    .arg(scripts.join("redis_py.py"));
                command
            }
            Self::Node => {
                let modules = build.join("languages/redlock/node_modules");
                installed(modules.join("redlock"), "node-redlock");
                installed(modules.join("ioredis"), "ioredis");
                let mut command = Command::new("node");
                command.arg(scripts.join("redlock.mjs")).arg(modules);
                command
            }
        }
    }
}

/// A client in another language that locks [`KEY`].
struct Foreign {
    process: Process,
    requests: Cell<u32>,
}

impl Foreign {
    async fn start(language: Language, server: &RedisServer) -> Self {
        let mut command = language.command();
        command.arg(server.port().to_string()).arg(KEY);
        let process = Process::spawn_interactive(&mut command).unwrap_or_else(|error| {
            let program = command.get_program().display();
            match error.kind() {
                ErrorKind::NotFound => {
                    panic!("{program} is not installed: run tests/run.sh, which installs it")
                }
                _ => panic!("{program} could not be started: {error}"),
            }
        });
        process.wait_for_line("ready").await;
        Self {
            process,
            requests: Cell::default(),
        }
    }

    /// Sends a request to the client process, and returns the request's number, which `reply` takes
    /// to find the response.
    fn send(&self, request: &str) -> u32 {
        let number = self.requests.get() + 1;
        self.requests.set(number);
        self.process.write_line(&format!("#{number} {request}"));
        number
    }

    async fn reply(&self, number: u32) -> String {
        let number = format!("#{number} ");
        let line = self.process.wait_for_line(&number).await;
        line.strip_prefix(&number)
            .expect("a reply starts with its number")
            .to_owned()
    }

    /// Tries once to acquire the lock. Returns the token, or `None` if the lock is held.
    async fn try_acquire(&self, ttl: Duration) -> Option<String> {
        let reply = self
            .reply(self.send(&format!("try {}", ttl.as_millis())))
            .await;
        (reply != "refused").then(|| token(&reply))
    }

    async fn acquire(&self, ttl: Duration) -> String {
        self.try_acquire(ttl)
            .await
            .expect("the lock should be free")
    }

    async fn release(&self) -> String {
        self.reply(self.send("release")).await
    }
}

fn token(reply: &str) -> String {
    reply
        .strip_prefix("held ")
        .unwrap_or_else(|| panic!("{reply:?}"))
        .to_owned()
}

struct Fixture {
    server: RedisServer,
    locks: LockManager,
    foreign: Foreign,
    monitor: Monitor,
}

async fn fixture(language: Language) -> Fixture {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let foreign = Foreign::start(language, &server).await;
    let monitor = Monitor::attach(&server);
    Fixture {
        server,
        locks,
        foreign,
        monitor,
    }
}

impl Fixture {
    async fn assert_value(&self, expected: Option<&str>) {
        assert_eq!(self.server.get(KEY).await.as_deref(), expected);
    }

    /// Asserts that the key still has this token, and that its expiry was not cut short.
    async fn assert_undisturbed(&self, token: &str) {
        self.assert_value(Some(token)).await;
        let left = self.server.pttl(KEY).await;
        assert!(left > 10_000, "{left} ms are left");
    }

    async fn wait_for_expiry(&self) {
        eventually("the key expires", PATIENCE, async || {
            !self.server.exists(KEY).await
        })
        .await;
    }
}

/// Returns `true` if the command is an acquisition attempt: a script or a `SET` with this token.
fn is_attempt(command: &Executed, token: &str) -> bool {
    let named = |name| command.is(name);
    !command.in_script()
        && (named("SET") || named("EVAL") || named("EVALSHA"))
        && command.args.iter().any(|argument| argument == token)
}

fn is_delete(command: &Executed) -> bool {
    command.is("DEL") && command.args[1] == KEY
}

async fn foreign_lock_blocks_our_call(language: Language) {
    let fixture = fixture(language).await;
    let token = fixture.foreign.acquire(LONG).await;
    fixture.assert_value(Some(&token)).await;

    let error = Call::begin(&fixture.locks, LONG, Duration::ZERO)
        .expect_error()
        .await;
    assert!(error.is_busy(), "{error}");
    let wait = Duration::from_millis(50);
    let error = Call::begin(&fixture.locks, LONG, wait).expect_error().await;
    let Some(waited) = error.waited() else {
        panic!("{error}")
    };
    assert!(waited >= wait, "{waited:?}");

    fixture.assert_undisturbed(&token).await;
    assert_eq!(fixture.foreign.release().await, "released");
    fixture.assert_value(None).await;
    let mut ours = Call::begin(&fixture.locks, LONG, Duration::ZERO);
    ours.wait_for_body().await;
    ours.end().await;
}

async fn our_lock_blocks_the_foreign_client(language: Language) {
    let fixture = fixture(language).await;
    let mut ours = Call::begin(&fixture.locks, LONG, Duration::ZERO);
    let token = ours.wait_for_body().await;
    fixture.assert_value(Some(&token)).await;

    assert_eq!(fixture.foreign.try_acquire(LONG).await, None);

    fixture.assert_undisturbed(&token).await;
    ours.end().await;
    fixture.assert_value(None).await;
    fixture.foreign.acquire(LONG).await;
}

/// Advances tokio's paused clock in small steps, and lets pending I/O run between them.
async fn advance_gradually(duration: Duration) {
    const STEP: Duration = Duration::from_millis(5);
    for _ in 0..duration.as_millis() / STEP.as_millis() {
        tokio::time::advance(STEP).await;
        clock::sleep(STEP).await;
    }
}

/// Only a notification can wake the waiter: the test advances tokio's clock by less than the 1 s
/// after which a queued waiter retries anyway.
async fn foreign_release_wakes_our_waiter(language: Language) {
    let fixture = fixture(language).await;
    let theirs = fixture.foreign.acquire(LONG).await;
    fixture.monitor.settled().await;
    drop(fixture.monitor.take());
    // Keep a blocking task running, because that stops tokio from advancing the paused clock
    // automatically.
    let (_keep_blocking, blocked) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || blocked.recv());
    tokio::time::pause();
    let mut ours = Call::begin(&fixture.locks, LONG, Duration::from_secs(20));
    // Wait until our waiter has tried to acquire the lock with a script. It then sleeps until Redis
    // notifies it that the key has changed.
    fixture
        .monitor
        .wait_for(|seen| !seen.in_script() && (seen.is("EVAL") || seen.is("EVALSHA")))
        .await;
    fixture.monitor.settled().await;
    // A waiter that polled would retry within this time.
    advance_gradually(Duration::from_millis(300)).await;
    assert!(
        ours.started.is_empty(),
        "the body started before the release"
    );
    fixture.assert_undisturbed(&theirs).await;

    assert_eq!(fixture.foreign.release().await, "released");
    fixture.monitor.settled().await;
    advance_gradually(Duration::from_millis(150)).await;
    let token = clock::timeout(PATIENCE, ours.wait_for_body()).await;
    let token = token.expect("the release should wake the waiter");

    fixture.assert_undisturbed(&token).await;
    // The waiter did not poll: it sent nothing while it slept, and one attempt when it was woken.
    let seen = fixture.monitor.settled().await;
    let released = seen
        .iter()
        .position(is_delete)
        .expect("the other client should have deleted the key");
    let (before, after) = seen.split_at(released);
    // An `EVAL` only uploads the script after `NOSCRIPT`, so it is not a separate attempt.
    let is_ours = |command: &&Executed| is_attempt(command, &token) && !command.is("EVAL");
    let ours_in = |seen: &[Executed]| seen.iter().filter(is_ours).count();
    assert_eq!((ours_in(before), ours_in(after)), (2, 1), "{seen:#?}");
    ours.end().await;
    fixture.assert_value(None).await;
}

async fn foreign_waiter_acquires_after_our_release(language: Language) {
    let fixture = fixture(language).await;
    let mut ours = Call::begin(&fixture.locks, LONG, Duration::ZERO);
    let our_token = ours.wait_for_body().await;
    fixture.monitor.settled().await;
    drop(fixture.monitor.take());
    let waiting = fixture.foreign.send(&format!("wait {}", LONG.as_millis()));
    // Wait until Redis has rejected at least one attempt of the foreign client.
    fixture
        .monitor
        .wait_for(|seen| !seen.in_script() && seen.args.iter().any(|argument| argument == KEY))
        .await;
    fixture.monitor.settled().await;
    fixture.assert_undisturbed(&our_token).await;

    ours.end().await;
    let theirs = token(&fixture.foreign.reply(waiting).await);

    fixture.assert_undisturbed(&theirs).await;
    let seen = fixture.monitor.settled().await;
    let freed = seen
        .iter()
        .position(is_delete)
        .expect("our release should have deleted the key");
    let (before, after) = seen.split_at(freed);
    let theirs_in = |seen: &[Executed]| {
        seen.iter()
            .filter(|command| is_attempt(command, &theirs))
            .count()
    };
    assert!(theirs_in(before) >= 1, "{seen:#?}");
    assert_eq!(
        theirs_in(after),
        1,
        "the first attempt after our release should succeed: {seen:#?}"
    );
    let error = Call::begin(&fixture.locks, LONG, Duration::ZERO)
        .expect_error()
        .await;
    assert!(error.is_busy(), "{error}");
    assert_eq!(fixture.foreign.release().await, "released");
}

async fn late_foreign_release_keeps_our_lock(language: Language) {
    let fixture = fixture(language).await;
    fixture.foreign.acquire(SHORT).await;
    fixture.wait_for_expiry().await;
    let mut ours = Call::begin(&fixture.locks, LONG, Duration::ZERO);
    let token = ours.wait_for_body().await;

    assert_eq!(fixture.foreign.release().await, "not-owned");

    fixture.assert_undisturbed(&token).await;
    assert_eq!(fixture.foreign.try_acquire(LONG).await, None);
    ours.end().await;
    fixture.assert_value(None).await;
}

async fn our_late_release_keeps_the_foreign_lock(language: Language) {
    let fixture = fixture(language).await;
    let mut ours = Call::begin(&fixture.locks, SHORT, Duration::ZERO);
    ours.wait_for_body().await;
    fixture.wait_for_expiry().await;
    let token = fixture.foreign.acquire(LONG).await;

    ours.end().await;

    fixture.assert_undisturbed(&token).await;
    let error = Call::begin(&fixture.locks, LONG, Duration::ZERO)
        .expect_error()
        .await;
    assert!(error.is_busy(), "{error}");
    assert_eq!(
        fixture.foreign.release().await,
        "released",
        "their key should still hold their token"
    );
    fixture.assert_value(None).await;
}

macro_rules! scenarios {
    ($($module:ident: $language:ident),*) => {$(
        mod $module {
            use super::Language;

            scenarios!(
                $language:
                foreign_lock_blocks_our_call
                our_lock_blocks_the_foreign_client
                foreign_release_wakes_our_waiter
                foreign_waiter_acquires_after_our_release
                late_foreign_release_keeps_our_lock
                our_late_release_keeps_the_foreign_lock
            );
        }
    )*};
    ($language:ident: $($scenario:ident)*) => {$(
        #[tokio::test]
        async fn $scenario() {
            super::$scenario(Language::$language).await;
        }
    )*};
}

scenarios!(redis_py: Python, node_redlock: Node);

/// A redis-py client, which does not join the wait queue, can acquire a lock that two of our
/// processes keep handing to each other. Both processes acquire it again afterwards. The client
/// polls every 5 ms, and how long it waits depends only on that interval (guarantee 10).
#[tokio::test]
async fn two_queueing_processes_do_not_starve_a_polling_redis_py_client() {
    const HOLDS: usize = 5;
    // At least every 250 ms, our processes briefly leave the lock free for clients that do not
    // queue. redis-py makes 50 attempts in 250 ms. The limit allows for three such periods, because
    // on a busy machine one of our waiters may occasionally take the free lock first.
    const MAX_REJECTIONS: usize = 3 * 50;
    let Fixture {
        server,
        locks,
        foreign,
        monitor,
    } = fixture(Language::Python).await;
    let other = patient().connect(&server.url()).await.unwrap();
    let holds = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let ours: Vec<_> = (0..4)
        .map(|task| {
            let locks = [&locks, &other][task % 2].clone();
            let holds = Arc::clone(&holds);
            tokio::spawn(async move {
                loop {
                    let guard = hold(locks.lock("order:1", LONG).wait(LONG)).await;
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    assert_eq!(guard.release().await, ReleaseOutcome::Released);
                    holds[task % 2].fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    let both_hold = async || {
        let before = holds.each_ref().map(|holds| holds.load(Ordering::Relaxed));
        eventually(
            "both of our processes acquire the lock again",
            PATIENCE,
            async || {
                holds
                    .iter()
                    .zip(&before)
                    .all(|(holds, before)| holds.load(Ordering::Relaxed) > before + 1)
            },
        )
        .await;
    };
    both_hold().await;
    let mut theirs = Vec::new();
    for _ in 0..HOLDS {
        let waits = foreign.send(&format!("wait {} {}", LONG.as_millis(), POLL.as_millis()));
        theirs.push(token(&foreign.reply(waits).await));
        assert_eq!(foreign.release().await, "released");
        both_hold().await;
    }
    ours.iter().for_each(JoinHandle::abort);
    let seen = monitor.settled().await;
    let streaks: Vec<_> = theirs
        .iter()
        .map(|token| longest_rejection_streak(&seen, token))
        .collect();
    println!("rejection streaks: {streaks:?}");
    assert!(
        streaks.iter().all(|streak| *streak <= MAX_REJECTIONS),
        "{streaks:?}"
    );
}

/// The interval between two attempts of redis-py.
const POLL: Duration = Duration::from_millis(5);

/// Returns the largest number of consecutive holders that blocked the client with this token. The
/// count restarts whenever the lock is free for a whole polling interval, because a client that
/// misses such a gap was delayed by its own polling. Each holder counts once, however long a busy
/// machine delays it.
fn longest_rejection_streak(seen: &[Executed], token: &str) -> usize {
    let mut holder = None;
    let mut freed = None;
    let mut rejected_by = HashSet::new();
    let mut most = 0;
    for command in seen
        .iter()
        .filter(|command| command.args.get(1).is_some_and(|key| key == KEY))
    {
        if is_delete(command) {
            holder = None;
            freed = Some(command.at);
        } else if command.is("SET")
            && (holder.is_none() || !command.args.iter().any(|arg| arg == "NX"))
        {
            holder = Some(&command.args[2]);
            if command.args[2] == token {
                return most;
            }
            if freed.take().is_some_and(|freed| command.at >= freed + POLL) {
                rejected_by.clear();
            }
        } else if is_attempt(command, token) {
            rejected_by.insert(holder);
            most = most.max(rejected_by.len());
        }
    }
    panic!("the server never granted {token}");
}
