//! A flash sale in which single orders and carts compete for one product.

use std::collections::BTreeMap;
use std::time::Duration;

use tests::measure::{Sample, Table};
use tests::random::Random;

use super::locks::{FIRST_ORDER, Kind, PAUSE_MS, WAIT};
use super::workloads::Arrivals::{PerSecond, Skewed};
use super::workloads::{Arrivals, Call, Workload, some_of};
use super::{FLAVOUR, commands_executed, link};
use crate::Bench;

const SEEDS: usize = 6;
const WINDOW: Duration = Duration::from_secs(8);
const ROUND_TRIP: Duration = Duration::from_millis(1);
const PROCESSES: usize = 4;
const BODY_MS: u64 = 5;
/// The key of the product on sale. The other products have the keys below it.
const ON_SALE: u64 = 50;

#[derive(Clone, Copy)]
pub(super) struct Sale {
    pub(super) workload: Workload,
    /// The first process always uses the plain lock.
    has_polling_client: bool,
}

/// An order holds its keys for about 7.2 ms: a body, which tokio's timer extends by 1 ms, and one
/// round trip. So 108 orders per second need the product 70% of the time, and 154 all the time.
pub(super) const SALES: [Sale; 6] = [
    Sale::new("sale-busy", "70% load", PerSecond(108), order),
    Sale::new("sale-saturated", "100% load", PerSecond(154), order),
    Sale::new(
        "sale-own-order",
        "100% load, a key for each order",
        PerSecond(154),
        with_own_key,
    ),
    Sale::new(
        "sale-skewed",
        "110% load, 90% of the carts in one process",
        Skewed(170),
        cart,
    ),
    Sale {
        has_polling_client: true,
        ..Sale::new(
            "sale-polling-busy",
            "70% load, a polling client",
            PerSecond(108),
            order,
        )
    },
    Sale {
        has_polling_client: true,
        ..Sale::new(
            "sale-polling-saturated",
            "100% load, a polling client",
            PerSecond(154),
            order,
        )
    },
];

impl Sale {
    const fn new(
        case: &'static str,
        name: &'static str,
        arrivals: Arrivals,
        keys: fn(&mut Random, usize) -> Vec<u64>,
    ) -> Self {
        Self {
            workload: Workload {
                case,
                name,
                processes: PROCESSES,
                arrivals,
                body_ms: BODY_MS,
                keys,
            },
            has_polling_client: false,
        }
    }

    /// Returns `true` for an order of the polling client or of a quiet process, which the other
    /// processes could crowd out.
    fn is_in_minority(self, call: &Call) -> bool {
        match self.workload.arrivals {
            Skewed(_) => call.process != 0,
            _ => self.has_polling_client && call.process == 0,
        }
    }
}

/// Half of the orders are carts.
fn order(random: &mut Random, process: usize) -> Vec<u64> {
    if random.one_in(2) {
        cart(random, process)
    } else {
        products(random, 1)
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
struct Totals {
    /// The waits of all orders in ms.
    waits: Sample,
    mean_wait_by_seed: Sample,
    /// The single orders and carts that failed.
    refused: [usize; 2],
    /// The waits and failures of the orders [in the minority](Sale::is_in_minority).
    minority_waits: Sample,
    minority_refused: usize,
    acquisitions: usize,
    /// The commands that Redis executed, including those inside scripts.
    commands: u64,
    /// For how many ms the product was idle while its next holder waited, by [`succession`].
    idle: BTreeMap<&'static str, Sample>,
}

impl Totals {
    fn add(&mut self, sale: Sale, calls: &[Call]) {
        let mut waits = Sample::default();
        for call in calls {
            if sale.is_in_minority(call) {
                self.minority_waits.push(call.waited_ms());
                self.minority_refused += usize::from(call.body.is_none());
            }
            waits.push(call.waited_ms());
            self.refused[usize::from(call.has_several_keys())] += usize::from(call.body.is_none());
        }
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

    fn cells(&self, plain: &Self) -> [String; 8] {
        let refused = [self, plain].map(|totals| totals.refused.iter().sum::<usize>());
        let wait = mean(&self.waits);
        [
            self.waits.len().to_string(),
            format!("{} + {}", self.refused[0], self.refused[1]),
            match refused {
                [_, 0] => "–".to_owned(),
                [own, plain] => format!("{:.2}", own as f64 / plain as f64),
            },
            format!("{wait:.0} ({:.2})", wait / mean(&plain.waits)),
            self.mean_wait_by_seed
                .over(&plain.mean_wait_by_seed)
                .spread(2),
            format!("{:.0}", self.waits.quantile(0.99)),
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

    fn idle_cells(&self) -> [String; 5] {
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

/// Returns the results of the plain lock and of the library.
async fn measure(bench: Bench, sale: Sale) -> [Totals; 2] {
    let link = link::start(bench.server.port(), ROUND_TRIP).expect("a port is free");
    let window = bench.window(WINDOW);
    let mut results = [Totals::default(), Totals::default()];
    for seed in 0..bench.rounds(SEEDS) {
        for (kind, totals) in [Kind::Plain, Kind::Library].into_iter().zip(&mut results) {
            let mut locks = Vec::new();
            for process in 0..PROCESSES {
                let polls = sale.has_polling_client && process == 0;
                let kind = if polls { Kind::Plain } else { kind };
                locks.push(kind.connect(&link).await);
            }
            let before = commands_executed(&bench.server).await;
            totals.add(sale, &sale.workload.run(&locks, window, seed as u64).await);
            totals.commands += commands_executed(&bench.server).await - before;
        }
    }
    results
}

/// Prints the results. They are not checked, because near saturation even the number of refused
/// orders depends on the speed of the machine.
pub(super) fn compare(bench: &Bench, sales: &[Sale]) {
    println!("## A flash sale with carts\n");
    println!(
        "{PROCESSES} processes with {BODY_MS} ms bodies, `wait = {WAIT:?}` and a round trip of {ROUND_TRIP:?}. Half of the orders \
         are carts (all at 110% load), and 90% contain the product on sale. The plain lock retries after {} to {} ms. A polling client is one \
         process that uses the plain lock, beside three that use the lock of its row.\n",
        PAUSE_MS.0, PAUSE_MS.1
    );
    let mut waits = Table::new([
        "case",
        "lock",
        "orders",
        "refused: single + carts",
        "ratio of refusals",
        "mean wait, ms",
        "ratio by seed",
        "p99 wait, ms",
        "commands per acquisition",
        "polling or quiet processes: refused; mean wait, ms",
    ]);
    let mut idle = Table::new(["case", "lock"].into_iter().chain(SUCCESSIONS));
    for &sale in sales {
        let [plain, library] = FLAVOUR.run(measure(bench.clone(), sale));
        for (kind, totals) in [(Kind::Plain, &plain), (Kind::Library, &library)] {
            let names = [sale.workload.name, kind.name()].map(String::from);
            waits.row(names.clone().into_iter().chain(totals.cells(&plain)));
            idle.row(names.into_iter().chain(totals.idle_cells()));
        }
    }
    println!("{}", waits.markdown());
    println!(
        "The time between two bodies that hold the product, if the second was waiting: mean / p99 in ms (count). The first \
         four columns are for orders of different processes.\n"
    );
    println!("{}", idle.markdown());
}
