//! Compares how the library and a hand-written `SET NX` lock recover from a slow server (guarantee
//! 13).
//!
//! Each case runs both locks at the same time, on separate servers with the same load and fault.
//! The program fails if the library misses a target, unless the miss is [documented](cases::is_documented).
//! The servers' capacity is modelled, so an unoptimized build gives valid results:
//!
//! `cargo bench --profile dev --workspace --all-features --bench availability -- [FILTER]...`
#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::process::{ExitCode, Stdio};
use std::{env, thread};

use clap::Parser;
use futures_util::{StreamExt, stream};
use tests::availability::{Measurement, Scenario, Subject};
use tests::measure::Table;
use tokio::process::Command;

use crate::comparison::{COLUMNS, Comparison, LEGEND};

mod cases;
mod comparison;

/// Compares how the library and a hand-written lock recover from a slow server.
#[derive(Parser)]
struct Options {
    /// Runs only the cases whose name contains one of these strings
    filters: Vec<String>,
    /// The number of cases that run concurrently
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Lists the cases instead of running them
    #[arg(long)]
    list: bool,
    /// Prints all measurements of each case
    #[arg(long)]
    verbose: bool,
    /// Runs the case with this name, as a child process
    #[arg(long, hide = true)]
    child: Option<String>,
    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// A row of the table, and the targets that its case missed.
struct Outcome {
    name: &'static str,
    cells: Vec<String>,
    misses: Vec<String>,
}

impl Outcome {
    fn is_documented(&self) -> bool {
        // A remark in parentheses is not a miss.
        let mut misses = self.misses.iter().filter(|miss| !miss.starts_with('('));
        misses.all(|miss| cases::is_documented(self.name, miss))
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    let mut cases = cases::all();
    if let Some((_, scenario)) = cases
        .iter()
        .find(|(name, _)| options.child.as_deref() == Some(name))
    {
        compare(*scenario, options.verbose);
        return ExitCode::SUCCESS;
    }
    if !options.filters.is_empty() {
        cases.retain(|(name, _)| options.filters.iter().any(|filter| name.contains(filter)));
    }
    if cases.is_empty() {
        eprintln!("No case matches the filters. Use --list without filters to see the names.");
        return ExitCode::from(2);
    }
    if options.list {
        for (name, _) in cases {
            println!("{name}");
        }
        return ExitCode::SUCCESS;
    }
    let runs = stream::iter(cases).map(|(name, _)| run_in_child(name, options.verbose));
    let mut outcomes: Vec<_> = block_on(runs.buffer_unordered(options.jobs.into()).collect());
    let order = cases::all();
    outcomes.sort_by_key(|outcome| order.iter().position(|(name, _)| *name == outcome.name));
    report(&outcomes)
}

fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime starts").block_on(future)
}

/// Runs a case in a separate process, so that its background work cannot affect later cases.
async fn run_in_child(name: &'static str, is_verbose: bool) -> Outcome {
    let mut command = Command::new(env::current_exe().expect("the benchmark knows its path"));
    command
        .args(["--child", name])
        .args(is_verbose.then_some("--verbose"));
    let child = command
        .stdout(Stdio::piped())
        .spawn()
        .expect("the benchmark can start itself");
    let output = child
        .wait_with_output()
        .await
        .expect("the child's output can be read");
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines().map(str::to_owned);
    let cells: Vec<_> = lines.by_ref().take(COLUMNS.len()).collect();
    let mut misses: Vec<_> = lines.collect();
    if !output.status.success() {
        misses.push(format!("the case did not finish ({})", output.status));
    }
    eprintln!(
        "{name}: {}",
        if misses.is_empty() { "ok" } else { "MISSED" }
    );
    Outcome {
        name,
        cells,
        misses,
    }
}

/// Runs the scenario with the library and with the hand-written lock. Prints one line for each cell
/// of the case's table row, then one for each missed target, for the parent process to read.
fn compare(scenario: Scenario, is_verbose: bool) {
    let start =
        |subject| thread::spawn(move || block_on(tests::availability::run(&scenario, subject)));
    let results = [start(Subject::Control), start(Subject::Library)].map(thread::JoinHandle::join);
    let [control, library]: [Measurement; 2] =
        results.map(|result| result.expect("the run finishes"));
    if is_verbose {
        eprintln!("{scenario:?}\n  control: {control:.2?}\n  library: {library:.2?}");
    }
    let comparison = Comparison {
        scenario,
        control,
        library,
    };
    for line in comparison.cells().into_iter().chain(comparison.misses()) {
        println!("{line}");
    }
}

fn report(outcomes: &[Outcome]) -> ExitCode {
    let mut table = Table::new(["Case"].into_iter().chain(COLUMNS));
    for outcome in outcomes {
        table.row(
            [outcome.name]
                .into_iter()
                .chain(outcome.cells.iter().map(String::as_str)),
        );
    }
    println!("\n{}\n{LEGEND}\n", table.markdown());
    let failed: Vec<_> = outcomes
        .iter()
        .filter(|outcome| !outcome.misses.is_empty())
        .collect();
    for outcome in &failed {
        let (name, misses) = (outcome.name, outcome.misses.join("; "));
        if outcome.is_documented() {
            println!("MISSED {name}, as documented: {misses}");
        } else {
            println!("MISSED {name}: {misses}");
        }
    }
    println!(
        "{} of {} cases met every target.",
        outcomes.len() - failed.len(),
        outcomes.len()
    );
    if failed.iter().all(|outcome| outcome.is_documented()) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
