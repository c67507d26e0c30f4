//! Tests the soak test's own checks: each check is given a deliberate bug and must detect it. The
//! check for overlapping holders is tested separately, by a run with a broken lock.

use std::future::pending;
use std::panic::{self, AssertUnwindSafe};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use lock_runtime::{Key, LockManager, OnDrop};
use tests::PATIENCE;
use tests::bystanders::{self, Harm};
use tests::call_log::{Call, CallHistory, Outcome};
use tests::clock::now_ns;
use tests::history::{History, Mode, Violation};
use tests::process::Process;
use tests::server::RedisServer;

use crate::calls::{self, GuardCalls};
use crate::claims::Reservation;
use crate::database::Database;
use crate::fleet::{self, Child, LONGEST_OUTAGE};
use crate::moves;
use crate::servers::{Servers, wait_for_grants};
use crate::workload::{self, Body};

/// A ttl long enough that no lease expires while the injected bugs are checked, even on a busy
/// machine.
const TTL: Duration = Duration::from_mins(10);
const OWNER: &str = "planted:";

/// Runs the negative controls, and returns a summary line that lists the detected bugs. Nothing
/// else may run concurrently, because this function temporarily suppresses panic messages for the
/// whole process.
///
/// # Panics
///
/// If a bug was not detected.
pub(crate) async fn run(seed: u64) -> String {
    let servers = Servers::Single(RedisServer::start().await);
    let mut detected = DetectedBugs(Vec::new());
    keys(&servers, &mut detected).await;
    addresses(servers.single(), &mut detected).await;
    histories(&mut detected);
    claims(&mut detected);
    bystanders(&mut detected);
    progress(&mut detected).await;
    detected
        .assert_detected(
            "calls that do not recover",
            "did not recover",
            fleet::without_recovery(seed).await,
        )
        .await;
    leases(
        Database::connect(&servers.single().url()).await,
        &mut detected,
    )
    .await;
    format!(
        "{} injected bugs, all detected: {}",
        detected.0.len(),
        detected.0.join(", ")
    )
}

struct DetectedBugs(Vec<&'static str>);

impl DetectedBugs {
    /// Asserts that `check` panics with a text that contains `message`, and records `fault` as
    /// detected.
    async fn assert_detected(&mut self, fault: &'static str, message: &str, check: impl Future) {
        let print = panic::take_hook();
        panic::set_hook(Box::new(|_| {}));
        let failure = AssertUnwindSafe(check).catch_unwind().await.err();
        panic::set_hook(print);
        let said = failure
            .and_then(|panic| panic.downcast::<String>().ok())
            .unwrap_or_default();
        assert!(
            said.contains(message),
            "an injected bug was not detected: {fault}; the check reported {said:?}"
        );
        self.0.push(fault);
    }
}

/// Checks a server that has been written to, but to which no process is connected.
async fn addresses(server: &RedisServer, detected: &mut DetectedBugs) {
    detected
        .assert_detected(
            "write to another Cluster",
            "another Cluster received",
            moves::assert_no_writes(server),
        )
        .await;
    detected
        .assert_detected(
            "process that misses the new primary",
            "reaches the primary",
            wait_for_grants(server, &[OWNER], Duration::ZERO),
        )
        .await;
}

async fn keys(servers: &Servers, detected: &mut DetectedBugs) {
    let server = servers.single();
    let token = format!("{OWNER}token");
    server.set_px("lock:k:0", &token, 600_000).await;
    detected
        .assert_detected(
            "lock left after the run",
            "are gone",
            fleet::wait_until_no_locks(servers, Duration::ZERO),
        )
        .await;
    detected
        .assert_detected(
            "lock left by a process",
            &token,
            fleet::assert_no_tokens_left(servers, OWNER, &[]),
        )
        .await;
    server.call::<()>(&["PERSIST", "lock:k:0"]).await;
    detected
        .assert_detected(
            "key without an expiry",
            "without an expiry",
            fleet::assert_all_keys_expire(servers),
        )
        .await;
    server.del("lock:k:0").await;

    // `assert_no_tokens_left` accepts a leftover reservation that expires within 1 s, but reports
    // one that lasts longer.
    let reservation = format!("{token} reserved exclusive 1");
    server.set_px("lock:k:0", &reservation, 900).await;
    fleet::assert_no_tokens_left(servers, OWNER, &[]).await;
    server.set_px("lock:k:0", &reservation, 600_000).await;
    detected
        .assert_detected(
            "long reservation",
            &token,
            fleet::assert_no_tokens_left(servers, OWNER, &[]),
        )
        .await;
    server.del("lock:k:0").await;
    server
        .call::<()>(&[
            "ZADD",
            "lock:k:0",
            "+inf",
            &format!("{token} reserved shared 1"),
        ])
        .await;
    detected
        .assert_detected(
            "long reservation for a reader",
            &token,
            fleet::assert_no_tokens_left(servers, OWNER, &[]),
        )
        .await;
    server.del("lock:k:0").await;

    server
        .call::<()>(&[
            "RPUSH",
            "queue:lock:k:0",
            &format!("channel 1000 {reservation}"),
        ])
        .await;
    detected
        .assert_detected(
            "entry left in a queue",
            &token,
            fleet::assert_no_tokens_left(servers, OWNER, &[]),
        )
        .await;
}

fn histories(detected: &mut DetectedBugs) {
    let history = History::new();
    let deadline = Instant::now() + TTL;
    for (token, fence) in [("first", 2), ("second", 1)] {
        drop(history.enter("lock:k:0", deadline, token, Some(fence)));
    }
    std::assert_matches!(
        history.violations()[..],
        [Violation::Fence { .. }],
        "a decreasing fencing token was not detected"
    );
    detected.0.push("decreasing fencing token");

    let history = History::new();
    let enter = |token| {
        history.enter_as(
            Mode::Permits(2),
            "lock:k:0",
            Instant::now(),
            deadline,
            token,
        )
    };
    drop(["first", "second", "third"].map(enter));
    std::assert_matches!(
        history.violations()[..],
        [Violation::TooManyHolders { .. }],
        "three holders of two permits were not detected"
    );
    detected.0.push("more holders than permits");

    let history = History::new();
    let called = Instant::now();
    let first = history.enter("lock:k:0", called, "first", None);
    first.require_full_lease(called, TTL);
    let _second = history.enter("lock:k:0", deadline, "second", None);
    std::assert_matches!(
        history.violations()[..],
        [Violation::ShortLease { .. }],
        "a short lease was not detected"
    );
    detected.0.push("lease shorter than its ttl");
}

fn claims(detected: &mut DetectedBugs) {
    let history = History::new();
    let called = Instant::now();
    let sampled = now_ns();
    history
        .enter("lock:k:0", called + TTL, "waiter:token", None)
        .require_full_lease(called, TTL);
    let sections = history.intervals();
    let is_claimed = |process: &str| {
        let value = format!("{process}:token reserved exclusive 1");
        let reservation = Reservation {
            key: "lock:k:0".to_owned(),
            value,
            seen: sampled..=now_ns() + 1_000,
        };
        reservation.claim(&[&sections[0]]).is_some()
    };
    assert!(is_claimed("waiter"), "a claim was not counted");
    assert!(
        !is_claimed("other"),
        "an unclaimed reservation was counted as a claim"
    );
    detected.0.push("unclaimed reservation");
}

fn bystanders(detected: &mut DetectedBugs) {
    let harms = |wait, outcome| {
        let keys = vec!["lock:k:0".to_owned()];
        let called = Duration::ZERO;
        let call = Call {
            manager: 0,
            keys,
            mode: Mode::Exclusive,
            wait,
            called,
            decided: wait,
            ended: wait,
            outcome,
        };
        let history = CallHistory {
            calls: vec![call],
            disturbances: Vec::new(),
        };
        bystanders::check(&history, crate::report::LONGEST_IDLE)
            .findings
            .iter()
            .map(|finding| finding.harm)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        harms(Duration::ZERO, Outcome::Refused),
        [Harm::Refused],
        "a wrong refusal was not detected"
    );
    detected.0.push("free key refused");
    let wait = Duration::from_secs(2);
    assert_eq!(
        harms(wait, Outcome::Granted),
        [Harm::Delayed(wait)],
        "an idle lock was not detected"
    );
    detected.0.push("lock idle in front of a waiter");
}

async fn progress(detected: &mut DetectedBugs) {
    let call = workload::with_timeout("a call", Duration::from_millis(1), pending::<()>());
    detected
        .assert_detected("stuck call", "did not finish", call)
        .await;

    // `cat` simulates a child process that keeps running but never prints its counts.
    let process = Process::spawn_interactive(&mut Command::new("cat")).expect("cat can be started");
    let mut child = Child::new(process, OWNER.to_owned());
    let ago = |time| {
        Instant::now()
            .checked_sub(time)
            .expect("the system uptime is long enough")
    };
    child.last_acquired = ago(LONGEST_OUTAGE);
    detected
        .assert_detected("starved process", "acquired no lock", async {
            child.check_progress(Instant::now());
        })
        .await;
    child.last_report = ago(PATIENCE);
    detected
        .assert_detected("unresponsive process", "sent no report", async {
            child.check_progress(Instant::now());
        })
        .await;
}

async fn leases(database: Database, detected: &mut DetectedBugs) {
    let locks = LockManager::in_memory();
    let faults = locks.faults().expect("the locks are in memory");
    let acquire = async |key: &str, ttl| {
        locks
            .lock(Key::verbatim(key), ttl)
            .acquire(OnDrop::Release)
            .await
            .expect("the lock is free")
    };
    let mut body = Body {
        history: History::new(),
        tally: Arc::default(),
        database,
        mode: Mode::Exclusive,
        called: Instant::now(),
        ttl: TTL,
        wait: Duration::ZERO,
        length: Duration::ZERO,
        record: None,
    };

    let guard = acquire("long", TTL * 2).await;
    detected
        .assert_detected("lease valid for too long", "longer than its ttl", async {
            drop(body.enter(&guard));
        })
        .await;

    let guard = acquire("body", TTL).await;
    let section = body.enter(&guard);
    assert!(faults.take_away("body"));
    guard.lost().await;
    detected
        .assert_detected(
            "lease lost in its body",
            "lost before its local deadline",
            async { drop(section) },
        )
        .await;

    let guard = acquire("release", TTL).await;
    let guard_calls = GuardCalls {
        locks: locks.clone(),
        tally: Arc::default(),
    };
    assert!(faults.take_away("release"));
    detected
        .assert_detected(
            "lease lost at its release",
            "lost before its local deadline",
            guard_calls.release(guard),
        )
        .await;

    assert!(body.database.write("lock:k:0", u64::MAX).await);
    detected
        .assert_detected(
            "fenced write rejected",
            "rejected during its lease",
            locks.scope(calls::fenced(0, body)),
        )
        .await;
}
