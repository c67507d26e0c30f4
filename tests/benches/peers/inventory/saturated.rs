//! Carts that overlap in many ways, on a machine whose CPUs are saturated by other work.

use std::hint::spin_loop;
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use tests::measure::Table;

use super::deployment::{Case, Deployment, Run};
use super::locks::{Kind, PAUSE_MS, WAIT};
use super::sale::Totals;
use super::workloads::Arrivals::PerSecond;
use super::workloads::{Workload, some_of};
use crate::Bench;

const WINDOW: Duration = Duration::from_secs(8);
const BUSY_THREADS_PER_CPU: usize = 4;

pub(super) static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let case = |(name, processes)| Case {
        workload: Workload {
            case: name,
            name,
            processes,
            arrivals: PerSecond(60),
            body_ms: 50,
            keys: |random, _| some_of(random, 3, 20),
        },
        deployment: Deployment::NEAR,
        seeds: 3,
    };
    [("saturated-carts-1", 1), ("saturated-carts-4", 4)]
        .map(case)
        .into()
});

/// Keeps every CPU busy until the result is dropped.
fn saturate_cpus() -> Arc<()> {
    let is_running = Arc::new(());
    let cpus = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    for _ in 0..cpus * BUSY_THREADS_PER_CPU {
        let is_running = Arc::downgrade(&is_running);
        thread::spawn(move || {
            while is_running.strong_count() > 0 {
                spin_loop();
            }
        });
    }
    is_running
}

fn cells(case: Case, runs: &[Run]) -> [String; 5] {
    let refused = |run: &Run| run.calls.iter().filter(|call| call.body.is_none()).count();
    let by_seed: Vec<_> = runs.iter().map(refused).collect();
    let carts: usize = runs.iter().map(|run| run.calls.len()).sum();
    let totals = Totals::of(case, runs);
    [
        format!("{} of {carts}", by_seed.iter().sum::<usize>()),
        format!("{by_seed:?}"),
        format!("{:.0}", totals.mean_wait()),
        format!("{:.0}", totals.p99_wait()),
        format!("{:.1}", totals.requests_per_order()),
    ]
}

/// Prints the results. They are not checked, because they depend on the speed of the machine.
pub(super) fn compare(bench: &Bench, cases: &[Case]) {
    println!("## Overlapping carts with saturated CPUs\n");
    println!(
        "60 carts per second each need 3 of 20 products for 50 ms, so each product is needed for almost half of the time. They \
         have `wait = {WAIT:?}` and a round trip of 1 ms, and a name ends in the number of processes. {BUSY_THREADS_PER_CPU} \
         threads for each CPU spin meanwhile. The hand-written lock retries after {} to {} ms.\n",
        PAUSE_MS.0, PAUSE_MS.1
    );
    let mut table = Table::new([
        "case",
        "lock",
        "refused",
        "refused by seed",
        "mean wait, ms",
        "p99 wait, ms",
        "requests per cart",
    ]);
    let _busy_threads = saturate_cpus();
    for &case in cases {
        let runs = case.run_with_both_locks(bench, WINDOW);
        for (kind, runs) in Kind::BOTH.into_iter().zip(runs) {
            let names = [case.workload.name, kind.name()].map(String::from);
            table.row(names.into_iter().chain(cells(case, &runs)));
        }
    }
    println!("{}", table.markdown());
}
