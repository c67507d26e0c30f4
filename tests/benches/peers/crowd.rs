//! Ten thousand tasks on a hundred keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::redis;
use tests::measure::{Sample, Table};
use tests::monitor::Monitor;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::Bench;
use crate::contenders::{Contender, Floor, Key, Product, Rlock};
use crate::report::Report;
use crate::runtimes::Flavour;
use crate::turns::{Entrant, take_turns};

const ROUNDS: usize = 11;
const KEYS: usize = 100;
/// How many want each of them.
const EACH: usize = 100;
/// A crowd that polls need not get through.
const BOUND: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Default)]
struct Turn {
    seconds: f64,
    failed: usize,
}

/// All at once: each task wants one lock.
async fn crowd<C: Contender>(contender: C, each: usize) -> Turn {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for key in Key::range(1..=KEYS as u64) {
        for _ in 0..each {
            let (mut contender, key) = (contender.clone(), key.clone());
            all.spawn(async move { contender.hold(&key, tokio::task::yield_now()).await.is_err() });
        }
    }
    let failed = all.join_all().await.into_iter().filter(|failed| *failed).count();
    Turn { seconds: began.elapsed().as_secs_f64(), failed }
}

/// As many holds by as many tasks as there are keys: nobody waits.
async fn orderly(floor: Floor, each: usize) -> Turn {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for key in Key::range(1..=KEYS as u64) {
        let mut floor = floor.clone();
        all.spawn(async move {
            let mut failed = 0;
            for _ in 0..each {
                failed += usize::from(floor.hold(&key, tokio::task::yield_now()).await.is_err());
            }
            failed
        });
    }
    let failed = all.join_all().await.into_iter().sum();
    Turn { seconds: began.elapsed().as_secs_f64(), failed }
}

/// The same crowd with the bare commands. Its tasks wait for a mutex of their key, so other processes would get no turn.
async fn behind_mutexes(floor: Floor, each: usize) -> Turn {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for key in Key::range(1..=KEYS as u64) {
        let floor = Arc::new(Mutex::new(floor.clone()));
        for _ in 0..each {
            let (floor, key) = (Arc::clone(&floor), key.clone());
            all.spawn(async move { floor.lock().await.hold(&key, tokio::task::yield_now()).await.is_err() });
        }
    }
    let failed = all.join_all().await.into_iter().filter(|failed| *failed).count();
    Turn { seconds: began.elapsed().as_secs_f64(), failed }
}

struct Measured {
    floor: Sample,
    mutexes: Entrant<Turn>,
    product: Entrant<Turn>,
    commands: f64,
    /// The turn of one that polls, with its commands for each hold; none if it was not through in time, or if the run is
    /// quick: it has no target.
    polling: Option<(Turn, f64)>,
}

async fn measure(bench: Bench) -> Measured {
    let each = bench.scaled(EACH);
    let floor = Floor::connect(&bench.place).await.expect("the floor connects");
    let product = Product::connect(&bench.place).await.expect("the product connects");
    crowd(product.clone(), each).await;
    let (_, commands) = counted(&bench, crowd(product.clone(), each), each).await;
    let bare = floor.clone();
    let mut entrants = [
        Entrant::new(Floor::NAME, move || orderly(floor.clone(), each)),
        Entrant::new("the same, all tasks behind mutexes", move || behind_mutexes(bare.clone(), each)),
        Entrant::new(Product::NAME, move || crowd(product.clone(), each)),
    ];
    take_turns(&mut entrants, bench.rounds(ROUNDS)).await;
    let polling = if bench.quick { None } else { polling(&bench, each).await };
    let [floor, mutexes, product] = entrants;
    Measured { floor: floor.sample(|turn| turn.seconds), mutexes, product, commands, polling }
}

async fn polling(bench: &Bench, each: usize) -> Option<(Turn, f64)> {
    let polling = Rlock::connect(&bench.place).await.expect("a contender connects");
    let polling = tokio::time::timeout(BOUND, counted(bench, crowd(polling, each), each)).await.ok();
    // Whoever was not through has left its locks.
    redis::cmd("FLUSHALL")
        .exec_async(&mut bench.server.connection().await)
        .await
        .expect("the server answers");
    polling
}

/// A turn, and how many commands it took for each hold.
async fn counted(bench: &Bench, turn: impl Future<Output = Turn>, each: usize) -> (Turn, f64) {
    let monitor = Monitor::attach(&bench.server);
    let turn = turn.await;
    let held = KEYS * each - turn.failed;
    (turn, monitor.wire().await.len() as f64 / held as f64)
}

/// Runs the row on both runtimes.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let each = bench.scaled(EACH);
    report.say(&format!("## {} tasks on {KEYS} keys\n", KEYS * each));
    report.say(&format!(
        "The floor is {KEYS} tasks that each have a key of their own, for as many cycles in all. The one that polls had \
         one turn, under MONITOR.\n"
    ));
    let mut table =
        Table::new(["contender", "runtime", "wall over the floor's", "wall, s", "commands a hold", "failed"]);
    for flavour in Flavour::BOTH {
        let measured = flavour.run(measure(bench.clone()));
        let Measured { floor, mutexes, product, commands, polling } = &measured;
        let failed = |of: &Entrant<Turn>| of.turns.iter().map(|turn| turn.failed).sum::<usize>();
        let wall = |of: &Entrant<Turn>| of.sample(|turn| turn.seconds);
        let mut row = |name: &str, cells: [String; 4]| {
            table.row([name.to_owned(), flavour.name().to_owned()].into_iter().chain(cells));
        };
        row(Floor::NAME, ["1".into(), floor.spread(2), "2.00".into(), "0".into()]);
        for (entrant, commands) in [(mutexes, 2.0), (product, *commands)] {
            let (wall, failed) = (wall(entrant), failed(entrant).to_string());
            row(entrant.name, [wall.over(floor).spread(2), wall.spread(2), format!("{commands:.2}"), failed]);
        }
        let polled = match polling {
            Some((turn, commands)) => [
                format!("{:.1}", turn.seconds / floor.median()),
                format!("{:.2}", turn.seconds),
                format!("{commands:.2}"),
                turn.failed.to_string(),
            ],
            None if bench.quick => ["", "left out", "", ""].map(str::to_owned),
            None => [String::new(), format!("not in {BOUND:?}"), String::new(), String::new()],
        };
        row(Rlock::NAME, polled);
        let name = "10,000 tasks on 100 keys";
        report.commands(name, flavour, 1.3, *commands);
        let over = wall(product).over(floor);
        report.timed(name, flavour, "wall ≤ 1.5 of the floor's", &over.spread(2), over.median() <= 1.5);
        report.failures(name, flavour, failed(product));
    }
    report.say(&table.markdown());
}
