//! The workload of a child: a sequence of calls whose bodies record their start, their end and
//! their lease's local deadline.

use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use lock_runtime::{Lease, LockError, LockErrorKind, LockManager};
use tests::call_log::{CallLog, CallRecord};
use tests::history::{History, Mode, Section};
use tests::{PATIENCE, poll};

use crate::calls::{PlannedCall, random_call};
use crate::child::Worker;
use crate::database::Database;
use crate::network::AddressMap;
use crate::tally::Tally;
use crate::topology::Topology;

/// Each call picks its `wait` from these values, with equal probability.
const WAITS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(300),
    Duration::from_secs(1),
];
/// The time that a call may take in addition to its wait and its body before it counts as hung. A
/// correct call needs at most three response timeouts (one each for a pending release in the same
/// process, the acquisition and the release) plus the longest injected process pause.
const SLACK: Duration = Duration::from_secs(15);
pub(crate) const UNAVAILABLE: &str = "unavailable";
/// The time limit for connecting a manager.
pub(crate) const LONGEST_CONNECT: Duration = PATIENCE.saturating_mul(6);
/// The minimum ttl of each task's last call. It is long so that a leaked key still exists when the
/// parent checks for leaks after the process has exited. Background cleanup can take this long too,
/// so the shutdown timeout includes it.
pub(crate) const LAST_TTL: Duration = Duration::from_secs(5);
/// How often a body checks whether its lease has been renewed.
pub(crate) const STEP: Duration = Duration::from_millis(40);

/// Returns the token prefix of the child with this number.
pub(crate) fn owner(number: u64) -> String {
    format!("process-{number}")
}

/// Returns the prefix of `token` that identifies the child process, such as `process-3`.
pub(crate) fn process_of(token: &str) -> &str {
    token.split_once(':').map_or(token, |(owner, _)| owner)
}

/// Connects a manager that requires `replicas` replicas to acknowledge each acquisition. Retries
/// for up to [`LONGEST_CONNECT`].
pub(crate) async fn connect(
    url: &str,
    proxies: &AddressMap,
    number: u64,
    replicas: u32,
) -> LockManager {
    let deadline = Instant::now() + LONGEST_CONNECT;
    loop {
        let proxies = proxies.clone();
        let builder = LockManager::builder()
            .address_map(move |host, port| (host.to_owned(), proxies.translate(port)))
            .owner(owner(number))
            .replicas(replicas);
        match builder.connect(url).await {
            Ok(locks) => return locks,
            // Connecting can time out on a busy machine, and there may be no primary during a
            // failover.
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

/// Makes calls until the run ends, and then one last call.
pub(crate) async fn work(mut worker: Worker, locks: LockManager) {
    let mut is_last = false;
    while !is_last {
        is_last = worker.is_stopping();
        let PlannedCall {
            name,
            call,
            longest,
            record,
        } = random_call(&mut worker, &locks);
        // One call in eight is dropped at one of its first awaits: before its request, while it
        // waits, in its body, or during its release.
        let polls = worker.random.one_in(8).then(|| worker.random.index(8));
        let call = async {
            match polls {
                Some(polls) => poll::drop_after(call, polls).await,
                None => Poll::Ready(call.await),
            }
        };
        worker.tally.add("calls");
        let outcome = match with_timeout(name, longest + SLACK, call).await {
            Poll::Pending => "dropped",
            Poll::Ready(Ok(())) => "ran",
            Poll::Ready(Err(error)) => {
                record.failed(&error);
                kind_of(&error)
            }
        };
        drop(record);
        worker.tally.add(outcome);
        if outcome == UNAVAILABLE {
            // Pause, so that retries do not use all CPUs during an outage.
            let steps = if worker.topology == Topology::Sentinel {
                5
            } else {
                1
            };
            tokio::time::sleep(STEP * steps).await;
        }
        worker.pause_between_calls().await;
    }
}

/// Records the periods in which this process or its server stalls, so that `tests::bystanders` does
/// not blame the library for calls that were delayed in them.
pub(crate) async fn watch_for_stalls(log: CallLog, locks: LockManager) {
    let locks = &locks;
    log.watch_for_stalls(|| async move { locks.inspect("probe").await.is_ok() })
        .await;
}

/// Awaits `call`, and panics if it takes longer than `longest`.
pub(crate) async fn with_timeout<F: Future>(name: &str, longest: Duration, call: F) -> F::Output {
    let ended = tokio::time::timeout(longest, call).await;
    ended.unwrap_or_else(|_| panic!("{name} did not finish within {longest:?}"))
}

/// Returns the name under which an expected error is counted. Panics on any other error, which
/// indicates a bug.
pub(crate) fn kind_of(error: &LockError) -> &'static str {
    match error.kind() {
        LockErrorKind::Busy => "busy",
        LockErrorKind::Unavailable => UNAVAILABLE,
        LockErrorKind::Lost => "lost",
        _ => panic!("{error}"),
    }
}

/// The parameters of one call (lock mode, ttl, wait and body duration), and the handles that its
/// body uses to record what happened.
pub(crate) struct Body {
    pub(crate) history: History,
    pub(crate) tally: Arc<Tally>,
    pub(crate) database: Database,
    pub(crate) mode: Mode,
    /// A time just before the call. The check that the lease lasts for its whole ttl (guarantee 12)
    /// counts from this time.
    pub(crate) called: Instant,
    pub(crate) ttl: Duration,
    pub(crate) wait: Duration,
    pub(crate) length: Duration,
    /// The call's entry in the call log, or `None` if `tests::bystanders` does not check this call.
    pub(crate) record: Option<Arc<CallRecord>>,
}

impl Body {
    pub(crate) fn any(worker: &mut Worker) -> Self {
        let history = worker.history.clone();
        let tally = Arc::clone(&worker.tally);
        let ttl = worker.topology.ttl(&mut worker.random);
        let wait = WAITS[worker.random.index(WAITS.len())];
        let database = worker.database.clone();
        let length = worker.length(ttl);
        let ttl = if worker.is_stopping() {
            ttl.max(LAST_TTL)
        } else {
            ttl
        };
        let called = Instant::now();
        Self {
            history,
            tally,
            database,
            mode: Mode::Exclusive,
            called,
            ttl,
            wait,
            length,
            record: None,
        }
    }

    /// Adds the call to the log that `tests::bystanders` checks for wrongly rejected or delayed
    /// calls. The call is logged as finished when both this `Body` and the returned record have
    /// been dropped.
    pub(crate) fn log(&mut self, log: &CallLog, keys: &[String]) -> Arc<CallRecord> {
        Arc::clone(
            self.record
                .insert(Arc::new(log.begin(keys, self.mode, self.wait))),
        )
    }

    pub(crate) fn of(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    pub(crate) async fn run(self, lease: &Lease) {
        self.enter(lease).hold_for(self.length).await;
    }

    pub(crate) fn enter<'a>(&self, lease: &'a Lease) -> CriticalSection<'a> {
        if let Some(record) = &self.record {
            record.granted();
        }
        let (now, left) = remaining_validity(lease, self.ttl);
        let deadline = now + left;
        let requested = deadline.checked_sub(validity(self.ttl));
        let requested = requested.expect("the system uptime exceeds the ttl");
        let history = &self.history;
        let token = lease.token();
        let sections: Vec<Section> = match lease.fence() {
            None => lease
                .keys()
                .map(|key| history.enter_as(self.mode, key, requested, deadline, token))
                .collect(),
            fence => vec![history.enter(lease.key(), deadline, token, fence)],
        };
        for section in &sections {
            section.require_full_lease(self.called, self.ttl);
        }
        CriticalSection {
            lease,
            ttl: self.ttl,
            sections,
            requested,
            deadline,
        }
    }
}

/// Returns how long a lease is valid after its successful attempt: the ttl minus 1% and 2 ms.
fn validity(ttl: Duration) -> Duration {
    ttl.saturating_sub(ttl / 100 + Duration::from_millis(2))
}

/// Returns the current time and the remaining validity of the lease. Panics if the lease claims to
/// be valid for longer than its ttl allows.
fn remaining_validity(lease: &Lease, ttl: Duration) -> (Instant, Duration) {
    // Read the clock first. If the process is paused between the two reads, the computed deadline
    // and request time are then too early rather than too late.
    let now = Instant::now();
    let left = lease.remaining();
    assert!(
        left <= validity(ttl),
        "{} is valid for longer than its ttl: {left:?}",
        lease.token()
    );
    (now, left)
}

/// Records a running body in the history, with one section for each key. Dropping it checks the
/// lease one last time, so a cancelled body is checked too.
pub(crate) struct CriticalSection<'a> {
    lease: &'a Lease,
    /// The ttl, which also applies to each renewal and extension.
    ttl: Duration,
    sections: Vec<Section>,
    /// When the request that acquired the lock was sent, calculated from the local deadline.
    pub(crate) requested: Instant,
    /// The last known local deadline of the lease.
    pub(crate) deadline: Instant,
}

impl CriticalSection<'_> {
    pub(crate) async fn hold_for(&mut self, length: Duration) {
        let end = Instant::now() + length;
        while Instant::now() < end {
            tokio::time::sleep_until(end.min(Instant::now() + STEP).into()).await;
            self.check_lease();
        }
    }

    /// Records the new deadline if the lease was renewed or extended. Panics if the lease was lost
    /// before its local deadline.
    fn check_lease(&mut self) {
        let (lease, (now, left)) = (self.lease, remaining_validity(self.lease, self.ttl));
        if left.is_zero() {
            // No other client deletes keys and Redis loses no acknowledged lock in this test, so a
            // lease can only be lost by expiring.
            let has_expired = Instant::now() >= self.deadline;
            assert!(
                has_expired,
                "{} of {} was lost before its local deadline",
                lease.key(),
                lease.token()
            );
        } else if now + left > self.deadline + Duration::from_millis(1) {
            self.deadline = now + left;
            self.sections
                .iter()
                .for_each(|section| section.set_deadline(self.deadline));
        }
    }

    /// Returns the sections, which then last until they are dropped, and not only as long as the body.
    pub(crate) fn outlive_body(mut self) -> Vec<Section> {
        std::mem::take(&mut self.sections)
    }

    /// Ends the critical section, and records that the retained keys block other callers until
    /// `held_until` or the local deadline, whichever comes first.
    pub(crate) fn leave(mut self, body: &Body, held_until: Instant) {
        self.sections.clear();
        let lease = self.lease;
        let deadline = self.deadline;
        let end = Instant::now();
        let held_until = held_until.min(deadline);
        if held_until > end {
            for key in lease.keys() {
                body.history
                    .record(key, end, held_until, deadline, lease.token(), None);
            }
        }
    }
}

impl Drop for CriticalSection<'_> {
    fn drop(&mut self) {
        self.check_lease();
    }
}
