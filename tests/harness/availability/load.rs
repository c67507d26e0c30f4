//! Generates the load: calls at a fixed rate, and renewed leases that are held for the whole run.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, interval, sleep};

use super::client::{Client, Renewed};
use super::deployment::Deployment;
use super::{Calls, Scenario};
use crate::lock;

/// A key counts as orphaned this long after its last call ended. Until then, its release may be in
/// flight.
const ORPHANED_AFTER: Duration = Duration::from_secs(1);
const RECOVERED: f64 = 0.9;
/// The key of [`Calls::Reading`].
const READ_KEY: usize = 0;
/// How long before the fault the writer acquires its lock, so that the readers find it held.
const WRITER_LEAD: Duration = Duration::from_millis(200);

fn name_of(key: usize) -> String {
    format!("call:{key:06}")
}

/// Locks the readers' key as a writer in another process would, until the end of the fault.
pub(super) async fn start_writer(scenario: &Scenario, deployment: &Deployment) {
    let key = format!("lock:{}", name_of(READ_KEY));
    let ttl = WRITER_LEAD + scenario.fault_length;
    deployment.lock_directly(&key, ttl).await;
    sleep(WRITER_LEAD).await;
}

struct Call {
    key: usize,
    lag: Duration,
    ended: Option<Instant>,
    succeeded: bool,
}

/// All calls, in the order of their start.
#[derive(Default)]
pub(super) struct History(Vec<Call>);

impl History {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn success_rate(&self, calls: Range<usize>) -> f64 {
        let calls = &self.0[calls];
        calls.iter().filter(|call| call.succeeded).count() as f64 / calls.len() as f64
    }

    /// Returns the time from the call with index `first` until the lock has recovered, or `None` if
    /// it never does. It has recovered once 90% of calls succeed, both in the following second and
    /// in the rest of the run.
    pub(super) fn recovery(&self, first: usize, rate: u32) -> Option<Duration> {
        let per_second = rate as usize;
        let starts = first..self.len().saturating_sub(per_second);
        let recovered = starts.step_by(per_second.div_ceil(10)).find(|&start| {
            self.success_rate(start..start + per_second) >= RECOVERED
                && self.success_rate(start..self.len()) >= RECOVERED
        })?;
        Some(Duration::from_secs_f64(
            (recovered - first) as f64 / f64::from(rate),
        ))
    }

    pub(super) fn worst_lag(&self) -> Duration {
        self.0.iter().map(|call| call.lag).max().unwrap_or_default()
    }
}

/// Starts calls at a fixed rate, whether or not earlier ones have ended.
pub(super) struct Load {
    history: Arc<Mutex<History>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(scenario: &Scenario, clients: &[Client]) -> Self {
        let history = Arc::default();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(offer(
            *scenario,
            clients.to_vec(),
            Arc::clone(&history),
            stopped,
        ));
        Self {
            history,
            stop,
            task,
        }
    }

    pub(super) fn started(&self) -> usize {
        lock(&self.history).len()
    }

    /// Counts the orphaned keys: those still in Redis although their calls ended at least
    /// `ORPHANED_AFTER` ago.
    pub(super) async fn count_orphans(&self, deployment: &Deployment) -> usize {
        let listed = Instant::now();
        let stored = stored_keys(deployment).await;
        let history = lock(&self.history);
        let is_recent = |call: &&Call| {
            call.ended
                .is_none_or(|ended| ended + ORPHANED_AFTER > listed)
        };
        let in_use: HashSet<usize> = history
            .0
            .iter()
            .filter(is_recent)
            .map(|call| call.key)
            .collect();
        stored.iter().filter(|key| !in_use.contains(key)).count()
    }

    /// Stops starting calls, and waits for the running ones.
    pub(super) async fn stop(self) -> History {
        drop(self.stop);
        self.task.await.expect("no call panics");
        std::mem::take(&mut lock(&self.history))
    }
}

/// Returns the number `N` of each `lock:call:N` and `lock:call:N:second` key on the servers.
pub(super) async fn stored_keys(deployment: &Deployment) -> Vec<usize> {
    let keys = deployment.keys("lock:call:*").await;
    let number = |key: &String| key.split(':').nth(2)?.parse().ok();
    keys.iter()
        .map(|key| number(key).unwrap_or_else(|| panic!("{key} is not the key of a call")))
        .collect()
}

async fn offer(
    scenario: Scenario,
    clients: Vec<Client>,
    history: Arc<Mutex<History>>,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut ticks = interval(Duration::from_secs(1) / scenario.rate);
    let mut calls = JoinSet::new();
    for (number, client) in clients.iter().cloned().cycle().enumerate() {
        let due = tokio::select! {
            due = ticks.tick() => due,
            _ = &mut stopped => break,
        };
        let key = match (scenario.calls, &client) {
            (Calls::Contended, _) if number % 5 == 4 => number - 1,
            (Calls::Reading, Client::Library(_)) => READ_KEY,
            _ => number,
        };
        lock(&history).0.push(Call {
            key,
            lag: due.elapsed(),
            ended: None,
            succeeded: false,
        });
        let history = Arc::clone(&history);
        calls.spawn(async move {
            let succeeded = client.call(&name_of(key), &scenario).await;
            let call = &mut lock(&history).0[number];
            call.succeeded = succeeded;
            call.ended = Some(Instant::now());
        });
    }
    calls.join_all().await;
}

/// The renewed leases of a scenario.
pub(super) struct Leases(Vec<Renewed>);

impl Leases {
    /// Acquires the leases one by one, spread evenly over one renewal interval (a third of the
    /// ttl), so that their renewals are due at different times after the fault begins.
    pub(super) async fn acquire(scenario: &Scenario, clients: &[Client]) -> Self {
        let mut leases = Vec::new();
        for (number, client) in (0..scenario.leases).zip(clients.iter().cycle()) {
            let lease = client
                .hold(&format!("lease:{number}"), scenario.lease_ttl)
                .await;
            leases.push(lease.expect("a healthy server grants a free lock"));
            sleep(scenario.lease_ttl / 3 / scenario.leases).await;
        }
        Self(leases)
    }

    /// Releases the leases, and returns how many had been lost.
    pub(super) async fn release(self) -> usize {
        let releases: JoinSet<bool> = self.0.into_iter().map(Renewed::end).collect();
        releases
            .join_all()
            .await
            .into_iter()
            .filter(|is_lost| *is_lost)
            .count()
    }
}
