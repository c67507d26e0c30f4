//! Elects one leader among several nodes, with failover and a clean shutdown.
//!
//! The leader is the node that holds a renewed lock. Without an argument, the example simulates
//! three nodes. To watch real processes, run these commands in two terminals:
//!
//! ```text
//! REDIS_URL=redis://127.0.0.1/ cargo run --example leader_election -- node-a
//! REDIS_URL=redis://127.0.0.1/ cargo run --example leader_election -- node-b
//! ```
//!
//! Stop the leader with Ctrl-C, and the other node takes over after the current step. Kill it with
//! `kill -9`, and the other node takes over when the lease expires.
//!
//! A leader that stalls for longer than its lease can resume before it notices the loss. If its
//! writes must be rejected even then, add `.fenced()` and see the `fencing` example.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;
use std::{env, process};

use anyhow::{Context, Error, Result, anyhow, ensure};
use futures_util::FutureExt as _;
use lock_runtime::{LockError, LockGuard, LockManager, OnDrop};
use tokio::signal;
use tokio::sync::Notify;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

/// The longest time that a crashed leader blocks its successor. A longer ttl tolerates longer Redis
/// outages. Use 30 s behind a Redis proxy.
const TTL: Duration = Duration::from_secs(3);

/// Competes for leadership, and repeats `step` as the leader, until `shutdown` completes.
async fn run_node(
    locks: &LockManager,
    name: &str,
    step: impl AsyncFn(&str) -> Result<()>,
    shutdown: impl Future,
) -> Result<()> {
    println!("{name} is a candidate in process {}", process::id());
    let mut shutdown = pin!(shutdown);
    loop {
        let guard = tokio::select! {
            biased;
            _ = &mut shutdown => return Ok(()),
            guard = become_leader(locks) => guard?,
        };
        let work = AssertUnwindSafe(async {
            // The node stops only between steps, because a write that is cut off can still land.
            while shutdown.as_mut().now_or_never().is_none() {
                // Without the timeout, a hung leader would renew its lease forever.
                timeout(Duration::from_secs(30), step(name)).await??;
                // Lets the node notice a loss or a signal even if a step never suspends.
                tokio::task::yield_now().await;
            }
            Ok(())
        });
        // `biased` checks the lease before each poll of the work.
        let result = tokio::select! {
            biased;
            () = guard.lost() => Err(anyhow!("the lease was lost")),
            led = work.catch_unwind() => led.unwrap_or_else(|_| Err(anyhow!("a step panicked"))),
        };
        let is_cut_off = guard.is_lost() || result.as_ref().is_err_and(Error::is::<Elapsed>);
        if is_cut_off {
            println!("{name} steps down, and leaves its key to expire");
            drop(guard);
        } else {
            println!("{name} steps down: {:?}", guard.release().await);
        }
        let Err(error) = result else { return Ok(()) };
        eprintln!("{name} is a candidate again: {error}");
        // Keeps the loop from spinning if every step fails.
        sleep(Duration::from_secs(1)).await;
    }
}

/// Waits for the lock indefinitely, including while Redis is unavailable.
async fn become_leader(locks: &LockManager) -> Result<LockGuard, LockError> {
    loop {
        // This `max_hold` renews the lease without warning about a long hold.
        let lock = locks.lock("leader", TTL).max_hold(Duration::MAX);
        match lock.wait(Duration::MAX).acquire(OnDrop::Hold).await {
            Err(error) if error.is_unavailable() => eprintln!("cannot become the leader: {error}"),
            result => return result,
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Replace this with the leader's work. A timeout or a lost lease drops a step at any `.await`, so
/// it must be safe to restart, must leave no task running, and each of its writes must be safe to
/// land late. A step that finds no work should sleep briefly.
///
/// Load progress, such as a cursor, in the step and not in `main`, because another node may have
/// led in the meantime.
async fn do_one_step(name: &str) -> Result<()> {
    sleep(Duration::from_millis(500)).await;
    println!("{name} is leading");
    Ok(())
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

    let result = match env::args().nth(1) {
        Some(name) => run_node(&locks, &name, do_one_step, terminated()?).await,
        None => simulate_three_nodes(&locks).await,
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

/// Each node stops after two steps. The steps of concurrent leaders would be interleaved.
async fn simulate_three_nodes(locks: &LockManager) -> Result<()> {
    let history = RefCell::new(Vec::new());
    let node = async |name: &'static str| {
        let shutdown = Notify::new();
        let step = async |_: &str| {
            do_one_step(name).await?;
            if history.borrow().contains(&name) {
                shutdown.notify_one();
            }
            history.borrow_mut().push(name);
            Ok(())
        };
        run_node(locks, name, step, shutdown.notified()).await
    };
    let nodes = async { tokio::try_join!(node("node-a"), node("node-b"), node("node-c")) };
    let ended = timeout(Duration::from_secs(30), nodes).await;
    ended.context("a node was never elected: is another process the leader?")??;
    let mut leaders = history.take();
    leaders.dedup();
    ensure!(leaders.len() == 3, "the leaders overlapped: {leaders:?}");
    Ok(())
}
