//! The wait on a hot key through each interface, beside a hand-written lock that polls quickly.

use std::sync::LazyLock;
use std::time::Duration;

use tests::measure::Table;

use super::deployment::Case;
use super::locks::{Interface, Kind, QUICK_PAUSE_MS};
use super::sale::{self, Totals};
use crate::Bench;

const WINDOW: Duration = Duration::from_secs(30);
const LOAD: u32 = 85;

pub(super) static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let mut cases = Vec::new();
    for (name, interface) in [
        ("attribute", Interface::Attribute),
        ("fenced", Interface::Fenced),
        ("run", Interface::Run),
        ("guard", Interface::Guard),
        ("dropped-guard", Interface::DroppedGuard),
    ] {
        for body_ms in [5, 20, 50] {
            let name = format!("wait-{name}-{body_ms}ms");
            let mut case = sale::at_load(name, LOAD, body_ms, sale::single);
            case.deployment = case.deployment.with_pauses(QUICK_PAUSE_MS, QUICK_PAUSE_MS);
            case.deployment.interface = interface;
            cases.push(case);
        }
    }
    cases
});

fn cells(totals: &Totals, polling: &Totals) -> [String; 7] {
    let relative = |wait: fn(&Totals) -> f64| {
        format!("{:.0} ({:.2})", wait(totals), wait(totals) / wait(polling))
    };
    let [.., between_processes, within_a_process] = totals.idle_cells();
    [
        relative(Totals::mean_wait),
        totals.ratio_by_seed(polling),
        relative(Totals::p99_wait),
        format!("{:.1}%", totals.percent_refused()),
        format!("{:.1}", totals.requests_per_order()),
        between_processes,
        within_a_process,
    ]
}

/// Prints the results. They are not checked, because they depend on the speed of the machine.
pub(super) fn compare(bench: &Bench, cases: &[Case]) {
    println!("## The wait on a hot key\n");
    println!(
        "The flash sale with single keys at {LOAD}% load. The hand-written lock retries after {} to {} ms, and numbers in \
         brackets after a wait are ratios to it. An idle time is that between two bodies, if the second was waiting: \
         mean / p99 in ms (count).\n",
        QUICK_PAUSE_MS.0, QUICK_PAUSE_MS.1
    );
    let mut table = Table::new([
        "case",
        "lock",
        "mean wait, ms",
        "ratio by seed",
        "p99 wait, ms",
        "refused",
        "requests per order",
        "idle between processes",
        "idle within a process",
    ]);
    for &case in cases {
        let runs = case.run_with_both_locks(bench, WINDOW);
        let totals = runs.map(|runs| Totals::of(case, &runs));
        for (kind, of_lock) in Kind::BOTH.into_iter().zip(&totals) {
            let names = [case.workload.name, kind.name()].map(String::from);
            table.row(names.into_iter().chain(cells(of_lock, &totals[0])));
        }
    }
    println!("{}", table.markdown());
}
