//! Flash sales and shopping carts, beside a hand-written lock that sleeps and retries.

use std::time::Duration;

use tests::measure::{Sample, Table};
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tokio::time::Instant;

use self::deployment::Case;
use self::locks::{Kind, PAUSE_MS, WAIT};
use self::workloads::{Call, WORKLOADS, Workload};
use crate::Bench;
use crate::report::Report;
use crate::runtimes::Flavour;

mod chart;
mod crowding;
mod deployment;
mod hot_key;
mod link;
mod locks;
mod long_holders;
mod sale;
mod saturated;
mod starving;
mod sweep;
mod workloads;

const FLAVOUR: Flavour = Flavour::TwoWorkers;
const ROUNDS: usize = 2;
const WINDOW: Duration = Duration::from_secs(5);
const ROUND_TRIP: Duration = Duration::from_millis(2);

/// The results of one lock in all rounds.
#[derive(Default)]
struct Totals {
    /// The bodies that ended within the window.
    completed: usize,
    failed: usize,
    /// The commands that Redis executed, including those inside scripts.
    commands: u64,
    /// The waits of single-key and multi-key calls in ms. A failed call counts as its whole wait.
    waits: [Sample; 2],
    /// The longest time for which a call waited while no body was running.
    longest_idle: Duration,
}

impl Totals {
    fn add(&mut self, mut calls: Vec<Call>, end: Instant) {
        calls.sort_by_key(|call| call.body);
        let mut busy_until = None;
        for call in calls {
            self.waits[usize::from(call.has_several_keys())].push(call.waited_ms());
            let Some([started, ended]) = call.body else {
                self.failed += 1;
                continue;
            };
            self.completed += usize::from(ended <= end);
            let idle_since = busy_until.unwrap_or(call.called).max(call.called);
            self.longest_idle = self.longest_idle.max(started - idle_since);
            busy_until = busy_until.max(Some(ended));
        }
    }

    fn cells(&self, hand_written: &Self) -> [String; 7] {
        let all: Sample = self
            .waits
            .iter()
            .flat_map(Sample::numbers)
            .copied()
            .collect();
        let p99 = |index: usize| {
            let [p99, of_hand_written] =
                [self, hand_written].map(|totals| totals.waits[index].quantile(0.99));
            if p99.is_nan() {
                "–".to_owned()
            } else {
                format!("{p99:.0} ({:.2})", p99 / of_hand_written)
            }
        };
        let share = self.completed as f64 / hand_written.completed as f64;
        [
            format!("{} ({share:.2})", self.completed),
            self.failed.to_string(),
            format!("{:.0}", all.quantile(0.9)),
            p99(0),
            p99(1),
            self.longest_idle.as_millis().to_string(),
            format!(
                "{:.1}",
                self.commands as f64 / (all.len() - self.failed) as f64
            ),
        ]
    }
}

async fn commands_executed(server: &RedisServer) -> u64 {
    let stats: String = server.call(&["INFO", "stats"]).await;
    let count = stats
        .lines()
        .find_map(|line| line.strip_prefix("total_commands_processed:"));
    count
        .and_then(|count| count.parse().ok())
        .expect("INFO counts commands")
}

/// Returns the results of the hand-written lock and of the library.
async fn measure(bench: Bench, workload: Workload) -> [Totals; 2] {
    let link = Proxy::start(bench.server.port());
    link.requests(Flow::Delay(ROUND_TRIP / 2));
    link.replies(Flow::Delay(ROUND_TRIP / 2));
    let window = bench.window(WINDOW);
    let mut results = [Totals::default(), Totals::default()];
    for round in 0..bench.rounds(ROUNDS) {
        for (kind, totals) in Kind::BOTH.into_iter().zip(&mut results) {
            let mut locks = Vec::new();
            for _ in 0..workload.processes {
                locks.push(kind.connect(&[link.port()], WAIT).await);
            }
            let before = commands_executed(&bench.server).await;
            let end = Instant::now() + window;
            totals.add(workload.run(&locks, window, round as u64).await, end);
            totals.commands += commands_executed(&bench.server).await - before;
        }
    }
    results
}

/// Returns the names that select a single workload.
pub(crate) fn cases() -> impl Iterator<Item = &'static str> {
    let others = [
        &sweep::CASES,
        &sale::CASES,
        &hot_key::CASES,
        &crowding::CASES,
        &saturated::CASES,
    ];
    let others = others.into_iter().flat_map(|cases| cases.iter());
    WORKLOADS
        .iter()
        .chain(others.map(|case| &case.workload))
        .map(|workload| workload.case)
        .chain(starving::cases())
        .chain([long_holders::CASE])
}

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let mut workloads = WORKLOADS.to_vec();
    workloads.retain(|workload| bench.includes(workload.case));
    if !workloads.is_empty() {
        compare(bench, &workloads, report);
    }
    let selected = |cases: &[Case]| {
        let mut cases = cases.to_vec();
        cases.retain(|case| bench.includes(case.workload.case));
        Some(cases).filter(|cases| !cases.is_empty())
    };
    if let Some(cases) = selected(&sweep::CASES) {
        sweep::compare(bench, &cases);
    }
    if let Some(cases) = selected(&sale::CASES) {
        sale::compare(bench, &cases);
    }
    if let Some(cases) = selected(&hot_key::CASES) {
        hot_key::compare(bench, &cases);
    }
    if let Some(cases) = selected(&crowding::CASES) {
        crowding::compare(bench, &cases);
    }
    if let Some(cases) = selected(&saturated::CASES) {
        saturated::compare(bench, &cases);
    }
    starving::compare(bench, report);
    if bench.includes(long_holders::CASE) {
        long_holders::compare(bench, report);
    }
}

fn compare(bench: &Bench, workloads: &[Workload], report: &mut Report) {
    println!("## Flash sales and carts\n");
    println!(
        "Four processes, unless stated otherwise, with `wait = {WAIT:?}` and a round trip of {ROUND_TRIP:?}. A process here has \
         its own connection and manager; all of them run in one program, on {}. The hand-written lock retries after {} to {} ms. \
         Numbers in brackets are ratios to the hand-written lock. Commands include those inside scripts.\n",
        FLAVOUR.name(),
        PAUSE_MS.0,
        PAUSE_MS.1
    );
    let mut table = Table::new([
        "workload, body",
        "lock",
        "completed",
        "failed",
        "p90 wait, ms",
        "single-key p99, ms",
        "multi-key p99, ms",
        "longest idle gap, ms",
        "commands per acquisition",
    ]);
    for &workload in workloads {
        let [hand_written, library] = FLAVOUR.run(measure(bench.clone(), workload));
        for (kind, totals) in [
            (Kind::HandWritten, &hand_written),
            (Kind::Library, &library),
        ] {
            let names = [workload.name, kind.name()].map(String::from);
            table.row(names.into_iter().chain(totals.cells(&hand_written)));
        }
        report.check(
            workload.name,
            FLAVOUR,
            &format!(
                "at most the hand-written lock's {} failed calls",
                hand_written.failed
            ),
            &library.failed.to_string(),
            library.failed <= hand_written.failed,
        );
    }
    println!("{}", table.markdown());
}
