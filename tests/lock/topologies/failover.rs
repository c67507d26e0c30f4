//! Sentinel failovers under load: 16 tasks in 4 processes lock a few keys while the primary is
//! killed, replaced or paused.
//!
//! The time limits in these tests grow by the measured lateness of a timer, so that a heavily
//! loaded machine does not fail the tests.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockManager, OnDrop, redis};
use redis::aio::MultiplexedConnection;
use tests::clock::{instant_ns, now_ns};
use tests::history::{History, Interval, Violation};
use tests::locks::hold;
use tests::process::{Process, one_at_a_time};
use tests::sentinels::SentinelSet;
use tests::{PATIENCE, TempDir, eventually, temp_dir};

const PROCESSES: usize = 4;
const TASKS: usize = 4;
const TTL: Duration = Duration::from_secs(2);
const WAIT: Duration = Duration::from_millis(300);
/// The manager's default response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

const URL: &str = "FAILOVER_URL";
const REPLICAS: &str = "FAILOVER_REPLICAS";
const DIR: &str = "FAILOVER_DIR";

fn history_path(dir: &Path) -> PathBuf {
    dir.join("history")
}

/// Returns the path of the file whose creation tells the workers to stop.
fn stop_path(dir: &Path) -> PathBuf {
    dir.join("end")
}

/// The state of one worker process.
struct Worker {
    locks: LockManager,
    history: History,
    dir: PathBuf,
    /// The longest time by which a call exceeded its limit, in milliseconds.
    slowest_call: AtomicU64,
    /// The longest time by which a timer fired late, in milliseconds. It estimates how much the
    /// machine's load can delay a call.
    slowest_timer: AtomicU64,
}

/// Runs one worker process for the tests below. Returns immediately if its environment variables
/// are not set (guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "entry point of a child process"]
async fn worker_process_entry_point() {
    let (Ok(url), Ok(replicas), Ok(dir)) = (env::var(URL), env::var(REPLICAS), env::var(DIR))
    else {
        return;
    };
    let builder = LockManager::builder()
        .replicas(replicas.parse().unwrap())
        .connect_timeout(PATIENCE);
    let worker = Arc::new(Worker {
        locks: builder.connect(&url).await.unwrap(),
        history: History::to_file(&history_path(dir.as_ref())),
        dir: dir.into(),
        slowest_call: AtomicU64::new(0),
        slowest_timer: AtomicU64::new(0),
    });
    let tasks: Vec<_> = (0..TASKS)
        .map(|n| tokio::spawn(Arc::clone(&worker).work(n)))
        .collect();
    worker.measure_timer_lateness().await;
    for task in tasks {
        task.await.unwrap();
    }
    let [call, timer] =
        [&worker.slowest_call, &worker.slowest_timer].map(|over| over.load(Ordering::Relaxed));
    println!("\nslowest {call} {timer}");
}

impl Worker {
    fn should_stop(&self) -> bool {
        stop_path(&self.dir).exists()
    }

    async fn work(self: Arc<Self>, mut n: usize) {
        while !self.should_stop() {
            n += 1;
            let called = Instant::now();
            let attempt = self
                .locks
                .lock(Key::verbatim(format!("k:{}", n % 5)), TTL)
                .wait(WAIT)
                .acquire(OnDrop::Release)
                .await;
            record_overrun(
                &self.slowest_call,
                called.elapsed(),
                WAIT + RESPONSE_TIMEOUT,
            );
            let Ok(guard) = attempt else { continue };
            let until = Instant::now() + guard.remaining();
            let section = self.history.enter(guard.key(), until, guard.token(), None);
            tokio::time::sleep(Duration::from_millis(3)).await;
            drop(section);
            guard.release().await;
        }
    }

    async fn measure_timer_lateness(&self) {
        let pause = Duration::from_millis(5);
        while !self.should_stop() {
            let began = Instant::now();
            tokio::time::sleep(pause).await;
            record_overrun(&self.slowest_timer, began.elapsed(), pause);
        }
    }
}

fn record_overrun(longest: &AtomicU64, took: Duration, allowed: Duration) {
    let over = u64::try_from(took.saturating_sub(allowed).as_millis()).unwrap();
    longest.fetch_max(over, Ordering::Relaxed);
}

/// The worker processes, and the directory with their history.
struct Workers {
    processes: Vec<Process>,
    dir: TempDir,
}

impl Workers {
    /// Starts workers whose locks must be acknowledged by `replicas` replicas.
    async fn start(set: &SentinelSet, replicas: u32) -> Self {
        let dir = temp_dir();
        let url = set.url();
        let replicas = replicas.to_string();
        let name = dir.path().to_str().unwrap();
        let variables = [(URL, &*url), (REPLICAS, &replicas), (DIR, name)];
        let start = |_| {
            Process::of_this_test(
                concat!(module_path!(), "::worker_process_entry_point"),
                &variables,
            )
        };
        let workers = Self {
            processes: (0..PROCESSES).map(start).collect(),
            dir,
        };
        eventually("the workers have started", PATIENCE * 3, async || {
            history_path(workers.dir.path()).exists()
        })
        .await;
        workers.wait_for_grants_after(0).await;
        workers
    }

    fn intervals(&self) -> Vec<Interval> {
        History::load(&history_path(self.dir.path())).intervals()
    }

    /// Waits until more than 200 locks have been granted after the time `after`.
    async fn wait_for_grants_after(&self, after: u64) {
        eventually("locks are granted", PATIENCE * 6, async || {
            self.intervals()
                .iter()
                .filter(|interval| interval.start > after)
                .count()
                > 200
        })
        .await;
    }

    /// Stops the workers. Returns their history, the longest time by which a call exceeded its
    /// limit, and the longest time by which a timer fired late.
    async fn stop(self) -> (History, Duration, Duration) {
        std::fs::write(stop_path(self.dir.path()), "").unwrap();
        let mut call = 0;
        let mut timer = 0;
        for process in &self.processes {
            let line = process.wait_for_line("slowest ").await;
            let mut numbers = line
                .split(' ')
                .skip(1)
                .map(|number| number.parse::<u64>().unwrap());
            call = call.max(numbers.next().unwrap());
            timer = timer.max(numbers.next().unwrap());
            assert!(process.wait(PATIENCE).await.success());
        }
        let history = History::load(&history_path(self.dir.path()));
        (
            history,
            Duration::from_millis(call),
            Duration::from_millis(timer),
        )
    }
}

/// The primary is killed. Replica acknowledgement preserves mutual exclusion, no call exceeds its
/// time limit, and the first call after the failover succeeds (guarantee 1, guarantee 5,
/// guarantee 9, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusion_and_call_time_limits_hold_when_the_primary_is_killed() {
    let _busy = one_at_a_time().await;
    let set = SentinelSet::start().await;
    let workers = Workers::start(&set, 1).await;
    let locks = tests::managers::patient()
        .connect(&set.url())
        .await
        .unwrap();
    hold(locks.lock("before", TTL)).await.release().await;

    let old = &set.servers()[0];
    old.kill().await;
    let (_, promoted) = set.promoted(old).await;
    set.wait_for_agreement(old).await;
    let first = locks.lock("after", TTL).acquire(OnDrop::Release).await;
    first
        .expect("the first call after the failover succeeds")
        .release()
        .await;

    workers.wait_for_grants_after(instant_ns(promoted)).await;
    let (history, call, timer) = workers.stop().await;
    history.assert_clean();
    // On a busy machine, the timers of `wait` and of the request fire late, and the manager then
    // extends the request's timeout by that delay.
    assert!(
        call <= Duration::from_millis(50) + timer * 4,
        "{call:?} too long, timers {timer:?}"
    );
}

/// Negative control: sends the same `SET NX` commands to the old and the new primary. Returns how
/// long after the promotion both servers still accepted the same key.
async fn split_brain_duration(
    mut to_old: MultiplexedConnection,
    mut to_new: MultiplexedConnection,
    promoted: Instant,
) -> Duration {
    let mut until = Duration::ZERO;
    for n in 0.. {
        let mut set = redis::cmd("SET");
        set.arg(format!("control:{n}"))
            .arg("token")
            .arg("NX")
            .arg("PX")
            .arg(5_000);
        let granted = async |connection: &mut MultiplexedConnection| {
            set.query_async::<Option<String>>(connection)
                .await
                .is_ok_and(|granted| granted.is_some())
        };
        if granted(&mut to_old).await && granted(&mut to_new).await {
            until = promoted.elapsed();
        }
        if promoted.elapsed() > Duration::from_secs(2) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    until
}

/// The time span of a failover, from just before it began until the test observed the promotion.
/// The actual promotion happens somewhat before `promoted`.
struct Failover {
    began: u64,
    promoted: u64,
}

impl Failover {
    /// Returns the time from the promotion to `at`: zero during the failover, and `None` before it.
    fn until(&self, at: u64) -> Option<Duration> {
        (at >= self.began).then(|| Duration::from_nanos(at.saturating_sub(self.promoted)))
    }
}

/// Runs a graceful failover. Then pauses the new primary until it has been replaced, and resumes
/// it.
async fn fail_over_twice(set: &SentinelSet) -> [Failover; 2] {
    let first = &set.servers()[0];
    let to_old = first.connection().await;
    let began = now_ns();
    set.fail_over().await;
    let (second, promoted) = set.promoted(first).await;
    let graceful = Failover {
        began,
        promoted: instant_ns(promoted),
    };
    let until = split_brain_duration(to_old, second.connection().await, promoted).await;
    println!("negative control: both primaries granted keys until {until:?} after the promotion");
    assert!(
        until > Duration::from_secs(1),
        "the negative control saw no split brain"
    );
    set.settled().await;
    let began = now_ns();
    second.pause();
    let (_, promoted) = set.promoted(second).await;
    second.resume();
    [
        graceful,
        Failover {
            began,
            promoted: instant_ns(promoted),
        },
    ]
}

/// If all replicas acknowledge each lock, no failover produces two holders (guarantee 1,
/// guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledgement_by_all_replicas_preserves_exclusion_across_failovers() {
    let _busy = one_at_a_time().await;
    let set = SentinelSet::start().await;
    let workers = Workers::start(&set, 2).await;
    let [_, paused] = fail_over_twice(&set).await;
    workers.wait_for_grants_after(paused.promoted).await;
    let (history, ..) = workers.stop().await;
    history.assert_clean();
}

/// Without replica acknowledgement, a failover can give a lock two holders. The manager stops using
/// the old primary so quickly that no such overlap starts later than 1.2 s after the promotion
/// (guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_replica_acknowledgement_holders_overlap_only_just_after_a_failover() {
    let _busy = one_at_a_time().await;
    let set = SentinelSet::start().await;
    let workers = Workers::start(&set, 0).await;
    let failovers = fail_over_twice(&set).await;
    workers.wait_for_grants_after(failovers[1].promoted).await;
    let (history, _, timer) = workers.stop().await;
    let violations = history.violations();
    println!(
        "{} locks had two holders, timers were up to {timer:?} late",
        violations.len()
    );
    for violation in violations {
        let Violation::Overlap { second, .. } = &violation else {
            panic!("{violation}")
        };
        let after = failovers
            .iter()
            .filter_map(|failover| failover.until(second.start))
            .min();
        let after = after.unwrap_or_else(|| panic!("before any failover: {violation}"));
        assert!(
            after <= Duration::from_millis(1_200) + timer,
            "{after:?} after the promotion: {violation}"
        );
    }
}
