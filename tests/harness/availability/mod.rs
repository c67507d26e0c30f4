//! Measures how a lock recovers from a fault of a [slow server](crate::slow_server).
//!
//! [`run`] starts calls at a fixed rate, injects one fault and measures the recovery. The
//! `availability` benchmark and the tests in `lock/outages/slow_server.rs` check the result.
#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use self::client::Client;
use self::control::Control;
use self::deployment::Deployment;
use self::load::{Leases, Load};
pub use self::scenario::{Calls, Fault, Scenario, Topology};
use crate::slow_server::Traffic;

mod client;
mod control;
mod deployment;
mod load;
mod scenario;

/// A server has caught up once its backlog has stayed below `SHORT_BACKLOG` for this long.
const CAUGHT_UP_FOR: Duration = Duration::from_secs(2);
const SHORT_BACKLOG: Duration = Duration::from_millis(200);
/// How long the library may take to delete orphaned keys after the last call. This must be shorter
/// than their remaining ttl, or expiry would hide the keys that the cleanup missed.
const CLEANUP_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lock that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// A hand-written `SET NX` lock.
    Control,
    /// `LockManager` with its default settings.
    Library,
}

/// The calls and traffic of one period of a run.
#[derive(Debug, Clone, Copy)]
pub struct Period {
    /// The measured length of the period.
    pub length: Duration,
    /// The number of calls that started.
    pub calls: usize,
    /// The traffic to all servers.
    pub traffic: Traffic,
}

impl Period {
    /// Returns the number of commands per call.
    #[must_use]
    pub fn commands_per_call(&self) -> f64 {
        self.traffic.commands as f64 / self.calls as f64
    }

    /// Returns the number of request bytes per call.
    #[must_use]
    pub fn bytes_per_call(&self) -> f64 {
        self.traffic.bytes as f64 / self.calls as f64
    }
}

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Measurement {
    /// The period before the fault, without the warm-up.
    pub normal: Period,
    /// The two halves of the fault.
    pub fault: [Period; 2],
    /// The period after the fault.
    pub after: Period,
    /// The time from the end of the fault until 90% of calls succeed again, or `None` if they never
    /// do.
    pub recovery: Option<Duration>,
    /// The fraction of calls before the fault that succeeded. It excludes the last 200 ms, whose
    /// calls may still have been in flight when the fault began.
    pub normal_success_rate: f64,
    /// The fraction of calls after the fault that succeeded.
    pub success_rate: f64,
    /// The number of renewed leases that were lost.
    pub lost_leases: usize,
    /// The number of keys without a holder, counted once the servers had worked off their backlog,
    /// or at the end of the run if they never did or are behind an error proxy.
    pub orphans: usize,
    /// The number of keys that remained after the last call and the cleanup.
    pub final_orphans: usize,
    /// The longest delay in starting a call. A large value means that the machine was too busy.
    pub worst_lag: Duration,
}

impl Measurement {
    /// Returns the number of connections that were opened during the fault.
    #[must_use]
    pub fn connections_during_fault(&self) -> u64 {
        self.fault.iter().map(|half| half.traffic.connections).sum()
    }

    /// Returns the measured length of the fault.
    #[must_use]
    pub fn fault_length(&self) -> Duration {
        self.fault.iter().map(|half| half.length).sum()
    }
}

/// A snapshot of the call and traffic counters.
struct Mark {
    at: Instant,
    calls: usize,
    traffic: Traffic,
}

impl Mark {
    fn now(load: &Load, deployment: &Deployment) -> Self {
        Self {
            at: Instant::now(),
            calls: load.started(),
            traffic: deployment.traffic(),
        }
    }

    fn until(&self, end: &Self) -> Period {
        Period {
            length: end.at - self.at,
            calls: end.calls - self.calls,
            traffic: end.traffic - self.traffic,
        }
    }
}

/// Runs a scenario on new servers.
///
/// # Panics
///
/// Panics if the servers do not start, or if a client cannot connect or acquire its leases before
/// the fault.
pub async fn run(scenario: &Scenario, subject: Subject) -> Measurement {
    let deployment = Deployment::start(scenario).await;
    let mut clients = Vec::new();
    for _ in 0..scenario.managers {
        clients.push(match subject {
            Subject::Control => {
                Client::Control(Control::connect(scenario.topology, deployment.urls()).await)
            }
            Subject::Library => Client::Library(deployment.manager().await),
        });
    }
    let leases = Leases::acquire(scenario, &clients).await;
    let load = Load::start(scenario, &clients);

    // Warm up before measuring, so that opening connections and loading scripts on first use do not
    // count as normal traffic.
    sleep(scenario.lead_time / 2).await;
    deployment.set_capacity(scenario.capacity);
    let warm = Mark::now(&load, &deployment);
    sleep(scenario.lead_time / 2).await;

    let start = Mark::now(&load, &deployment);
    if scenario.calls == Calls::Reading {
        load::start_writer(scenario, &deployment).await;
    }
    deployment.begin_fault(scenario).await;
    sleep(scenario.fault_length / 2).await;
    let middle = Mark::now(&load, &deployment);
    sleep(scenario.fault_length / 2).await;
    let end = Mark::now(&load, &deployment);
    deployment.end_fault(scenario).await;

    let deadline = end.at + scenario.observation;
    if scenario.proxy_timeout.is_some() {
        // Each failed call has left a cleanup. These wait in the client, so the server's backlog
        // does not show when they are done.
        sleep_until(deadline).await;
    }
    catch_up(&deployment, scenario, deadline).await;
    let orphans = load.count_orphans(&deployment).await;
    sleep_until(deadline).await;
    let last = Mark::now(&load, &deployment);

    let history = load.stop().await;
    let lost_leases = leases.release().await;
    // Only the library deletes orphaned keys in the background. The hand-written lock does not, so
    // there is nothing to wait for.
    let cleanup_time = if subject == Subject::Library {
        CLEANUP_TIME
    } else {
        Duration::ZERO
    };
    let final_orphans = remaining_keys(&deployment, cleanup_time).await;
    // Exclude the calls of the last 200 ms before the fault from `normal_success_rate`. They may
    // have been waiting for a reply when the fault began.
    let in_flight = scenario.rate as usize / 5;
    Measurement {
        normal: warm.until(&start),
        fault: [start.until(&middle), middle.until(&end)],
        after: end.until(&last),
        recovery: history.recovery(end.calls, scenario.rate),
        normal_success_rate: history
            .success_rate(warm.calls..start.calls.saturating_sub(in_flight).max(warm.calls)),
        success_rate: history.success_rate(end.calls..history.len()),
        lost_leases,
        orphans,
        final_orphans,
        worst_lag: history.worst_lag(),
    }
}

async fn catch_up(deployment: &Deployment, scenario: &Scenario, deadline: Instant) {
    let mut last_behind = Instant::now();
    while last_behind.elapsed() < CAUGHT_UP_FOR && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if deployment.largest_backlog() > scenario.capacity * SHORT_BACKLOG.as_secs_f64() {
            last_behind = Instant::now();
        }
    }
}

async fn remaining_keys(deployment: &Deployment, cleanup_time: Duration) -> usize {
    let deadline = Instant::now() + cleanup_time;
    loop {
        let count = load::stored_keys(deployment).await.len();
        if count == 0 || Instant::now() >= deadline {
            return count;
        }
        sleep(POLL_INTERVAL * 5).await;
    }
}
