//! More and more processes that want one lock: what a hold costs must not grow with their number.

use std::time::Duration;

use tests::measure::Table;

use crate::Bench;
use crate::contenders::{Contender, Product};
use crate::contest::Work;
use crate::processes::{Crowd, Until, window};
use crate::report::Report;
use crate::runtimes::Flavour;

const WINDOW: Duration = Duration::from_secs(2);

/// Runs the row. Of the runtimes it needs one: there are far more processes than processors.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    report.say("## 4, 16 and 50 processes that want one lock\n");
    report.say(
        "Each has one task, which holds it for 1 ms and wants it again at once. A timer of tokio takes longer than that, so \
         the body is measured too.\n",
    );
    let mut table =
        Table::new(["processes", "commands a hold", "ms a hold", "of that beyond the body", "shares"]);
    let flavour = Flavour::CurrentThread;
    for processes in [4, 16, 50] {
        let crowd =
            Crowd { processes, work: Work { tasks: 1, hold: 1, think: 0 }, until: Until::Over(WINDOW) };
        let bench = bench.by(flavour);
        let seen = flavour.run(async move { window(&bench, flavour, Product::NAME, crowd).await });
        let course = &seen.together.course;
        let time = WINDOW.as_secs_f64() * 1_000.0 / course.in_time as f64;
        let beyond = time - course.held * 1_000.0 / course.waits.len() as f64;
        let (time_text, beyond_text) = (format!("{time:.2}"), format!("{beyond:.2}"));
        let shares = format!("{:.2}", seen.together.largest_over_smallest());
        table.row([
            processes.to_string(),
            format!("{:.2}", seen.commands),
            time_text.clone(),
            beyond_text.clone(),
            shares,
        ]);
        let row = format!("{processes} processes on one key");
        report.commands(&row, flavour, 3.0, seen.commands);
        report.timed(&row, flavour, "≤ 2.2 ms a hold", &time_text, time <= 2.2);
        report.timed(&row, flavour, "≤ 1.2 ms a hold beyond the body", &beyond_text, beyond <= 1.2);
        report.failures(&row, flavour, seen.together.course.failed);
    }
    report.say(&table.markdown());
}
