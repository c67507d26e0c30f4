//! Many tasks in one process competing for one lock.

use lock_runtime::redis::aio::MultiplexedConnection;
use tests::measure::{Sample, Table};
use tests::monitor::Monitor;

use crate::Bench;
use crate::contenders::{AsyncRedisLock, Baseline, Contender, Key, Product, Rlock, Rslock};
use crate::contest::{Course, End, Work, contest, round_trip};
use crate::report::Report;
use crate::runtimes::Flavour;
use crate::tuned::{Polling, Tuned};
use crate::turns::{Entrant, take_turns};

const ROUNDS: usize = 3;
const TASKS: usize = 16;
const HOLDS: usize = 20;

struct Turn {
    course: Course,
    /// The round-trip time just before the run, in seconds.
    round_trip: f64,
}

struct Measured {
    entrants: Vec<Entrant<Turn>>,
    /// The commands per acquisition of each contender, in the order of `entrants`.
    commands: Vec<f64>,
}

/// Acquires one lock `TASKS * holds` times, spread over `TASKS` competing tasks. The raw-command
/// baseline cannot wait for a held lock, so it makes all acquisitions from a single task.
async fn holds<C: Contender>(contender: &C, holds: usize) -> Course {
    let (tasks, each) = if C::NAME == Baseline::NAME {
        (1, TASKS * holds)
    } else {
        (TASKS, holds)
    };
    contest(
        contender,
        &Key::new(1),
        Work::ordinary(tasks),
        End::Holds(each),
    )
    .await
}

async fn turn<C: Contender>(contender: C, each: usize, mut server: MultiplexedConnection) -> Turn {
    let round_trip = round_trip(&mut server).await;
    Turn {
        course: holds(&contender, each).await,
        round_trip,
    }
}

struct Field {
    bench: Bench,
    measured: Measured,
}

impl Field {
    async fn add_each_delay<C: Polling>(&mut self) {
        self.add::<C>().await;
        self.add::<Tuned<C, 5>>().await;
        self.add::<Tuned<C, 1>>().await;
    }

    async fn add<C: Contender>(&mut self) {
        let mut contender = C::connect(&self.bench.place)
            .await
            .expect("a contender connects");
        let server = self.bench.connection().await;
        // Warm up the connection, so that its handshake is not counted.
        contender
            .cycle(&Key::new(2))
            .await
            .expect("the lock is free");
        let each = self.bench.scaled(HOLDS);
        let monitor = Monitor::attach(&self.bench.server);
        let course = holds(&contender, each).await;
        let sent = monitor.wire().await.len();
        self.measured
            .commands
            .push(sent as f64 / course.waits.len() as f64);
        let work = move || turn(contender.clone(), each, server.clone());
        self.measured.entrants.push(Entrant::new(C::NAME, work));
    }
}

async fn measure(bench: Bench) -> Measured {
    let rounds = bench.rounds(ROUNDS);
    let mut field = Field {
        bench,
        measured: Measured {
            entrants: Vec::new(),
            commands: Vec::new(),
        },
    };
    field.add::<Baseline>().await;
    field.add::<Product>().await;
    // A quick run checks only lock-runtime.
    if !field.bench.quick {
        field.add_each_delay::<Rslock>().await;
        field.add_each_delay::<Rlock>().await;
        field.add_each_delay::<AsyncRedisLock>().await;
    }
    let mut measured = field.measured;
    take_turns(&mut measured.entrants, rounds).await;
    measured
}

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    println!("## {TASKS} tasks competing for one lock\n");
    println!(
        "Each task acquires the lock {} times, holds it for 1 ms and pauses for 5 ms. The minimum wall time is the \
         measured time under the lock plus two round trips per acquisition. The baseline is a single task that \
         makes the same number of acquisitions. A time after a name is the retry delay, which is otherwise up to \
         200 ms for rslock, and 100 ms for the other two crates.\n",
        bench.scaled(HOLDS)
    );
    let mut table = Table::new([
        "contender",
        "runtime",
        "mean wait, ms",
        "p50 wait, ms",
        "p99 wait, ms",
        "p99 / best other crate",
        "wall time, s",
        "wall time / minimum",
        "commands per acquisition",
        "failed",
    ]);
    for flavour in Flavour::ALL {
        let measured = flavour.run(measure(bench.by(flavour)));
        // Find the best p99 wait among the other lock crates, skipping the first two entrants (the
        // baseline and lock-runtime). A `--quick` run has no other crates.
        let best = measured.entrants[2..]
            .iter()
            .map(|entrant| p99(entrant).median())
            .reduce(f64::min);
        for (entrant, commands) in measured.entrants.iter().zip(&measured.commands) {
            let row = [
                entrant.name.to_owned(),
                flavour.name().to_owned(),
                mean(entrant).spread(1),
                entrant.sample(|turn| turn.course.waits.median()).spread(1),
                p99(entrant).spread(1),
                best.map_or_default(|best| format!("{:.3}", p99(entrant).median() / best)),
                entrant.sample(|turn| turn.course.wall).spread(2),
                over_the_least(entrant).spread(2),
                format!("{commands:.2}"),
                failed(entrant).to_string(),
            ];
            table.row(row);
        }
        judge(flavour, &measured, report);
    }
    println!("{}", table.markdown());
}

fn mean(entrant: &Entrant<Turn>) -> Sample {
    entrant.sample(|turn| turn.course.waits.sum() / turn.course.waits.len() as f64)
}

fn p99(entrant: &Entrant<Turn>) -> Sample {
    entrant.sample(|turn| turn.course.waits.quantile(0.99))
}

fn over_the_least(entrant: &Entrant<Turn>) -> Sample {
    entrant.sample(|turn| turn.course.over_the_least(turn.round_trip))
}

fn failed(entrant: &Entrant<Turn>) -> usize {
    entrant.turns.iter().map(|turn| turn.course.failed).sum()
}

fn judge(flavour: Flavour, measured: &Measured, report: &mut Report) {
    let ([_, product, ..], [_, commands, ..]) = (&measured.entrants[..], &measured.commands[..])
    else {
        return;
    };
    let row = "16 tasks on one key";
    report.commands(row, flavour, 1.2, *commands);
    report.failures(row, flavour, failed(product));
}
