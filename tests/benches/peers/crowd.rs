//! Ten thousand tasks on a hundred keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::redis;
use tests::measure::{Sample, Table};
use tests::monitor::Monitor;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::Bench;
use crate::contenders::{Contender, Floor, Key, Product, with_contender};
use crate::report::Report;
use crate::runtimes::Flavour;
use crate::turns::{Entrant, take_turns};

const ROUNDS: usize = 11;
/// Behind the link a round takes seconds, and all take nearly the same time.
const DELAYED_ROUNDS: usize = 3;
const KEYS: usize = 100;
/// How many want each of them.
const EACH: usize = 100;
/// A crowd that polls need not get through.
const BOUND: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct Turn {
    seconds: f64,
    failed: usize,
}

/// All at once: each task wants one lock, of the keys from this one on.
async fn crowd<C: Contender>(contender: C, first: u64, each: usize) -> Turn {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for key in Key::range(first..=first + KEYS as u64 - 1) {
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
}

async fn measure(bench: Bench, rounds: usize) -> Measured {
    let each = bench.scaled(EACH);
    let floor = Floor::connect(&bench.place).await.expect("the floor connects");
    let product = Product::connect(&bench.place).await.expect("the product connects");
    crowd(product.clone(), 1, each).await;
    let (_, commands) = counted(&bench, crowd(product.clone(), 1, each), each).await;
    let bare = floor.clone();
    let mut entrants = [
        Entrant::new(Floor::NAME, move || orderly(floor.clone(), each)),
        Entrant::new("the same, all tasks behind mutexes", move || behind_mutexes(bare.clone(), each)),
        Entrant::new(Product::NAME, move || crowd(product.clone(), 1, each)),
    ];
    take_turns(&mut entrants, bench.rounds(rounds)).await;
    let [floor, mutexes, product] = entrants;
    Measured { floor: floor.sample(|turn| turn.seconds), mutexes, product, commands }
}

/// The turn of one that polls, with its commands for each hold; none if it was not through in time.
async fn polling<C: Contender>(bench: Bench, first: u64) -> Option<(Turn, f64)> {
    let polling = C::connect(&bench.place).await.expect("a contender connects");
    let turn = tokio::time::timeout(BOUND, counted(&bench, crowd(polling, first, EACH), EACH)).await.ok();
    // Whoever was not through has left its locks.
    redis::cmd("FLUSHALL")
        .exec_async(&mut bench.server.connection().await)
        .await
        .expect("the server answers");
    turn
}

/// A turn, and how many commands it took for each hold.
async fn counted(bench: &Bench, turn: impl Future<Output = Turn>, each: usize) -> (Turn, f64) {
    let monitor = Monitor::attach(&bench.server);
    let turn = turn.await;
    let held = KEYS * each - turn.failed;
    (turn, monitor.wire().await.len() as f64 / held as f64)
}

/// Runs the row in all columns.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let each = bench.scaled(EACH);
    report.say(&format!("## {} tasks on {KEYS} keys\n", KEYS * each));
    report.say(&format!(
        "The floor is {KEYS} tasks that each have a key of their own, for as many cycles in all. Those that poll had \
         one turn each, under MONITOR.\n"
    ));
    let mut table =
        Table::new(["contender", "runtime", "wall over the floor's", "wall, s", "commands a hold", "failed"]);
    // Requests of one that was not through may still be on their way. So each has keys that no other needs.
    let mut first = 100_000_000;
    for &flavour in bench.columns(&Flavour::BOTH) {
        let rounds = if flavour == Flavour::Delayed { DELAYED_ROUNDS } else { ROUNDS };
        let measured = flavour.run(measure(bench.by(flavour), rounds));
        let Measured { floor, mutexes, product, commands } = &measured;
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
        for &peer in &bench.contenders()[1..] {
            first += KEYS as u64;
            let polled = match with_contender!(peer, |C| flavour.run(polling::<C>(bench.by(flavour), first)))
            {
                Some((turn, commands)) => [
                    format!("{:.1}", turn.seconds / floor.median()),
                    format!("{:.2}", turn.seconds),
                    format!("{commands:.2}"),
                    turn.failed.to_string(),
                ],
                None => [String::new(), format!("not in {BOUND:?}"), String::new(), String::new()],
            };
            row(peer, polled);
        }
        let name = "10,000 tasks on 100 keys";
        report.commands(name, flavour, 1.3, *commands);
        let over = wall(product).over(floor);
        report.timed(name, flavour, "wall ≤ 1.5 of the floor's", &over.spread(2), over.median() <= 1.5);
        report.failures(name, flavour, failed(product));
    }
    report.say(&table.markdown());
}
