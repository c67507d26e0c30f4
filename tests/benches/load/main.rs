//! Runs one manager under load: many concurrent calls, waiters and leases.
//!
//! `cargo bench -p benches --bench load` starts a `redis-server` and runs each load in a separate
//! process, to isolate its memory and CPU time. The baseline sends the same commands through the
//! `redis` crate. The program fails if a call is `Unavailable` on a healthy server, if a lease is
//! lost, or if memory keeps growing.
//!
//! `-- LOAD...` runs only these loads, and `-- --quick` scales them down.
#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::env;
use std::process::ExitCode;

use tests::measure::Table;
use tests::server::RedisServer;

use crate::children::CHILD;

mod baseline;
mod calls;
mod children;
mod leases;
#[path = "../peers/procfs.rs"]
mod procfs;
mod waiters;

/// The server and settings that all loads share.
pub(crate) struct Bench {
    pub(crate) server: RedisServer,
    pub(crate) quick: bool,
}

impl Bench {
    /// Returns `amount` in a full run, or 10% of `amount` with `--quick`.
    pub(crate) fn scaled(&self, amount: usize) -> usize {
        if self.quick { amount / 10 } else { amount }
    }
}

/// The results of one load, which form a row of the printed table.
#[derive(Default)]
pub(crate) struct Row {
    pub(crate) load: String,
    pub(crate) calls: usize,
    pub(crate) unavailable: usize,
    pub(crate) lost: usize,
    /// The memory use per call, waiter or lease, in bytes.
    pub(crate) memory: Option<f64>,
    /// The baseline's memory use per call, in bytes.
    pub(crate) baseline: Option<f64>,
    /// The number of concurrent calls.
    pub(crate) concurrency: usize,
    /// Memory growth after the warm-up, in MB.
    pub(crate) growth: f64,
    pub(crate) cpu_time: String,
    pub(crate) time: String,
}

/// Memory growth counts as a leak if it exceeds both `MAX_GROWTH_MB` and `MAX_GROWTH_FRACTION` of
/// the memory that all concurrent calls use. Some growth is normal, because the allocator's
/// overhead grows for about 20 rounds before it levels off.
const MAX_GROWTH_MB: f64 = 5.0;
const MAX_GROWTH_FRACTION: f64 = 0.2;

impl Row {
    fn cells(&self) -> [String; 7] {
        [
            self.load.clone(),
            self.calls.to_string(),
            self.unavailable.to_string(),
            match (self.memory, self.baseline) {
                (Some(bytes), Some(baseline)) => format!("{bytes:.0} (baseline {baseline:.0})"),
                (Some(bytes), None) => format!("{bytes:.0}"),
                _ => String::new(),
            },
            format!("{:.1}", self.growth),
            self.cpu_time.clone(),
            self.time.clone(),
        ]
    }

    fn failures(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        if self.unavailable > 0 {
            wrong.push(format!(
                "{} calls were Unavailable on a healthy server",
                self.unavailable
            ));
        }
        if self.lost > 0 {
            wrong.push(format!("{} leases were lost", self.lost));
        }
        let needed = self.memory.unwrap_or(0.0) * self.concurrency as f64 / 1e6;
        if self.growth > MAX_GROWTH_MB.max(MAX_GROWTH_FRACTION * needed) {
            wrong.push(format!("the process grew by {:.1} MB", self.growth));
        }
        wrong
            .into_iter()
            .map(|what| format!("{}: {what}", self.load))
            .collect()
    }
}

type Load = fn(&Bench) -> Vec<Row>;

const LOADS: [(&str, Load); 3] = [
    ("calls", calls::run),
    ("waiters", waiters::run),
    ("leases", leases::run),
];

fn main() -> ExitCode {
    // Cargo passes `--bench` to every benchmark.
    let mut args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if let Some((first, role)) = args.split_first()
        && first == CHILD
    {
        return children::child_main(role);
    }
    let quick = args.iter().any(|arg| arg == "--quick");
    args.retain(|arg| arg != "--quick");
    if let Some(unknown) = args
        .iter()
        .find(|arg| LOADS.iter().all(|(name, _)| name != arg))
    {
        let names: Vec<_> = LOADS.iter().map(|(name, _)| *name).collect();
        eprintln!(
            "usage: load [--quick] [LOAD...]\nunknown load {unknown}; choose from: {}",
            names.join(", ")
        );
        return ExitCode::from(2);
    }
    let server = children::block_on(RedisServer::start());
    let bench = Bench { server, quick };
    let mut table = Table::new([
        "load",
        "calls",
        "`Unavailable`",
        "bytes per call",
        "growth, MB",
        "CPU time",
        "time",
    ]);
    let mut wrong = Vec::new();
    for (name, run) in LOADS {
        if args.is_empty() || args.iter().any(|arg| arg == name) {
            for row in run(&bench) {
                println!("{}", row.cells().join(" | "));
                table.row(row.cells());
                wrong.extend(row.failures());
            }
        }
    }
    println!();
    println!("{}", table.markdown());
    for wrong in &wrong {
        println!("FAILED: {wrong}");
    }
    if wrong.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Formats a measurement relative to the baseline.
pub(crate) fn relative_to(measured: f64, baseline: f64) -> String {
    format!("{:.2} × baseline", measured / baseline)
}
