//! More and more processes that want one lock: what a hold costs must not grow with their number.

use std::time::Duration;

use tests::measure::Table;

use crate::Bench;
use crate::contenders::{Contender, Product};
use crate::contest::Work;
use crate::processes::{Crowd, Until, Window, window};
use crate::report::Report;
use crate::runtimes::Flavour;

const WINDOW: Duration = Duration::from_secs(2);
const PROCESSES: [usize; 3] = [4, 16, 50];

fn measure(bench: &Bench, flavour: Flavour, name: &'static str, processes: usize) -> Window {
    let work = Work { tasks: 1, hold: 1, is_exact: true, think: 0 };
    let (bench, crowd) = (bench.by(flavour), Crowd { processes, work, until: Until::Over(WINDOW) });
    flavour.run(async move { window(&bench, flavour, name, crowd).await })
}

/// From one grant to the next, in milliseconds.
fn time_of_a_hold(seen: &Window) -> f64 {
    WINDOW.as_secs_f64() * 1_000.0 / seen.together.course.in_time as f64
}

/// Runs the row in all columns.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    report.say("## 4, 16 and 50 processes that want one lock\n");
    report.say(&format!(
        "Each has one task, which holds it for 1 ms and wants it again at once, for {WINDOW:?}. A thread sleeps for that \
         millisecond, because a timer of tokio takes two.\n"
    ));
    let mut table = Table::new([
        "contender",
        "runtime",
        "processes",
        "commands a hold",
        "ms a hold",
        "of that the body",
        "holds of a process",
    ]);
    for &flavour in bench.columns(&[Flavour::CurrentThread]) {
        for &name in bench.contenders() {
            let all = PROCESSES.map(|processes| measure(bench, flavour, name, processes));
            for (processes, seen) in PROCESSES.iter().zip(&all) {
                let (course, shares) = (&seen.together.course, seen.together.shares.iter());
                table.row([
                    name.to_owned(),
                    flavour.name().to_owned(),
                    processes.to_string(),
                    format!("{:.2}", seen.commands),
                    format!("{:.2}", time_of_a_hold(seen)),
                    format!("{:.2}", course.held * 1_000.0 / course.waits.len() as f64),
                    format!("{}–{}", shares.clone().min().unwrap_or(&0), shares.max().unwrap_or(&0)),
                ]);
            }
            if name == Product::NAME {
                judge(flavour, &all, report);
            }
        }
    }
    report.say(&table.markdown());
}

fn judge(flavour: Flavour, all: &[Window; 3], report: &mut Report) {
    for (processes, seen) in PROCESSES.iter().zip(all) {
        let (row, time) = (format!("{processes} processes on one key"), time_of_a_hold(seen));
        report.commands(&row, flavour, 3.0, seen.commands);
        // Behind the link, one round trip takes longer than that.
        if flavour != Flavour::Delayed {
            report.timed(&row, flavour, "≤ 2.2 ms a hold", &format!("{time:.2}"), time <= 2.2);
        }
        report.failures(&row, flavour, seen.together.course.failed);
    }
    let growth = time_of_a_hold(&all[2]) / time_of_a_hold(&all[0]);
    let target = "a hold takes ≤ 1.25 of one with 4";
    report.timed("50 processes on one key", flavour, target, &format!("{growth:.2}"), growth <= 1.25);
}
