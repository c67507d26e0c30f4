//! Runs many managers against one lock on a new server, and measures the steady state.
//!
//! After a warm-up, the first phase measures Redis's CPU time. The second phase counts commands
//! with `MONITOR`, which would distort the CPU time. Acquisitions per process are counted over both
//! phases, and waits and failures over the whole run.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use lock_runtime::{LockErrorKind, LockManager, OnDrop, redis};
use tests::PATIENCE;
use tests::monitor::{Executed, Monitor};
use tests::server::RedisServer;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::kind::Kind;
use crate::server_cpu;

/// The time limit for one measurement phase, in case the lock is too slow to reach the phase's
/// number of acquisitions.
const LONGEST_PHASE: Duration = Duration::from_secs(6);
/// A waiter's request counts as an idle poll only if at least this much time has passed since its
/// previous request. An idle waiter renews its queue entry about once a second.
const IDLE: Duration = Duration::from_millis(900);

#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) processes: usize,
    /// The number of acquisitions in each phase.
    pub(super) phase: usize,
}

pub(super) struct Measured {
    /// Commands per acquisition, except for WAIT and idle polls.
    pub(super) commands: f64,
    /// Idle polls per acquisition: requests that only renewed a waiter's queue entry.
    pub(super) polls: f64,
    /// WAIT commands per acquisition.
    pub(super) wait_commands: f64,
    /// Redis's CPU time per acquisition, in seconds.
    pub(super) cpu: f64,
    /// The lowest number of acquisitions by one process, divided by the mean.
    pub(super) smallest_share: f64,
    pub(super) worst_wait: Duration,
    /// Calls that returned `Busy`.
    pub(super) timeouts: usize,
    /// Calls that returned any other error.
    pub(super) errors: usize,
}

/// The state shared between the competing tasks, each of which simulates a process, and the task
/// that measures them.
struct Progress {
    /// The number of acquisitions by each process.
    acquired: Vec<AtomicUsize>,
    is_over: AtomicBool,
}

impl Progress {
    fn counts(&self) -> Vec<usize> {
        self.acquired
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    fn total(&self) -> usize {
        self.counts().iter().sum()
    }

    /// Waits for `count` more acquisitions, and returns how many there were.
    async fn phase(&self, count: usize) -> f64 {
        let before = self.total();
        let deadline = Instant::now() + LONGEST_PHASE;
        while self.total() < before + count && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
        (self.total() - before) as f64
    }
}

/// The result of one process.
#[derive(Default)]
struct Calls {
    worst_wait: Duration,
    timeouts: usize,
    errors: usize,
}

pub(super) async fn measure(kind: Kind, body: Duration, size: Size) -> Measured {
    let server = RedisServer::start().await;
    let replica = if kind == Kind::Replicated {
        Some(start_replica(&server).await)
    } else {
        None
    };
    let mut managers = Vec::new();
    for _ in 0..size.processes {
        let builder = LockManager::builder().replicas(replica.is_some().into());
        managers.push(
            builder
                .connect(&server.url())
                .await
                .expect("lock-runtime connects"),
        );
    }
    let acquired = managers.iter().map(|_| AtomicUsize::new(0)).collect();
    let progress = Arc::new(Progress {
        acquired,
        is_over: AtomicBool::new(false),
    });
    let mut processes = JoinSet::new();
    for (process, locks) in managers.into_iter().enumerate() {
        processes.spawn(compete(locks, process, kind, body, Arc::clone(&progress)));
    }

    // Every process subscribes and joins the queue during the warm-up.
    progress.phase(size.processes.max(50)).await;
    let before = progress.counts();
    let cpu = cpu_per_acquisition(&server, &progress, size.phase).await;
    let CommandCounts {
        commands,
        polls,
        wait_commands,
    } = commands_per_acquisition(&server, &progress, size.phase).await;
    let shares: Vec<_> = progress
        .counts()
        .iter()
        .zip(before)
        .map(|(after, before)| after - before)
        .collect();
    progress.is_over.store(true, Ordering::Relaxed);

    let calls = processes.join_all().await;
    let mean = shares.iter().sum::<usize>() as f64 / shares.len() as f64;
    Measured {
        commands,
        polls,
        wait_commands,
        cpu,
        smallest_share: shares.iter().min().copied().unwrap_or_default() as f64 / mean,
        worst_wait: calls
            .iter()
            .map(|calls| calls.worst_wait)
            .max()
            .unwrap_or_default(),
        timeouts: calls.iter().map(|calls| calls.timeouts).sum(),
        errors: calls.iter().map(|calls| calls.errors).sum(),
    }
}

/// Starts a replica and waits until it acknowledges writes.
async fn start_replica(primary: &RedisServer) -> RedisServer {
    primary.config_set("repl-diskless-sync-delay", "0").await;
    let replica =
        RedisServer::start_with(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    let mut connection = primary.connection().await;
    let deadline = Instant::now() + PATIENCE;
    let mut write = redis::pipe();
    write
        .set("replicated", 1)
        .ignore()
        .cmd("WAIT")
        .arg(1)
        .arg(100);
    while write
        .query_async::<(u32,)>(&mut connection)
        .await
        .expect("Redis replies")
        == (0,)
    {
        assert!(
            Instant::now() < deadline,
            "the replica acknowledges no writes"
        );
    }
    replica
}

async fn compete(
    locks: LockManager,
    process: usize,
    kind: Kind,
    body: Duration,
    progress: Arc<Progress>,
) -> Calls {
    let mut calls = Calls::default();
    while !progress.is_over.load(Ordering::Relaxed) {
        let called = Instant::now();
        let result = kind.request(&locks, process).acquire(OnDrop::Release).await;
        calls.worst_wait = calls.worst_wait.max(called.elapsed());
        match result {
            Ok(guard) => {
                progress.acquired[process].fetch_add(1, Ordering::Relaxed);
                sleep(body).await;
                guard.release().await;
            }
            Err(error) if error.kind() == LockErrorKind::Busy => calls.timeouts += 1,
            Err(error) => {
                eprintln!("{error}");
                calls.errors += 1;
                break;
            }
        }
    }
    calls
}

async fn cpu_per_acquisition(server: &RedisServer, progress: &Progress, count: usize) -> f64 {
    let mut connection = [server.connection().await];
    let before = server_cpu::seconds(&mut connection).await;
    let acquisitions = progress.phase(count).await;
    (server_cpu::seconds(&mut connection).await - before) / acquisitions
}

/// The commands per acquisition, by kind.
struct CommandCounts {
    commands: f64,
    polls: f64,
    wait_commands: f64,
}

/// Counts the idle polls: requests that renewed a queue entry at least [`IDLE`] after the previous
/// request with the same token.
fn count_idle_polls(executed: &[Executed], phase: &Range<Duration>) -> usize {
    let mut last_requests = HashMap::new();
    let mut is_idle = false;
    let mut polls = 0;
    for command in executed {
        if !command.in_script() {
            let token = command.args.iter().skip_while(|arg| *arg != "token").nth(1);
            let previous = token.and_then(|token| last_requests.insert(token, command.at));
            is_idle =
                phase.contains(&command.at) && previous.is_some_and(|at| command.at >= at + IDLE);
        } else if is_idle && command.is("LSET") {
            polls += 1;
            is_idle = false;
        }
    }
    polls
}

async fn commands_per_acquisition(
    server: &RedisServer,
    progress: &Progress,
    count: usize,
) -> CommandCounts {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set");
    let monitor = Monitor::attach(server);
    // Wait until the monitor has seen a request from every waiter, because an idle poll is
    // recognized by the time since the previous request.
    sleep(IDLE * 2).await;
    let began = now();
    let acquisitions = progress.phase(count).await;
    let phase = began..now();
    let mut sent = monitor.settled().await;
    let polls = count_idle_polls(&sent, &phase);
    sent.retain(|command| !command.in_script() && phase.contains(&command.at));
    let waits = sent.iter().filter(|command| command.is("WAIT")).count();
    CommandCounts {
        commands: (sent.len() - waits - polls) as f64 / acquisitions,
        polls: polls as f64 / acquisitions,
        wait_commands: waits as f64 / acquisitions,
    }
}
