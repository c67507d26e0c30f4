//! A key that others overwrite all the time under a waiter: the server tells it of each change.

use std::time::{Duration, Instant};

use lock_runtime::redis;
use tests::measure::Table;
use tests::monitor::{Executed, Monitor};

use crate::Bench;
use crate::contenders::{Contender, Key, Product, with_contender};
use crate::report::Report;
use crate::runtimes::Flavour;

/// Long enough that the first looks, which come sooner, do not count.
const WINDOW: Duration = Duration::from_secs(4);
/// So many changes a second.
const RATE: u32 = 1_200;
const OTHER: &str = "someone else";

struct Seen {
    changes: u32,
    /// The waiter's, in a second.
    commands: f64,
    /// From the last change, by which the key is free, to the grant.
    woken: Duration,
}

async fn measure<C: Contender>(bench: Bench) -> Seen {
    let mut waiter = C::connect(&bench.place).await.expect("a contender connects");
    // The others are not behind the link.
    let (mut server, key) = (bench.server.connection().await, Key::new(3));
    let mut change = redis::cmd("SET");
    change.arg(&key.name).arg(OTHER).arg("PX").arg(60_000);
    change.exec_async(&mut server).await.expect("the server answers");
    let (monitor, name) = (Monitor::attach(&bench.server), key.name.clone());
    let waiting = tokio::spawn(async move {
        waiter.hold(&key, async { Instant::now() }).await.expect("the key becomes free")
    });
    let (began, mut changes) = (Instant::now(), 0);
    while began.elapsed() < WINDOW {
        tokio::time::sleep(Duration::from_millis(1)).await;
        // Timers are coarse, so it is as many as are due by now.
        while f64::from(changes) < f64::from(RATE) * began.elapsed().as_secs_f64() {
            change.exec_async(&mut server).await.expect("the server answers");
            changes += 1;
        }
    }
    let is_the_waiters =
        |seen: &Executed| seen.args.contains(&name) && !seen.args.iter().any(|arg| arg == OTHER);
    let sent = monitor.wire().await.into_iter().filter(is_the_waiters).count();
    let commands = sent as f64 / began.elapsed().as_secs_f64();
    let freed = Instant::now();
    redis::cmd("DEL").arg(&name).exec_async(&mut server).await.expect("the server answers");
    let granted = waiting.await.unwrap_or_else(|error| panic!("the waiter failed: {error}"));
    Seen { changes, commands, woken: granted.saturating_duration_since(freed) }
}

/// Runs the row in all columns.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    report.say("## A key that others overwrite under a waiter\n");
    let mut table = Table::new(["contender", "runtime", "changes", "commands a second", "woken after, ms"]);
    for &flavour in bench.columns(&Flavour::BOTH) {
        for &name in bench.contenders() {
            let seen = with_contender!(name, |C| flavour.run(measure::<C>(bench.by(flavour))));
            let (commands, woken) = (format!("{:.1}", seen.commands), seen.woken.as_secs_f64() * 1_000.0);
            table.row([name, flavour.name(), &seen.changes.to_string(), &commands, &format!("{woken:.1}")]);
            if name == Product::NAME {
                let row = format!("a key that others overwrite {RATE} times a second");
                report.counted(&row, flavour, "≤ 20 commands a second", &commands, seen.commands <= 20.0);
                let target = "woken within 60 ms of the last change";
                report.timed(&row, flavour, target, &format!("{woken:.1} ms"), woken <= 60.0);
            }
        }
    }
    report.say(&table.markdown());
}
