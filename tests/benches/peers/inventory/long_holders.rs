//! What overdue multi-key calls cost Redis while they wait for holders that stay.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{Key, OnDrop};
use tests::managers::patient;
use tests::measure::Table;
use tests::server::RedisServer;

use super::{FLAVOUR, commands_executed};
use crate::report::Report;
use crate::{Bench, server_cpu};

pub(super) const CASE: &str = "long-holders";
const CALLS: usize = 1_000;
const KEYS: usize = 5;
const TTL: Duration = Duration::from_mins(5);
/// The `wait` in seconds, and whether the holders are readers.
const CASES: [(u64, bool); 6] = [
    (1, false),
    (2, false),
    (25, false),
    (1, true),
    (2, true),
    (25, true),
];
/// The target, relative to calls that cannot queue.
const MOST_COMMANDS: f64 = 2.0;

/// Returns the CPU time of Redis in ms, and the commands that it executes, including those inside
/// scripts, from the start of the calls until all have given up.
async fn measure(may_queue: bool, wait: Duration, is_reader: bool) -> [f64; 2] {
    let server = RedisServer::start().await;
    let channels = if may_queue { "&*" } else { "resetchannels" };
    let user = [
        "ACL",
        "SETUSER",
        "waiter",
        "on",
        ">password",
        "~*",
        "+@all",
        channels,
    ];
    server.call::<()>(&user).await;
    let connect = async |url: String| {
        patient()
            .connect(&url)
            .await
            .expect("lock-runtime connects")
    };
    let holder = connect(server.url()).await;
    let waiter = connect(server.url_with("waiter", "password")).await;
    let mut held = Vec::new();
    for call in 0..CALLS {
        let request = holder.lock(Key::verbatim(format!("{call}:{}", call % KEYS)), TTL);
        let request = if is_reader { request.shared() } else { request };
        let guard = request.acquire(OnDrop::Release).await;
        held.push(guard.expect("the key is free"));
    }
    let server_cost = async || {
        let cpu = server_cpu::seconds(&mut [server.connection().await]).await;
        [cpu * 1e3, commands_executed(&server).await as f64]
    };
    let before = server_cost().await;
    let calls = (0..CALLS).map(|call| {
        let keys = (0..KEYS).map(|key| format!("{call}:{key}"));
        waiter
            .lock_all(keys.into_iter().map(Key::verbatim), TTL)
            .wait(wait)
            .acquire(OnDrop::Release)
    });
    for result in join_all(calls).await {
        assert!(result.is_err_and(|error| error.is_busy()));
    }
    let after = server_cost().await;
    [0, 1].map(|index| after[index] - before[index])
}

pub(super) fn compare(bench: &Bench, report: &mut Report) {
    println!("## Multi-key calls behind long holders\n");
    println!(
        "{CALLS} calls each need {KEYS} keys, of which one is held. A cell compares them with calls that cannot queue.\n"
    );
    let mut table = Table::new(["wait", "holders", "CPU time of Redis, ms", "commands"]);
    for (wait, is_reader) in CASES {
        let wait = bench.window(Duration::from_secs(wait));
        let [with, without] =
            [true, false].map(|may_queue| FLAVOUR.run(measure(may_queue, wait, is_reader)));
        let ratios = [0, 1].map(|index| with[index] / without[index]);
        let cell = |at: usize| format!("{:.0} / {:.0} ({:.2})", with[at], without[at], ratios[at]);
        let holders = if is_reader { "readers" } else { "exclusive" };
        table.row([format!("{wait:?}"), holders.to_owned(), cell(0), cell(1)]);
        report.check(
            CASE,
            FLAVOUR,
            &format!("at most {MOST_COMMANDS} times the commands"),
            &format!("{:.2}", ratios[1]),
            ratios[1] <= MOST_COMMANDS,
        );
    }
    println!("{}", table.markdown());
}
