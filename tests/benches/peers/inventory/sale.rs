//! A flash sale in which single orders and carts compete for one product.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use tests::measure::{Sample, Table};
use tests::random::Random;

use super::deployment::{Case, Deployment, Run};
use super::locks::{FIRST_ORDER, Interface, Kind, PAUSE_MS, QUICK_PAUSE_MS, WAIT};
use super::workloads::Arrivals::{BesideBurst, PerSecond, Skewed};
use super::workloads::{Call, Workload, some_of};
use crate::Bench;

const WINDOW: Duration = Duration::from_secs(20);
/// The key of the product on sale. The other products have the keys below it.
const ON_SALE: u64 = 50;

type Keys = fn(&mut Random, usize) -> Vec<u64>;

pub(super) static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| grid().chain(others()).collect());

/// The kinds of order: single keys, and half of them carts.
pub(super) const ORDERS: [(&str, Keys); 2] = [("single", single), ("carts", order)];

/// Returns each variation of the [sweep](super::sweep) for both kinds of order, at 90% and 100% load.
fn grid() -> impl Iterator<Item = Case> {
    let variations = [
        ("long-bodies", 4, 100, Deployment::NEAR),
        ("twelve", 12, 20, Deployment::NEAR),
        ("far", 4, 20, Deployment::NEAR.with_first_at(5)),
        ("quorum", 4, 20, Deployment::QUORUM),
        ("polling", 4, 20, Deployment::NEAR.with_first_polling()),
    ];
    let mut cases = Vec::new();
    for (variation, processes, body_ms, deployment) in variations {
        for (orders, keys) in ORDERS {
            for load in [90, 100] {
                let name = format!("sale-{variation}-{orders}-{load}");
                let mut case = at_load(name, load, body_ms, keys);
                (case.workload.processes, case.deployment) = (processes, deployment);
                cases.push(case);
            }
        }
    }
    cases.into_iter()
}

fn others() -> [Case; 8] {
    let mut distant = at_load("sale-distant-quorum".into(), 70, 5, single);
    distant.workload.arrivals = PerSecond(orders_per_second(70, 5 + 20));
    distant.deployment = Deployment::equal(3, 20);
    let mut skewed = at_load("sale-skewed".into(), 110, 20, cart);
    skewed.workload.arrivals = Skewed(orders_per_second(110, 20 + 1));
    let checkout = at_load("sale-checkout-95".into(), 95, 20, with_own_key);
    let mut burst = at_load("sale-burst".into(), 80, 20, single);
    burst.workload.arrivals = BesideBurst(orders_per_second(80, 20 + 1), 50);
    burst.workload.processes = 7;
    let [dropped, more_dropped] = [85, 95].map(|load| {
        let mut case = at_load(format!("sale-dropped-guards-{load}"), load, 5, single);
        case.deployment = case.deployment.with_pauses(QUICK_PAUSE_MS, QUICK_PAUSE_MS);
        case.deployment.interface = Interface::DroppedGuard;
        case
    });
    let [busy, busier] = [85, 95].map(|load| at_load(format!("sale-shop-{load}"), load, 20, order));
    [
        distant,
        skewed,
        checkout,
        burst,
        dropped,
        more_dropped,
        busy,
        busier,
    ]
}

/// Returns the rate at which orders need the product for this percentage of the time. Nine in ten
/// orders hold it, each for a body and a round trip. tokio's timer extends a body by 1.2 ms.
fn orders_per_second(load: u32, body_and_round_trip_ms: u64) -> u32 {
    let hold_us = u32::try_from(body_and_round_trip_ms * 1000 + 1200).expect("a body is short");
    let hold_us_per_order = hold_us * 9 / 10;
    (load * 10_000 + hold_us_per_order / 2) / hold_us_per_order
}

/// Returns a sale with four processes near one server. `load` is a percentage.
pub(super) fn at_load(name: String, load: u32, body_ms: u64, keys: Keys) -> Case {
    let name = name.leak();
    let workload = Workload {
        case: name,
        name,
        processes: 4,
        arrivals: PerSecond(orders_per_second(load, body_ms + 1)),
        body_ms,
        keys,
    };
    Case {
        workload,
        deployment: Deployment::NEAR,
        seeds: if body_ms < 100 { 3 } else { 6 },
    }
}

/// Returns `true` for an order of the polling client, the far process or a quiet process, which the
/// other processes could crowd out.
fn is_in_minority(sale: Case, call: &Call) -> bool {
    match sale.workload.arrivals {
        Skewed(_) | BesideBurst(..) => call.process != 0,
        _ => sale.deployment.first != sale.deployment.others && call.process == 0,
    }
}

pub(super) fn single(random: &mut Random, _: usize) -> Vec<u64> {
    products(random, 1)
}

/// Half of the orders are carts.
fn order(random: &mut Random, process: usize) -> Vec<u64> {
    if random.one_in(2) {
        cart(random, process)
    } else {
        single(random, process)
    }
}

/// A cart has two to four products.
fn cart(random: &mut Random, _: usize) -> Vec<u64> {
    let count = 2 + random.index(3);
    products(random, count)
}

/// Also locks the order itself, as the manual does.
fn with_own_key(random: &mut Random, process: usize) -> Vec<u64> {
    let mut keys = order(random, process);
    keys.push(FIRST_ORDER + random.below(FIRST_ORDER));
    keys
}

/// Includes the product on sale in 90% of the orders.
fn products(random: &mut Random, count: usize) -> Vec<u64> {
    let mut keys = some_of(random, count, ON_SALE);
    if !random.one_in(10) {
        keys[0] = ON_SALE;
    }
    keys
}

/// The results of one lock for all seeds.
#[derive(Default)]
pub(super) struct Totals {
    /// The waits of all orders in ms.
    waits: Sample,
    mean_wait_by_seed: Sample,
    /// The single orders and carts that failed.
    refused: [usize; 2],
    refused_by_seed: Vec<usize>,
    /// The failures of the process that had the most, added up over all seeds.
    worst_process_refused: usize,
    /// The waits and failures of the orders [in the minority](is_in_minority).
    minority_waits: Sample,
    minority_refused: usize,
    acquisitions: usize,
    /// The commands that Redis executed, including those inside scripts.
    commands: u64,
    requests: u64,
    /// For how many ms the product was idle while its next holder waited, by [`succession`].
    idle: BTreeMap<&'static str, Sample>,
}

impl Totals {
    pub(super) fn of(sale: Case, runs: &[Run]) -> Self {
        let mut totals = Self::default();
        for run in runs {
            totals.add(sale, run);
        }
        totals
    }

    /// Returns the mean wait in ms. A refused order counts as its whole wait.
    pub(super) fn mean_wait(&self) -> f64 {
        mean(&self.waits)
    }

    /// Formats the mean wait of each seed, relative to that of the other lock.
    pub(super) fn ratio_by_seed(&self, other: &Self) -> String {
        self.mean_wait_by_seed
            .over(&other.mean_wait_by_seed)
            .spread(2)
    }

    pub(super) fn requests_per_order(&self) -> f64 {
        self.requests as f64 / self.waits.len() as f64
    }

    /// Returns the p99 wait in ms. A refused order counts as its whole wait.
    pub(super) fn p99_wait(&self) -> f64 {
        self.waits.quantile(0.99)
    }

    pub(super) fn percent_refused(&self) -> f64 {
        100.0 * self.refused.iter().sum::<usize>() as f64 / self.waits.len() as f64
    }

    fn add(&mut self, sale: Case, run: &Run) {
        let calls = &run.calls;
        self.commands += run.commands;
        self.requests += run.requests;
        self.worst_process_refused += run.worst_process_refused();
        let mut waits = Sample::default();
        for call in calls {
            if is_in_minority(sale, call) {
                self.minority_waits.push(call.waited_ms());
                self.minority_refused += usize::from(call.body.is_none());
            }
            waits.push(call.waited_ms());
            self.refused[usize::from(call.has_several_keys())] += usize::from(call.body.is_none());
        }
        let refused = calls.iter().filter(|call| call.body.is_none());
        self.refused_by_seed.push(refused.count());
        self.mean_wait_by_seed.push(mean(&waits));
        self.waits.extend(waits.numbers().iter().copied());
        self.acquisitions += calls.iter().filter(|call| call.body.is_some()).count();
        self.add_idle_times(calls);
    }

    fn add_idle_times(&mut self, calls: &[Call]) {
        let mut holders: Vec<_> = calls
            .iter()
            .filter(|call| call.keys.contains(&ON_SALE))
            .filter_map(|call| Some((call.body?, call)))
            .collect();
        holders.sort_by_key(|(body, _)| *body);
        let pairs = holders.iter().zip(holders.iter().skip(1));
        for (&([_, ended], previous), &([started, _], next)) in pairs {
            if next.called <= ended {
                let idle = self.idle.entry(succession(previous, next)).or_default();
                idle.push((started - ended).as_secs_f64() * 1e3);
            }
        }
    }

    fn cells(&self, hand_written: &Self) -> [String; 10] {
        let refused = [self, hand_written].map(|totals| totals.refused.iter().sum::<usize>());
        let wait = self.mean_wait();
        [
            self.waits.len().to_string(),
            format!("{} + {}", self.refused[0], self.refused[1]),
            match refused {
                [_, 0] => "–".to_owned(),
                [own, hand_written] => format!("{:.2}", own as f64 / hand_written as f64),
            },
            format!("{:?}", self.refused_by_seed),
            self.worst_process_refused.to_string(),
            format!("{wait:.0} ({:.2})", wait / hand_written.mean_wait()),
            self.ratio_by_seed(hand_written),
            format!("{:.0}", self.p99_wait()),
            format!("{:.1}", self.commands as f64 / self.acquisitions as f64),
            match self.minority_waits.len() {
                0 => "–".to_owned(),
                orders => format!(
                    "{} of {orders}; {:.0}",
                    self.minority_refused,
                    mean(&self.minority_waits)
                ),
            },
        ]
    }

    pub(super) fn idle_cells(&self) -> [String; 5] {
        SUCCESSIONS.map(|name| {
            self.idle.get(name).map_or("–".to_owned(), |idle| {
                let p99 = idle.quantile(0.99);
                format!("{:.1} / {p99:.0} ({})", mean(idle), idle.len())
            })
        })
    }
}

const SUCCESSIONS: [&str; 5] = [
    "cart, then single",
    "cart, then cart",
    "single, then cart",
    "single, then single",
    "within a process",
];

/// Classifies two consecutive holders of the product.
fn succession(previous: &Call, next: &Call) -> &'static str {
    let index = match (previous.has_several_keys(), next.has_several_keys()) {
        _ if previous.process == next.process => 4,
        (true, false) => 0,
        (true, true) => 1,
        (false, true) => 2,
        (false, false) => 3,
    };
    SUCCESSIONS[index]
}

fn mean(sample: &Sample) -> f64 {
    sample.sum() / sample.len() as f64
}

/// Prints the results, and returns those of the hand-written lock and of the library for each sale.
/// They are not checked, because near saturation even the number of refused orders depends on the
/// speed of the machine.
pub(super) fn compare(bench: &Bench, sales: &[Case]) -> Vec<[Totals; 2]> {
    println!("## A flash sale\n");
    println!(
        "Unless a name says otherwise: four processes, 20 ms bodies, `wait = {WAIT:?}` and a round trip of 1 ms. A name ends in the \
         load in percent. 90% of the orders contain the product on sale. The hand-written lock retries after {} to {} ms. `carts`: half \
         of the orders are carts. `long-bodies`: 100 ms. `far`: one process has a round trip of 5 ms. `polling`: one process \
         always uses the hand-written lock. `distant-quorum`: 70% load, single keys, 5 ms bodies and round trips of 20 ms. `skewed`: \
         110% load of only carts, 90% of them in one process. `checkout`: with carts, and each order also locks its id. \
         `burst`: 50 calls at once in one process, beside 80% load in six others. `dropped-guards`: 5 ms bodies, and the \
         hand-written lock retries after {} to {} ms.\n",
        PAUSE_MS.0, PAUSE_MS.1, QUICK_PAUSE_MS.0, QUICK_PAUSE_MS.1
    );
    let mut waits = Table::new([
        "case",
        "lock",
        "orders",
        "refused: single + carts",
        "ratio of refusals",
        "refused by seed",
        "refused in the worst process",
        "mean wait, ms",
        "ratio by seed",
        "p99 wait, ms",
        "commands per acquisition",
        "polling, far or quiet processes: refused; mean wait, ms",
    ]);
    let mut idle = Table::new(["case", "lock"].into_iter().chain(SUCCESSIONS));
    let mut results = Vec::new();
    for &sale in sales {
        let [hand_written, library] = sale
            .run_with_both_locks(bench, WINDOW)
            .map(|runs| Totals::of(sale, &runs));
        for (kind, totals) in [
            (Kind::HandWritten, &hand_written),
            (Kind::Library, &library),
        ] {
            let names = [sale.workload.name, kind.name()].map(String::from);
            waits.row(names.clone().into_iter().chain(totals.cells(&hand_written)));
            idle.row(names.into_iter().chain(totals.idle_cells()));
        }
        results.push([hand_written, library]);
    }
    println!("{}", waits.markdown());
    println!(
        "The time between two bodies that hold the product, if the second was waiting: mean / p99 in ms (count). The first \
         four columns are for orders of different processes.\n"
    );
    println!("{}", idle.markdown());
    results
}
