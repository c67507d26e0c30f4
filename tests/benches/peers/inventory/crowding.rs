//! Whether busy processes crowd out one that is far away, is quiet, has a short `wait` or polls.

use std::sync::LazyLock;
use std::time::Duration;

use tests::measure::Table;
use tests::random::Random;

use super::deployment::{Case, Deployment, Run};
use super::locks::Kind;
use super::workloads::Arrivals::{BesideCrowd, BesideLoops, Loops};
use super::workloads::{Call, Workload};
use crate::Bench;

const WINDOW: Duration = Duration::from_secs(15);

type Keys = fn(&mut Random, usize) -> Vec<u64>;
const SINGLE: Keys = |_, _| vec![0];
const CART: Keys = |random, _| vec![0, 1 + random.below(50)];
const BOTH_OR_EITHER: Keys = |random, process| match process {
    0 => vec![0, 1],
    _ => vec![random.below(2)],
};

pub(super) static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let mut cases = Vec::new();
    let mut add = |name: String, processes, arrivals, body_ms, keys, deployment| {
        let name = name.leak();
        let workload = Workload {
            case: name,
            name,
            processes,
            arrivals,
            body_ms,
            keys,
        };
        cases.push(Case {
            workload,
            deployment,
            seeds: if processes < 100 { 3 } else { 1 },
        });
    };
    let (near, quorum) = (Deployment::NEAR, Deployment::QUORUM);
    for (place, keys, deployment) in [
        ("carts-at-5", CART, near.with_first_at(5)),
        ("carts-at-8", CART, near.with_first_at(8)),
        ("quorum-at-5", SINGLE, quorum.with_first_at(5)),
    ] {
        for body_ms in [5, 20, 100] {
            let name = format!("far-{place}-{body_ms}ms");
            add(name, 2, Loops(4), body_ms, keys, deployment);
        }
    }
    for (orders, keys) in [("single", SINGLE), ("carts", CART)] {
        for (first, deployment) in [
            ("short-wait", near.with_first_waiting(150)),
            ("far", near.with_first_at(8)),
            ("polling", near.with_first_polling()),
        ] {
            let name = format!("quiet-{first}-{orders}");
            add(name, 4, BesideLoops(3, 4), 5, keys, deployment);
        }
    }
    for busy in [3, 5, 8] {
        let (name, deployment) = (format!("quiet-beside-{busy}"), near.with_first_waiting(300));
        add(name, 1 + busy, BesideLoops(3, 4), 20, SINGLE, deployment);
    }
    for loops in [4, 16] {
        let name = format!("slow-polling-{}-loops", 3 * loops);
        let deployment = near.with_first_polling().with_first_waiting(5_000);
        let deployment = deployment.with_pauses((50, 150), (30, 50));
        add(name, 4, BesideLoops(3, loops), 20, SINGLE, deployment);
    }
    let (name, deployment) = ("quiet-far-quorum".to_owned(), quorum.with_first_at(8));
    add(name, 2, BesideLoops(3, 4), 5, SINGLE, deployment);
    for body_ms in [5, 20] {
        let name = format!("quiet-two-busy-keys-{body_ms}ms");
        add(name, 4, BesideLoops(3, 4), body_ms, BOTH_OR_EITHER, near);
    }
    for body_ms in [1, 5, 20] {
        let name = format!("without-wait-{body_ms}ms");
        // The calls that wait need the key for about half of the time.
        let arrivals = BesideCrowd(500 / (body_ms + 2));
        let deployment = near.with_first_waiting(150);
        add(name, 7, arrivals, body_ms.into(), SINGLE, deployment);
    }
    add("hundred".to_owned(), 100, Loops(2), 5, SINGLE, near);
    cases
});

/// Returns the failed calls, all calls and their ratio.
fn refusals<'a>(calls: impl Iterator<Item = &'a Call>) -> String {
    let (mut refused, mut all) = (0_usize, 0_usize);
    for call in calls {
        refused += usize::from(call.body.is_none());
        all += 1;
    }
    format!(
        "{refused} of {all} ({:.0}%)",
        100.0 * refused as f64 / all as f64
    )
}

fn cells(runs: &[Run]) -> [String; 4] {
    let calls = || runs.iter().flat_map(|run| &run.calls);
    let worst: usize = runs.iter().map(Run::worst_process_refused).sum();
    let commands: u64 = runs.iter().map(|run| run.commands).sum();
    let acquisitions = calls().filter(|call| call.body.is_some()).count();
    [
        refusals(calls().filter(|call| call.process == 0)),
        refusals(calls().filter(|call| !call.wait.is_zero())),
        worst.to_string(),
        format!("{:.1}", commands as f64 / acquisitions as f64),
    ]
}

/// Prints the results. They are not checked, because they depend on the speed of the machine.
pub(super) fn compare(bench: &Bench, cases: &[Case]) {
    println!("## One process beside busy ones\n");
    println!(
        "`far`: two processes with four loops each, and the first has the round trip in the name instead of 1 ms. `quiet`: the \
         first process makes three calls per second beside three with four loops each, with 5 ms bodies. It waits for only \
         150 ms, has a round trip of 8 ms, or uses the hand-written lock. On the quorum, only one other process is busy. \
         `beside`: that many are busy, with 20 ms bodies, and it waits for 300 ms. `slow-polling`: with 20 ms bodies, it polls every 100 ms \
         for 5 s, and the hand-written lock of the others every 30 to 50 ms. \
         `two-busy-keys`: it needs two keys, and each call of the others needs one of them. \
         `without-wait`: three processes use half of the key's time, and the first waits for only 150 ms. Four others make \
         1,000 calls per second that do not wait. `hundred`: 100 processes with two loops each on one key.\n"
    );
    let mut table = Table::new([
        "case",
        "lock",
        "refused in the first process",
        "refused of all that wait",
        "refused in the worst process",
        "commands per acquisition",
    ]);
    for case in cases {
        let runs = case.run_with_both_locks(bench, WINDOW);
        for (kind, runs) in Kind::BOTH.into_iter().zip(runs) {
            let names = [case.workload.name, kind.name()].map(String::from);
            table.row(names.into_iter().chain(cells(&runs)));
        }
    }
    println!("{}", table.markdown());
}
