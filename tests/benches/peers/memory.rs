//! Locks a million distinct keys and measures how much the process grows.

use std::process;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lock_runtime::redis;
use tests::measure::Table;
use tokio::task::JoinSet;

use crate::Bench;
use crate::children::{self, Part};
use crate::contenders::{Baseline, Contender, InBackground, Key, Product};
use crate::cycles::emptied;
use crate::procfs;
use crate::report::Report;
use crate::runtimes::Flavour;

pub(crate) const PART: &str = "memory";
const KEYS: usize = 1_000_000;
/// The allocator's memory use is stable after this many keys.
const WARM_UP: usize = 50_000;
const TASKS: usize = 64;
const PATIENCE: Duration = Duration::from_mins(10);

/// Locks the keys and prints the memory growth. This runs in a child process, because memory freed
/// by earlier benchmark sections could hide growth.
pub(crate) async fn child<C: Contender>(part: Part) {
    let contender = C::connect(&part.place).await.expect("a contender connects");
    let client = redis::Client::open(&*part.place.url).expect("the URL is valid");
    let mut server = client
        .get_multiplexed_async_connection()
        .await
        .expect("Redis accepts connections");
    let warm_up = part.word(0);
    let all = part.word(1);
    let next = Arc::new(AtomicU64::new(1));
    let mut failed = lock_each(&contender, &next, warm_up).await;
    emptied(slice::from_mut(&mut server)).await;
    let before = procfs::status(process::id(), "VmRSS");
    failed += lock_each(&contender, &next, all).await;
    emptied(slice::from_mut(&mut server)).await;
    println!(
        "grown {} {before} {failed}",
        procfs::status(process::id(), "VmRSS") - before
    );
}

/// Locks each key up to `last` once and returns the number of failures.
async fn lock_each<C: Contender>(contender: &C, next: &Arc<AtomicU64>, last: u64) -> usize {
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let mut contender = contender.clone();
        let next = Arc::clone(next);
        tasks.spawn(async move {
            let mut failed = 0;
            loop {
                let id = next.fetch_add(1, Ordering::Relaxed);
                if id > last {
                    return failed;
                }
                failed += usize::from(contender.cycle(&Key::new(id)).await.is_err());
            }
        });
    }
    tasks.join_all().await.into_iter().sum()
}

/// Returns the number of keys to lock. A `--quick` run checks only for failed calls, so it uses 1%
/// of `KEYS`.
fn keys(bench: &Bench) -> usize {
    if bench.quick { KEYS / 100 } else { KEYS }
}

async fn grown(bench: Bench, flavour: Flavour, contender: &'static str) -> Grown {
    let words = [bench.scaled(WARM_UP), keys(&bench)].map(|count| count.to_string());
    let child = children::start(PART, flavour, contender, &bench.place, &words);
    assert!(
        child.wait(PATIENCE).await.success(),
        "the process of {contender} failed"
    );
    let line = child.wait_for_line("grown ").await;
    Grown::read(&line).unwrap_or_else(|| panic!("the process of {contender} printed {line:?}"))
}

/// The result of a child process. Sizes are in KiB.
struct Grown {
    growth: f64,
    before: f64,
    failed: usize,
}

impl Grown {
    fn read(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace().skip(1);
        let growth = words.next()?.parse().ok()?;
        let before = words.next()?.parse().ok()?;
        Some(Self {
            growth,
            before,
            failed: words.next()?.parse().ok()?,
        })
    }
}

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    println!("## Memory after locking {} distinct keys\n", keys(bench));
    println!(
        "Growth of the resident memory of a process with {TASKS} tasks, after a warm-up of {} keys.\n",
        bench.scaled(WARM_UP)
    );
    let mut table = Table::new(["contender", "runtime", "before, MB", "growth, MB", "failed"]);
    let runs = [
        (Baseline::NAME, Flavour::CurrentThread),
        (Product::NAME, Flavour::CurrentThread),
        (InBackground::NAME, Flavour::TwoWorkers),
    ];
    for (name, flavour) in runs {
        let Grown {
            growth,
            before,
            failed,
        } = Flavour::CurrentThread.run(grown(bench.clone(), flavour, name));
        let growth = growth / 1_024.0;
        let before = before / 1_024.0;
        table.row([
            name.to_owned(),
            flavour.name().to_owned(),
            format!("{before:.1}"),
            format!("{growth:.1}"),
            failed.to_string(),
        ]);
        if name != Baseline::NAME {
            let row = format!("a million keys locked once, {name}");
            report.failures(&row, flavour, failed);
        }
    }
    println!("{}", table.markdown());
}
