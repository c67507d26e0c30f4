//! The cost and fairness of the wait queue in every mode, with few processes and with many.

use std::time::Duration;

use tests::measure::Table;

use self::competition::{Measured, Size, measure};
use self::kind::{Kind, WAIT};
use crate::Bench;
use crate::report::Report;
use crate::runtimes::Flavour;

mod competition;
pub(crate) mod kind;

const FLAVOUR: Flavour = Flavour::TwoWorkers;
const PROCESSES: [usize; 2] = [10, 100];
const MAX_COMMANDS: f64 = 4.0;
const MIN_SHARE: f64 = 0.5;

const SHORT: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_millis(20);

/// Each kind of lock, with the length of its body.
const CASES: [(Kind, Duration); 9] = [
    (Kind::Plain, SHORT),
    (Kind::Plain, LONG),
    (Kind::Fenced, SHORT),
    (Kind::Permits(3), SHORT),
    (Kind::ReadersAndWriters, SHORT),
    (Kind::SameKeys, SHORT),
    (Kind::OverlappingKeys, SHORT),
    (Kind::HoldAtLeast, SHORT),
    (Kind::Replicated, SHORT),
];

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    println!("## Every mode under contention\n");
    println!(
        "A process here is a separate `LockManager` with its own connections; all of them run in one program, on {}. \
         Each process acquires the lock in a loop with `wait = {WAIT:?}`. Commands are those on the wire, not those \
         inside scripts, and WAIT and the idle polls of waiters are counted separately. The smallest share is the lowest number of acquisitions by \
         one process divided by the mean.\n",
        FLAVOUR.name()
    );
    let mut table = Table::new([
        "mode",
        "body, ms",
        "processes",
        "commands per acquisition",
        "idle polls per acquisition",
        "WAIT per acquisition",
        "smallest share",
        "worst wait, s",
        "timeouts",
        "Redis CPU per acquisition, µs",
        "CPU / 10 processes",
    ]);
    for (kind, body) in CASES {
        let mut first_cpu = None;
        for processes in PROCESSES {
            let measured = FLAVOUR.run(measure(kind, body, size(bench, body, processes)));
            let first_cpu = *first_cpu.get_or_insert(measured.cpu);
            table.row([
                kind.name(),
                body.as_millis().to_string(),
                processes.to_string(),
                format!("{:.2}", measured.commands),
                format!("{:.2}", measured.polls),
                format!("{:.2}", measured.wait_commands),
                format!("{:.2}", measured.smallest_share),
                format!("{:.2}", measured.worst_wait.as_secs_f64()),
                measured.timeouts.to_string(),
                format!("{:.0}", measured.cpu * 1e6),
                format!("{:.2}", measured.cpu / first_cpu),
            ]);
            let row = format!("{}, {body:?} bodies, {processes} processes", kind.name());
            if matches!(kind, Kind::SameKeys | Kind::OverlappingKeys) {
                // Multi-key calls rarely queue, so neither their cost nor their order is promised.
                report.failures(&row, FLAVOUR, measured.errors);
            } else {
                judge(&row, &measured, report);
            }
        }
    }
    println!("{}", table.markdown());
}

/// Chooses the number of acquisitions in each measurement phase. It is at least two per process, so
/// that the processes' acquisition counts can be compared.
fn size(bench: &Bench, body: Duration, processes: usize) -> Size {
    let acquisitions = bench.scaled(if body == LONG { 200 } else { 600 });
    Size {
        processes,
        phase: acquisitions.max(2 * processes),
    }
}

fn judge(row: &str, measured: &Measured, report: &mut Report) {
    let Measured {
        commands,
        smallest_share,
        timeouts,
        errors,
        ..
    } = *measured;
    let expected = format!("at most {MAX_COMMANDS} commands per acquisition");
    report.check(
        row,
        FLAVOUR,
        &expected,
        &format!("{commands:.2}"),
        commands <= MAX_COMMANDS,
    );
    let expected = format!("a smallest share of at least {MIN_SHARE}");
    report.check(
        row,
        FLAVOUR,
        &expected,
        &format!("{smallest_share:.2}"),
        smallest_share >= MIN_SHARE,
    );
    report.failures(row, FLAVOUR, timeouts + errors);
}
