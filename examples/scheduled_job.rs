//! Runs a scheduled job at most once per interval, although every host starts it by its own clock.
//!
//! The job takes 30 ms, so a host whose clock is 300 ms behind would find the lock free and run the
//! job again. `hold_at_least` retains the key until every host has tried.
//!
//! Without an argument, the example simulates two such hosts. To watch real processes, run these
//! commands in two terminals. Stop one with Ctrl-C, and the other builds every report.
//!
//! ```text
//! REDIS_URL=redis://127.0.0.1/ cargo run --example scheduled_job -- host-a
//! REDIS_URL=redis://127.0.0.1/ cargo run --example scheduled_job -- host-b
//! ```
//!
//! If the host that starts a run fails, hangs or is killed, no other host repeats that run, so alert
//! on the age of the last report. "Scheduled jobs" in the manual has a form with takeover.

use std::env;
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use lock_runtime::{LockManager, redis_lock, set_global_manager, skip};
use tokio::signal;
use tokio::time::{sleep, timeout};

const INTERVAL_SECONDS: u64 = 1;

/// Returns whether this host ran the job: `skip` returns `Ok(false)` if another host has started it.
///
/// `due` is the scheduled time, so all hosts lock the same key for one run. `hold_at_least` must be
/// longer than the clock skew. On a quorum, add a short `wait`, because simultaneous hosts can split
/// the votes and all skip the job.
#[redis_lock(key = "job:report:<due>", ttl = "1m", hold_at_least = "1m", or_else = skip)]
async fn report(due: u64) -> Result<bool> {
    // The timeout does not stop a write that is in flight, so each write must be safe to land late.
    timeout(Duration::from_secs(20), build_report()).await??;
    Ok(true)
}

/// Replace this with your job. Different runs can overlap if it takes longer than the interval.
async fn build_report() -> Result<()> {
    sleep(Duration::from_millis(30)).await;
    Ok(())
}

/// Sleeps until the next run, and returns its scheduled Unix time. All hosts compute the same
/// times. With `interval`, each host would have its own schedule, and could repeat the job.
async fn next_run() -> Result<u64> {
    let now = UNIX_EPOCH.elapsed()?;
    let due = (now.as_secs() + 1).next_multiple_of(INTERVAL_SECONDS);
    sleep(Duration::from_secs(due).saturating_sub(now)).await;
    Ok(due)
}

async fn start_job(host: &str, due: u64) -> Result<bool> {
    // The task turns a panic into an error, so that the schedule continues.
    let ran = tokio::spawn(report(due)).await??;
    let action = if ran { "built" } else { "skipped" };
    println!("report {due}: {action} by {host}");
    Ok(ran)
}

/// Follows the schedule until the process receives SIGTERM or Ctrl-C.
async fn run_host(host: &str) -> Result<()> {
    let mut stop = pin!(terminated()?);
    loop {
        let due = tokio::select! {
            biased;
            () = &mut stop => return Ok(()), // only between runs
            due = next_run() => due?,
        };
        if let Err(error) = start_job(host, due).await {
            eprintln!("report {due} may not have been built: {error}");
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().init(); // shows warnings about lost locks
    let builder = LockManager::builder().prefix("example:");
    let locks = if let Ok(url) = env::var("REDIS_URL") {
        builder.connect(&url).await?
    } else {
        // Remove this fallback in production: in-memory locks do not exclude other processes.
        println!("Locks are in memory. Set REDIS_URL to use Redis.");
        builder.build_in_memory()
    };
    set_global_manager(locks.clone())?;

    let result = match env::args().nth(1) {
        Some(host) => run_host(&host).await,
        None => simulate_two_hosts().await,
    };
    locks.shutdown(Duration::from_secs(5)).await?;
    result
}

/// Returns a future that completes on SIGTERM or Ctrl-C.
fn terminated() -> Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = signal::unix::signal(signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = signal::windows::ctrl_shutdown()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = signal::ctrl_c() => {}
        }
    })
}

async fn simulate_two_hosts() -> Result<()> {
    for _ in 0..3 {
        let due = next_run().await?;
        let first = start_job("host-a", due).await?;
        sleep(Duration::from_millis(300)).await; // the second clock is behind
        let second = start_job("host-b", due).await?;
        ensure!(first || second, "another process has built report {due}");
        ensure!(first != second, "report {due} was built twice");
    }
    Ok(())
}
