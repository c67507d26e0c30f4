//! Runs two hosts with skewed clocks as processes, and counts how often each job ran.

use std::env;
use std::time::{Duration, UNIX_EPOCH};

use lock_runtime::{LockManager, set_global_manager};
use support::{Process, Result, Server, check, out};

use crate::{report, report_without_hold};

const HOSTS: usize = 2;
const INTERVALS: usize = 4;
const INTERVAL_MS: i64 = 1_200;
/// How far each host's clock is ahead in each interval, in milliseconds.
const SKEW_MS: [[i64; INTERVALS]; HOSTS] = [[100, -90, 70, -100], [-100, 90, -80, 60]];

pub(crate) fn run() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => compare(),
        ["host", index, start_ms, prefix] => host(index.parse()?, start_ms.parse()?, prefix),
        _ => Err("this example takes no arguments".into()),
    }
}

/// The main function of a child process. Starts both jobs in every interval and prints an
/// [`Attempt`].
#[tokio::main]
async fn host(index: usize, start_ms: i64, prefix: &str) -> Result {
    let locks = LockManager::builder()
        .prefix(prefix)
        .connect(&env::var("REDIS_URL")?)
        .await?;
    set_global_manager(locks.clone())?;
    for (interval, skew) in (0..).zip(SKEW_MS[index]) {
        let due = start_ms + interval * INTERVAL_MS - skew;
        tokio::time::sleep(Duration::from_millis(
            u64::try_from(due - now_ms()?).unwrap_or(0),
        ))
        .await;
        let delay_ms = now_ms()? - due;
        let (with_hold, without_hold) = tokio::join!(report(), report_without_hold());
        out(format!("{} {} {delay_ms}", with_hold?, without_hold?));
    }
    Ok(locks.shutdown(Duration::from_secs(5)).await?)
}

fn now_ms() -> Result<i64> {
    Ok(i64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?)
}

/// One host's result in one interval.
struct Attempt {
    ran_with_hold: bool,
    ran_without_hold: bool,
    delay_ms: i64,
}

impl Attempt {
    fn parse(line: &str) -> Result<Self> {
        let [with, without, delay] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!("unexpected output from a host: {line:?}").into());
        };
        Ok(Self {
            ran_with_hold: with.parse()?,
            ran_without_hold: without.parse()?,
            delay_ms: delay.parse()?,
        })
    }
}

/// Returns the attempts, indexed by host and interval.
fn run_hosts(server: &Server) -> Result<Vec<Vec<Attempt>>> {
    let start_ms = (now_ms()? + 500).to_string();
    let prefix = support::unique_prefix("scheduled-job")?;
    let start =
        |index: usize| Process::start(server, &["host", &index.to_string(), &start_ms, &prefix]);
    let hosts = (0..HOSTS).map(start).collect::<Result<Vec<_>>>()?;
    hosts
        .into_iter()
        .map(|host| {
            host.finish()?
                .iter()
                .map(|line| Attempt::parse(line))
                .collect()
        })
        .collect()
}

fn compare() -> Result {
    let server = Server::from_env_or_start()?;
    out(format!(
        "Two processes start a job every {INTERVAL_MS} ms. Locks are in {}.\n",
        server.description()
    ));
    let mut attempts = run_hosts(&server)?;
    for _ in 0..2 {
        // A stall adds to the clock skew, which can then exceed `hold_at_least`.
        if attempts
            .iter()
            .flatten()
            .any(|attempt| attempt.delay_ms >= 250)
        {
            out("(The machine stalled. Retrying.)\n");
            attempts = run_hosts(&server)?;
        }
    }

    out("interval   host-1 clock   host-2 clock   with hold_at_least   without");
    let mut once = 0;
    let mut twice = 0;
    for interval in 0..INTERVALS {
        let hosts_where = |ran: fn(&Attempt) -> bool| -> Vec<String> {
            let hosts = (0..HOSTS).filter(|host| ran(&attempts[*host][interval]));
            hosts.map(|host| format!("host-{}", host + 1)).collect()
        };
        let with = hosts_where(|attempt| attempt.ran_with_hold);
        let without = hosts_where(|attempt| attempt.ran_without_hold);
        once += usize::from(with.len() == 1);
        twice += usize::from(without.len() > 1);
        let [first, second] = SKEW_MS.map(|skew| format!("{:+} ms", skew[interval]));
        out(format!(
            "{:>8}{first:>15}{second:>15}   {:<21}{}",
            interval + 1,
            with.join(", "),
            without.join(", ")
        ));
    }

    check(
        once == INTERVALS,
        "the job runs once per interval with hold_at_least",
    )?;
    check(
        twice > 0,
        "the job runs twice in some interval without hold_at_least",
    )?;
    out(format!(
        "\nOK: with hold_at_least, the job ran once in each of {INTERVALS} intervals.\n\
         Without it, the job ran twice in {twice} of them."
    ));
    Ok(())
}
