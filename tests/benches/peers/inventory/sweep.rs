//! The flash sale at each load from 50% to 110%.

use std::path::Path;
use std::sync::LazyLock;

use super::chart::{self, Point};
use super::deployment::Case;
use super::locks::Kind;
use super::sale::{self, ORDERS};
use crate::Bench;

const LOADS: [u32; 7] = [50, 60, 70, 80, 90, 100, 110];
const BODIES_MS: [u64; 2] = [20, 5];

pub(super) static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let case = |(orders, body_ms, load): (usize, u64, u32)| {
        let (name, keys) = ORDERS[orders];
        let name = format!("sweep-{name}-{body_ms}ms-{load}");
        let mut case = sale::at_load(name, load, body_ms, keys);
        // The result depends much on the arrivals only near saturation.
        if load < 90 {
            case.seeds = 1;
        }
        case
    };
    settings().map(case).collect()
});

/// Returns the index into [`ORDERS`], the body time and the load of each case.
fn settings() -> impl Iterator<Item = (usize, u64, u32)> {
    let series = (0..ORDERS.len()).flat_map(|orders| BODIES_MS.map(|body_ms| (orders, body_ms)));
    series.flat_map(|(orders, body_ms)| LOADS.map(|load| (orders, body_ms, load)))
}

/// Prints the results. If all cases have run, it also writes the chart.
pub(super) fn compare(bench: &Bench, cases: &[Case]) {
    let results = sale::compare(bench, cases);
    if cases.len() < CASES.len() {
        return;
    }
    let mut points = Vec::new();
    for ((orders, body_ms, load), totals) in settings().zip(results) {
        for (lock, totals) in Kind::BOTH.into_iter().zip(totals) {
            points.push(Point {
                lock,
                has_carts: ORDERS[orders].0 == "carts",
                body_ms,
                load,
                p99_wait_ms: totals.p99_wait(),
                percent_refused: totals.percent_refused(),
            });
        }
    }
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("load-sweep.svg");
    chart::write(&path, &points, BODIES_MS).expect("the chart is written");
    println!("The chart is in {}.\n", path.display());
}
