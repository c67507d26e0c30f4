//! The delay that killed and paused processes cause for the other waiters.

use std::time::{Duration, Instant};

use lock_runtime::{LockManager, OnDrop, redis};
use tests::history::{History, Interval};
use tests::measure::{Sample, Table};
use tests::process::Process;
use tests::{PATIENCE, clock, eventually};

use crate::Bench;
use crate::children::{self, Part};
use crate::contenders::{Contender, Product};
use crate::contest::round_trip;
use crate::report::Report;
use crate::runtimes::{Flavour, block_on};

pub(crate) const PART: &str = "survivors";
const PROCESSES: usize = 4;
const SECONDS: usize = 30;
/// The lock of a killed holder expires after this time.
const TTL: Duration = Duration::from_secs(1);
/// A ttl that is much longer than the time for which a paused waiter may block the lock.
const LONG_TTL: Duration = Duration::from_secs(30);
/// The minimum gap between two injected faults. It is also how long the measurement of a pause
/// continues after the paused process resumes.
const AROUND: Duration = Duration::from_millis(100);
/// How long the processes run before the first one is killed.
const CALM: Duration = Duration::from_secs(2);
/// How long a process is paused.
const STOPPED: Duration = Duration::from_millis(700);

/// A competing process. It acquires the lock repeatedly until it is killed.
pub(crate) async fn child(part: Part) {
    let locks = LockManager::connect(&part.place.url)
        .await
        .expect("lock-runtime connects");
    let history = History::to_file(part.word::<String>(0).as_ref());
    let ttl = Duration::from_secs(part.word(1));
    println!("ready");
    loop {
        let wanted = locks
            .lock("order:1", ttl)
            .wait(Duration::from_mins(1))
            .acquire(OnDrop::Release);
        let guard = wanted.await.expect("the lock is acquired in time");
        // Read the clock before `remaining()`, so that a process pause between the two reads makes
        // the computed deadline too early rather than too late.
        let now = Instant::now();
        let left = guard.remaining();
        let section = history.enter(guard.key(), now + left, guard.token(), None);
        tokio::time::sleep(Duration::from_millis(1)).await;
        drop(section);
        guard.release().await;
    }
}

struct Seen {
    holds: Vec<Interval>,
    violations: usize,
    killed: Vec<u64>,
    stopped: Vec<u64>,
    /// The round-trip time to Redis, in seconds.
    round_trip: f64,
}

fn start(bench: &Bench, flavour: Flavour, file: &str, ttl: Duration) -> Process {
    children::start(
        PART,
        flavour,
        Product::NAME,
        &bench.place,
        &[file.to_owned(), ttl.as_secs().to_string()],
    )
}

/// Returns the time, in milliseconds, from a release until another waiter acquires the lock, when
/// the first waiter in the queue requested a long ttl and its process stays paused.
async fn behind_a_stopped_one(bench: Bench, flavour: Flavour) -> f64 {
    let dir = tests::temp_dir();
    let locks = LockManager::connect(&bench.place.url)
        .await
        .expect("lock-runtime connects");
    let acquire = || {
        locks
            .lock("order:1", LONG_TTL)
            .wait(LONG_TTL * 2)
            .acquire(OnDrop::Release)
    };
    let held = acquire().await.expect("the lock is free");
    let next = tokio::spawn(acquire());
    let child = start(
        &bench,
        flavour,
        &dir.path().join("holds").display().to_string(),
        LONG_TTL,
    );
    eventually("the other one waits", PATIENCE, async || {
        bench.server.exists("queue:{lock:order:1}").await
    })
    .await;
    child.pause();
    let released = Instant::now();
    held.release().await;
    let guard = next
        .await
        .expect("it does not panic")
        .expect("the lock is acquired in time");
    let took = released.elapsed();
    guard.release().await;
    took.as_secs_f64() * 1_000.0
}

async fn measure(bench: Bench, flavour: Flavour) -> Seen {
    let dir = tests::temp_dir();
    let file = dir.path().join("holds").display().to_string();
    let start = || start(&bench, flavour, &file, TTL);
    let round_trip = round_trip(&mut bench.connection().await).await;
    let mut children: Vec<Process> = (0..PROCESSES).map(|_| start()).collect();
    for child in &children {
        child.wait_for_line("ready").await;
    }
    clock::sleep(bench.window(CALM)).await;
    let mut killed = Vec::new();
    let mut stopped = Vec::new();
    for second in 0..bench.scaled(SECONDS) {
        clock::sleep(AROUND * 2).await;
        killed.push(clock::now_ns());
        children[second % PROCESSES].kill();
        clock::sleep(AROUND).await;
        children[second % PROCESSES] = start();
        let other = &children[(second + 2) % PROCESSES];
        stopped.push(clock::now_ns());
        other.pause();
        clock::sleep(STOPPED).await;
        other.resume();
    }
    drop(children);
    // Delete the keys that the killed processes left, so that later benchmarks do not find them.
    let emptied = redis::cmd("FLUSHALL")
        .query_async::<()>(&mut bench.connection().await)
        .await;
    emptied.expect("Redis replies");
    let history = History::load(file.as_ref());
    let mut holds = history.intervals();
    holds.sort_by_key(|hold| hold.start);
    Seen {
        holds,
        violations: history.violations().len(),
        killed,
        stopped,
        round_trip,
    }
}

impl Seen {
    /// Returns the longest time, in milliseconds, between the end of one critical section and the
    /// start of the next. Considers only sections that started in `from..to`.
    fn longest_pause(&self, from: u64, to: u64) -> f64 {
        let next = self
            .holds
            .windows(2)
            .filter(|two| (from..to).contains(&two[1].start));
        next.map(pause)
            .reduce(f64::max)
            .unwrap_or((to - from) as f64 / 1_000_000.0)
    }

    /// Returns whether the process that was killed at the time `at` was holding the lock.
    fn was_killed_in_its_hold(&self, at: u64) -> bool {
        let last = self.holds.iter().rev().find(|hold| hold.start <= at);
        last.is_some_and(|hold| hold.end == u64::MAX)
    }

    /// Returns the delay that each killed waiter caused, in round trips: the longest gap between
    /// critical sections just after the kill, minus the median gap.
    fn cost_of_a_killed_waiter(&self) -> Sample {
        let pauses: Sample = self.holds.windows(2).map(pause).collect();
        let ordinary = pauses.median();
        let longest = |at: &u64| {
            let next = self.holds.partition_point(|hold| hold.start <= *at).max(1);
            let round = &self.holds[next - 1..self.holds.len().min(next + PROCESSES)];
            round.windows(2).map(pause).fold(0.0, f64::max)
        };
        let waiters = self
            .killed
            .iter()
            .filter(|at| !self.was_killed_in_its_hold(**at));
        waiters
            .map(|at| (longest(at) - ordinary) / 1_000.0 / self.round_trip)
            .collect()
    }

    /// Returns the median hand-off speed after the first fault, divided by the speed before it.
    fn pace(&self) -> f64 {
        let (before, since) = self.holds.split_at(
            self.holds
                .partition_point(|hold| hold.start < self.killed[0]),
        );
        let median = |holds: &[Interval]| holds.windows(2).map(pause).collect::<Sample>().median();
        median(before) / median(since)
    }

    fn cost_of_a_stopped_one(&self) -> Sample {
        let over = nanos(STOPPED + AROUND);
        self.stopped
            .iter()
            .map(|at| self.longest_pause(*at, at + over))
            .collect()
    }
}

/// Returns the gap between two critical sections, in milliseconds.
fn pause(two: &[Interval]) -> f64 {
    two[1].start.saturating_sub(two[0].end) as f64 / 1_000_000.0
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let seconds = bench.scaled(SECONDS);
    println!("## Killed and paused waiters\n");
    println!(
        "For {seconds} s, {PROCESSES} processes each hold one lock for 1 ms at a time. Every second, one is killed and \
         another is paused for {STOPPED:?}. This runs only with network delay, because on loopback a process takes far \
         longer to exit than a round trip. The other crates have no queue that a waiter could block.\n"
    );
    let flavour = Flavour::Delayed;
    let seen = flavour.run(measure(bench.by(flavour), flavour));
    let killed = seen.cost_of_a_killed_waiter();
    let stopped = seen.cost_of_a_stopped_one();
    let behind_stopped = block_on(behind_a_stopped_one(bench.by(flavour), flavour));
    let mut table = Table::new(["measure", "result"]);
    table.row(["acquisitions", &seen.holds.len().to_string()]);
    table.row(["mutual exclusion violations", &seen.violations.to_string()]);
    table.row([
        "delay caused by a killed waiter, round trips",
        &killed.spread(1),
    ]);
    table.row(["delay caused by a paused process, ms", &stopped.spread(0)]);
    table.row([
        "delay caused by a waiter with a 30 s ttl that stays paused, ms",
        &format!("{behind_stopped:.0}"),
    ]);
    table.row([
        "hand-off speed between faults / before the first fault",
        &format!("{:.2}", seen.pace()),
    ]);
    println!("{}", table.markdown());
    let violations = seen.violations;
    report.check(
        "killed and paused waiters",
        flavour,
        "no violations",
        &violations.to_string(),
        violations == 0,
    );
}
