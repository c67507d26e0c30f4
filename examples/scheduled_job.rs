//! Runs a scheduled job at most once per interval, although every host starts it by its own clock.
//!
//! ```text
//! cargo run --example scheduled_job                start a temporary redis-server
//! REDIS_URL=redis://127.0.0.1/ cargo run ...       use this server
//! ```
//!
//! A plain lock is not enough. The job takes 30 ms, so a host whose clock is 200 ms behind finds
//! the lock free and runs the job again. `hold_at_least` retains the lock until every host has
//! tried. The example runs two processes with skewed clocks.
//!
//! If the host that starts the job fails, hangs or is killed, no other host runs it in that
//! interval. "Scheduled jobs" in `lock-runtime/docs/orders.md` has a form in which another host
//! takes over.

use std::process::ExitCode;
use std::time::Duration;

use lock_runtime::{LockError, redis_lock, skip};

#[path = "support/scheduled_job.rs"]
mod scenario;

/// `hold_at_least` must be longer than the clock skew and shorter than the interval. An hourly job
/// could use `ttl = "10m", hold_at_least = "1m"`.
///
/// Returns whether this host ran the job: `skip` returns `Ok(false)` if another host has started it.
#[redis_lock(key = "job:report", ttl = "10s", hold_at_least = "600ms", or_else = skip)]
async fn report() -> Result<bool, LockError> {
    build_report().await;
    Ok(true)
}

/// Holds the lock only while the job runs, for comparison.
#[redis_lock(key = "job:report-without-hold", ttl = "10s", or_else = skip)]
async fn report_without_hold() -> Result<bool, LockError> {
    build_report().await;
    Ok(true)
}

async fn build_report() {
    tokio::time::sleep(Duration::from_millis(30)).await;
}

fn main() -> ExitCode {
    support::exit_code(scenario::run())
}
