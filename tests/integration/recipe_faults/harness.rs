//! Runs a recipe under each [`Event`], and compares the ledger with what its callers were told.
//!
//! A kill uses a child process and Redis. The other events use a paused clock and in-memory locks.

use std::cell::RefCell;
use std::future::pending;
use std::os::unix::process::ExitStatusExt as _;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::path::Path;
use std::time::Duration;
use std::{env, thread};

use futures_util::FutureExt as _;
use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock};
use rustix::process::{Signal, getpid, kill_process};
use tests::managers::patient;
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually, temp_dir};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use super::ledger::Ledger;

/// The variables that tell a child process where the ledger and Redis are.
const FOLDER: &str = "RECIPE_FOLDER";
const URL: &str = "RECIPE_URL";

const STEP: Duration = Duration::from_millis(10);
const OUTAGE: Duration = Duration::from_secs(5);
/// Longer than every ttl, timeout and `max_hold` in the recipes.
const HOUR: Duration = Duration::from_hours(1);

/// What happens to the first run of the work.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    /// A second caller arrives, and finds the key busy.
    Duplicate,
    /// Like `Duplicate`, but the work is healthy and takes this long.
    Slow(Duration),
    CallerLeaves,
    /// A dependency returns an error before it has any effect.
    Error,
    /// The work panics after it has started.
    Panic,
    Hang,
    /// A lock inside the work is busy, after the work has started.
    NestedBusy,
    /// A lock inside the work fails with `is_done`, before the work has started.
    NestedDone,
    /// Redis is down for the first 5 s.
    Outage,
    /// Redis goes down for 5 s once the work has started, so the release fails.
    OutageMidway,
    LeaseLost,
    /// SIGKILL. SIGTERM has the same effect on a recipe that does not handle it.
    Kill,
}

/// What a caller is told.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reply {
    Done,
    Retry,
    Failed,
}

impl<T, E> From<Result<T, E>> for Reply {
    fn from(result: Result<T, E>) -> Self {
        result.map_or(Self::Failed, |_| Self::Done)
    }
}

#[derive(Clone, Copy)]
pub(super) enum Work {
    /// Takes effect when it starts, like a charge at a gateway that has no idempotency key.
    Irreversible,
    /// Takes effect when it finishes, so an interrupted run does not count.
    Restartable,
}

/// How the work failed to be done exactly once.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    /// It did not finish, and a caller got an error.
    Reported,
    /// It took effect more than once. The manual must state this limit.
    Repeated,
    /// It did not finish, and no caller got an error. The manual must state this limit.
    Lost,
}

thread_local! {
    /// The recipes' dependencies take no context, so they find it here.
    static CURRENT: RefCell<Option<(Ledger, Event)>> = const { RefCell::new(None) };
}

/// Selects the ledger in `folder`, and the event that [`work`] simulates, for this thread.
pub(super) fn prepare(folder: &Path, event: Event) {
    CURRENT.set(Some((Ledger::open(folder), event)));
}

pub(super) fn ledger() -> Ledger {
    CURRENT.with_borrow(Clone::clone).unwrap().0
}

/// The side effect that a recipe protects. Only its first run is disturbed.
pub(super) async fn work() -> Result<(), LockError> {
    let (ledger, event) = CURRENT.with_borrow(Clone::clone).unwrap();
    let event = (!ledger.has("called")).then_some(event);
    ledger.record("called");
    match event {
        Some(Event::Error) => return Err(LockError::builder(LockErrorKind::Connect).build()),
        Some(Event::NestedDone) => nested().await?,
        _ => {}
    }
    ledger.record("started");
    match event {
        Some(Event::Panic) => resume_unwind(Box::new(Event::Panic)),
        Some(Event::Hang) => pending().await,
        Some(Event::NestedBusy) => nested().await?,
        Some(Event::Kill) => {
            kill_process(getpid(), Signal::KILL).unwrap();
            pending::<()>().await;
        }
        Some(Event::Slow(duration)) => sleep(duration).await,
        Some(_) => sleep(Duration::from_secs(3)).await,
        None => sleep(STEP).await,
    }
    ledger.record("finished");
    Ok(())
}

#[redis_lock(key = "nested", ttl = "30s", hold_after_ok = "1h")]
async fn nested() -> Result<(), LockError> {
    Ok(())
}

/// Returns the events under which the work is not done exactly once.
///
/// `attempt` calls the recipe once. The calling test is run again as the process that is killed, so
/// it must call this function only once.
pub(super) fn exceptions(
    kind: Work,
    attempt: impl AsyncFn(&LockManager) -> Reply,
) -> Vec<(Event, Verdict)> {
    let runtime = |is_paused| {
        let mut builder = Builder::new_current_thread();
        builder
            .enable_all()
            .start_paused(is_paused)
            .build()
            .unwrap()
    };
    if let (Ok(folder), Ok(url)) = (env::var(FOLDER), env::var(URL)) {
        prepare(folder.as_ref(), Event::Kill);
        let reply = runtime(false).block_on(async {
            let locks = patient().connect(&url).await.unwrap();
            locks.scope(attempt(&locks)).await
        });
        panic!("the recipe replied {reply:?} without starting its work");
    }
    let events = [
        Event::Duplicate,
        Event::CallerLeaves,
        Event::Error,
        Event::Panic,
        Event::Hang,
        Event::NestedBusy,
        Event::NestedDone,
        Event::Outage,
        Event::OutageMidway,
        Event::LeaseLost,
        Event::Kill,
    ];
    let exception = move |event| {
        let folder = temp_dir();
        prepare(folder.path(), event);
        if event == Event::Kill {
            runtime(false).block_on(kill(folder.path(), &attempt));
        } else {
            runtime(true).block_on(simulate(event, &attempt));
        }
        Some((event, verdict(kind)?))
    };
    events.into_iter().filter_map(exception).collect()
}

/// Asserts that healthy work of this many seconds starts once and finishes, beside a second caller.
pub(super) async fn assert_slow_work_runs_once(
    seconds: u64,
    attempt: impl AsyncFn(&LockManager) -> Reply,
) {
    let (folder, event) = (temp_dir(), Event::Slow(Duration::from_secs(seconds)));
    prepare(folder.path(), event);
    simulate(event, &attempt).await;
    let counts = ["started", "finished", "replied", "failed"].map(|entry| ledger().count(entry));
    assert_eq!(counts, [1, 1, 2, 0]);
}

/// Runs `call` in the body of another lock.
#[redis_lock(key = "outer", ttl = "1h", or_else = |error| panic!("{error}"))]
pub(super) async fn under_outer_lock<T>(call: impl Future<Output = T>) -> T {
    call.await
}

fn verdict(kind: Work) -> Option<Verdict> {
    let ledger = ledger();
    let effects = match kind {
        Work::Irreversible => ledger.count("started"),
        Work::Restartable => ledger.count("finished"),
    };
    if effects > 1 {
        Some(Verdict::Repeated)
    } else if ledger.has("finished") {
        None
    } else if ledger.has("failed") {
        Some(Verdict::Reported)
    } else {
        Some(Verdict::Lost)
    }
}

/// Calls the recipe for as long as it asks for a retry. A panic of the work counts as an error.
async fn caller(locks: &LockManager, attempt: &impl AsyncFn(&LockManager) -> Reply) {
    loop {
        let call = AssertUnwindSafe(locks.scope(attempt(locks)));
        let reply = match call.catch_unwind().await {
            Ok(reply) => reply,
            Err(payload) if payload.is::<Event>() => Reply::Failed,
            Err(payload) => resume_unwind(payload),
        };
        ledger().record("replied");
        match reply {
            Reply::Done => return,
            Reply::Failed => return ledger().record("failed"),
            Reply::Retry => sleep(STEP * 25).await,
        }
    }
}

async fn simulate(event: Event, attempt: &impl AsyncFn(&LockManager) -> Reply) {
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    match event {
        Event::NestedBusy => faults.give_to("nested", "another", HOUR),
        Event::NestedDone => locks.scope(nested()).await.unwrap(),
        Event::Outage => {
            // With a latency, even a loop that never pauses advances the clock.
            faults.slow_down(STEP);
            faults.go_down_for(OUTAGE);
        }
        _ => {}
    }
    let midway = async || {
        while !ledger().has("called") {
            sleep(STEP).await;
        }
    };
    let callers = async {
        match event {
            // A second caller would hide a wrong reply to the first.
            Event::NestedBusy | Event::NestedDone | Event::Outage => caller(&locks, attempt).await,
            Event::CallerLeaves => {
                tokio::select! {
                    () = caller(&locks, attempt) => panic!("the caller got its reply before it left"),
                    () = midway() => {}
                }
                caller(&locks, attempt).await;
            }
            _ => {
                let second = async {
                    midway().await;
                    if event == Event::OutageMidway {
                        faults.go_down_for(OUTAGE);
                        sleep(OUTAGE).await;
                    }
                    if event == Event::LeaseLost {
                        let held = locks.list("*").await.unwrap().locks;
                        assert!(faults.take_away(&held[0].key));
                        // The callers share a manager, which trusts its own holder for 750 ms.
                        sleep(Duration::from_secs(1)).await;
                    }
                    caller(&locks, attempt).await;
                };
                tokio::join!(caller(&locks, attempt), second);
            }
        }
    };
    // A caller that is still waiting after an hour has been told nothing.
    let have_returned = timeout(HOUR, callers).await.is_ok();
    if event == Event::Duplicate {
        assert!(have_returned, "a duplicate never got its reply");
        assert!(!ledger().has("failed"), "a duplicate caused an error");
    }
    // Work that has outlived its caller finishes meanwhile.
    sleep(HOUR).await;
}

async fn kill(folder: &Path, attempt: &impl AsyncFn(&LockManager) -> Reply) {
    let server = RedisServer::start().await;
    let test = format!("crate::{}", thread::current().name().unwrap());
    let url = server.url();
    let variables = [(FOLDER, folder.to_str().unwrap()), (URL, &*url)];
    let status = Process::of_this_test(&test, &variables)
        .wait(PATIENCE * 3)
        .await;
    assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));

    let locks = patient().connect(&url).await.unwrap();
    let orphaned = server.keys("lock:*").await;
    // Deleting the dead holder's key stands for the rest of its ttl.
    let expire = async {
        eventually("the retry meets the lock", PATIENCE, async || {
            ledger().has("replied")
                || ledger().has("retrying")
                || !server.keys("queue:*").await.is_empty()
        })
        .await;
        server.del(&orphaned[0]).await;
    };
    let retry = async { tokio::join!(caller(&locks, attempt), expire) };
    timeout(PATIENCE * 3, retry).await.expect("the retry hangs");
}
