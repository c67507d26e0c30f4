//! What multi-key calls cost Redis while they wait for long holders.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::OnDrop;
use tests::managers::patient;
use tests::measure::Table;
use tests::server::RedisServer;

use super::{FLAVOUR, commands_executed};
use crate::Bench;
use crate::report::Report;

pub(super) const CASE: &str = "long-holders";
const CALLS: usize = 100;
const KEYS: usize = 5;
const WAIT: Duration = Duration::from_secs(25);
/// The target, relative to calls that cannot queue.
const MOST_COMMANDS: f64 = 3.0;

/// Returns the commands per second that Redis executes, including those inside scripts, from the start
/// of the calls until all have given up.
async fn measure(may_queue: bool, wait: Duration) -> f64 {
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
        let guard = holder
            .lock(format!("{call}:{}", call % KEYS), WAIT * 10)
            .acquire(OnDrop::Release)
            .await;
        held.push(guard.expect("the key is free"));
    }
    let before = commands_executed(&server).await;
    let calls = (0..CALLS).map(|call| {
        let keys = (0..KEYS).map(|key| format!("{call}:{key}"));
        waiter
            .lock_all(keys, WAIT)
            .wait(wait)
            .acquire(OnDrop::Release)
    });
    for result in join_all(calls).await {
        assert!(result.is_err_and(|error| error.is_busy()));
    }
    (commands_executed(&server).await - before) as f64 / wait.as_secs_f64()
}

pub(super) fn compare(bench: &Bench, report: &mut Report) {
    let wait = bench.window(WAIT);
    println!("## Multi-key calls behind long holders\n");
    println!("{CALLS} calls wait for {wait:?}. Each needs {KEYS} keys, of which one is held.\n");
    let (with, without) =
        FLAVOUR.run(async move { tokio::join!(measure(true, wait), measure(false, wait)) });
    let ratio = with / without;
    let mut table = Table::new(["commands per second", "without the queue", "ratio"]);
    table.row([
        format!("{with:.0}"),
        format!("{without:.0}"),
        format!("{ratio:.2}"),
    ]);
    println!("{}", table.markdown());
    // In a quick run, a few calls that queue for their first second would decide the ratio.
    if !bench.quick {
        let expected = format!("at most {MOST_COMMANDS} times the commands");
        report.check(
            CASE,
            FLAVOUR,
            &expected,
            &format!("{ratio:.2}"),
            ratio <= MOST_COMMANDS,
        );
    }
}
