//! Processes that are killed and stopped while they take turns: what that costs the others.

use std::time::{Duration, Instant};

use lock_runtime::{LockManager, redis};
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
/// A lock whose holder is killed ends with this.
const TTL: Duration = Duration::from_secs(1);
/// Far longer than a grant to a stopped process may last.
const LONG_TTL: Duration = Duration::from_secs(30);
/// What is looked at before and after something has happened.
const AROUND: Duration = Duration::from_millis(100);
/// For how long nothing happens at first.
const CALM: Duration = Duration::from_secs(2);
/// For how long one is stopped.
const STOPPED: Duration = Duration::from_millis(700);

/// The part of each process: it takes the lock until it is killed.
pub(crate) async fn child(part: Part) {
    let locks = LockManager::connect(&part.place.url).await.expect("the product connects");
    let history = History::to_file(part.word::<String>(0).as_ref());
    let ttl = Duration::from_secs(part.word(1));
    println!("ready");
    loop {
        let wanted = locks.lock("order:1", ttl).wait(Duration::from_secs(60)).acquire();
        let guard = wanted.await.expect("the lock is had in time");
        // In this order: a process that is stopped in between must not believe too long.
        let (now, left) = (Instant::now(), guard.remaining());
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
    /// In seconds.
    round_trip: f64,
}

fn start(bench: &Bench, flavour: Flavour, file: &str, ttl: Duration) -> Process {
    children::start(PART, flavour, Product::NAME, &bench.place, &[file.to_owned(), ttl.as_secs().to_string()])
}

/// From a release to the grant, behind a waiter that wants a long lease and stays stopped; in milliseconds.
async fn behind_a_stopped_one(bench: Bench, flavour: Flavour) -> f64 {
    let dir = tests::temp_dir();
    let locks = LockManager::connect(&bench.place.url).await.expect("the product connects");
    let acquire = || locks.lock("order:1", LONG_TTL).wait(LONG_TTL * 2).acquire();
    let held = acquire().await.expect("the lock is free");
    let next = tokio::spawn(acquire());
    let child = start(&bench, flavour, &dir.path().join("holds").display().to_string(), LONG_TTL);
    eventually("the other one waits", PATIENCE, async || bench.server.exists("queue:{lock:order:1}").await)
        .await;
    child.pause();
    let released = Instant::now();
    held.release().await;
    let guard = next.await.expect("it does not panic").expect("the lock is had in time");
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
    let (mut killed, mut stopped) = (Vec::new(), Vec::new());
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
    // What killed processes have left ends by itself, but later than the next section begins.
    let emptied = redis::cmd("FLUSHALL").query_async::<()>(&mut bench.connection().await).await;
    emptied.expect("the server answers");
    let history = History::load(file.as_ref());
    let mut holds = history.intervals();
    holds.sort_by_key(|hold| hold.start);
    Seen { holds, violations: history.violations().len(), killed, stopped, round_trip }
}

impl Seen {
    /// The longest time between two holds of those that began within these times, in milliseconds.
    fn longest_pause(&self, from: u64, to: u64) -> f64 {
        let next = self.holds.windows(2).filter(|two| (from..to).contains(&two[1].start));
        next.map(pause).reduce(f64::max).unwrap_or((to - from) as f64 / 1_000_000.0)
    }

    /// Whether the lock was held at that moment by one that did not live to give it back.
    fn was_killed_in_its_hold(&self, at: u64) -> bool {
        let last = self.holds.iter().rev().find(|hold| hold.start <= at);
        last.is_some_and(|hold| hold.end == u64::MAX)
    }

    /// The longest pause before the next holds, one of which would have been that of the killed waiter, less an ordinary
    /// pause: in round trips.
    fn cost_of_a_killed_waiter(&self) -> Sample {
        let pauses: Sample = self.holds.windows(2).map(pause).collect();
        let ordinary = pauses.median();
        let longest = |at: &u64| {
            let next = self.holds.partition_point(|hold| hold.start <= *at).max(1);
            let round = &self.holds[next - 1..self.holds.len().min(next + PROCESSES)];
            round.windows(2).map(pause).fold(0.0, f64::max)
        };
        let waiters = self.killed.iter().filter(|at| !self.was_killed_in_its_hold(**at));
        waiters.map(|at| (longest(at) - ordinary) / 1_000.0 / self.round_trip).collect()
    }

    /// How fast the lock goes from hold to hold between the faults, over how fast it went before the first: by the medians.
    fn pace(&self) -> f64 {
        let (before, since) =
            self.holds.split_at(self.holds.partition_point(|hold| hold.start < self.killed[0]));
        let median = |holds: &[Interval]| holds.windows(2).map(pause).collect::<Sample>().median();
        median(before) / median(since)
    }

    fn cost_of_a_stopped_one(&self) -> Sample {
        let over = nanos(STOPPED + AROUND);
        self.stopped.iter().map(|at| self.longest_pause(*at, at + over)).collect()
    }
}

/// The time between two holds, in milliseconds.
fn pause(two: &[Interval]) -> f64 {
    two[1].start.saturating_sub(two[0].end) as f64 / 1_000_000.0
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Runs the row.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let seconds = bench.scaled(SECONDS);
    report.say("## Processes that are killed and stopped\n");
    report.say(&format!(
        "For {seconds} s, {PROCESSES} processes take one lock for 1 ms each. Each second one is killed, and another one \
         is stopped for {STOPPED:?}. Only behind the link: without it, a process takes far longer to end than a round trip. The \
         peers have no queue in which a waiter could hold others up.\n"
    ));
    // Elsewhere it takes far longer to end a process than a command is on its way.
    let flavour = Flavour::Delayed;
    let seen = flavour.run(measure(bench.by(flavour), flavour));
    let (killed, stopped) = (seen.cost_of_a_killed_waiter(), seen.cost_of_a_stopped_one());
    let mut table =
        Table::new(["holds", "violations", "a killed waiter costs, round trips", "a stopped one costs, ms"]);
    table.row([
        seen.holds.len().to_string(),
        seen.violations.to_string(),
        killed.spread(1),
        stopped.spread(0),
    ]);
    report.say(&table.markdown());
    let row = "4 processes, one killed and one stopped each second";
    report.counted(row, flavour, "no violation", &seen.violations.to_string(), seen.violations == 0);
    let target = "a killed waiter costs ≤ 1 round trip";
    report.timed(row, flavour, target, &killed.spread(1), killed.median() <= 1.0);
    let (target, pace) = ("between them ≥ 0.95 of the speed before", seen.pace());
    report.timed(row, flavour, target, &format!("{pace:.2}"), pace >= 0.95);
    let met = stopped.quantile(1.0) <= 1_000.0;
    report.timed(row, flavour, "a stopped one costs ≤ 1 s", &format!("{} ms", stopped.spread(0)), met);
    let cost = block_on(behind_a_stopped_one(bench.by(flavour), flavour));
    let row = "a waiter with a ttl of 30 s that stays stopped";
    report.timed(row, flavour, "costs ≤ 1 s", &format!("{cost:.0} ms"), cost <= 1_000.0);
}
