//! Starvation benchmarks: one caller competes with background tasks (the loops) that acquire the
//! same keys repeatedly.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{LockManager, LockRequest, OnDrop};
use tests::measure::Sample;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Bench;
use crate::report::Report;
use crate::runtimes::Flavour;

pub(crate) mod remote;
pub(crate) mod writer;

/// The minimum pause before each measured call. During the pause, only the background tasks
/// (`Loops`) acquire the lock.
const PAUSE: Duration = Duration::from_millis(150);

/// Returns the number of calls that the measured caller makes.
fn calls(bench: &Bench) -> u32 {
    if bench.quick { 3 } else { 16 }
}

/// Connects a new manager. Each manager simulates a separate process.
async fn process(url: &str) -> LockManager {
    LockManager::connect(url)
        .await
        .expect("lock-runtime connects")
}

/// The timestamps of one call that acquires a lock, runs a body and releases the lock.
struct Call {
    called: Instant,
    /// When the call acquired the lock or failed.
    returned: Instant,
    /// The end of the body, or `None` if the call failed.
    ended: Option<Instant>,
}

impl Call {
    async fn run(request: LockRequest, body: Duration) -> Self {
        let called = Instant::now();
        let result = request.acquire(OnDrop::Release).await;
        let mut call = Self {
            called,
            returned: Instant::now(),
            ended: None,
        };
        match result {
            Ok(guard) => {
                sleep(body).await;
                call.ended = Some(Instant::now());
                guard.release().await;
            }
            Err(error) => eprintln!("{error}"),
        }
        call
    }

    fn has_failed(&self) -> bool {
        self.ended.is_none()
    }

    fn wait(&self) -> Duration {
        self.returned - self.called
    }

    fn overtook(&self, waiter: &Self) -> bool {
        !self.has_failed() && waiter.called < self.called && self.returned < waiter.returned
    }
}

/// Tasks that acquire a lock again as soon as they have released it.
#[derive(Default)]
struct Loops {
    tasks: JoinSet<Vec<Call>>,
    is_over: Arc<AtomicBool>,
}

impl Loops {
    fn spawn(&mut self, body: Duration, request: impl Fn() -> LockRequest + Send + 'static) {
        let is_over = Arc::clone(&self.is_over);
        self.tasks.spawn(async move {
            let mut calls = Vec::new();
            while !is_over.load(Ordering::Relaxed) && !calls.last().is_some_and(Call::has_failed) {
                calls.push(Call::run(request(), body).await);
            }
            calls
        });
    }

    /// Makes `count` measured calls that compete with the background tasks, and then stops those
    /// tasks. Makes no further calls after one has failed.
    async fn compete(
        self,
        count: u32,
        body: Duration,
        request: impl Fn() -> LockRequest,
    ) -> Outcome {
        let mut caller = Vec::new();
        for call in 0..count {
            // Vary the pause, so that each call arrives at a different point in the body of the
            // background task that holds the lock.
            sleep(PAUSE + Duration::from_millis(u64::from(call * 37 % 50))).await;
            caller.push(Call::run(request(), body).await);
            if caller.last().is_some_and(Call::has_failed) {
                break;
            }
        }
        self.is_over.store(true, Ordering::Relaxed);
        Outcome {
            caller,
            loops: self.tasks.join_all().await,
        }
    }
}

struct Outcome {
    caller: Vec<Call>,
    loops: Vec<Vec<Call>>,
}

impl Outcome {
    /// The table headings for the values that [`cells`](Self::cells) returns.
    const COLUMNS: [&str; 4] = [
        "calls",
        "failed",
        "wait, ms",
        "most acquisitions by one loop meanwhile",
    ];

    fn cells(&self) -> [String; 4] {
        let waits: Sample = self
            .caller
            .iter()
            .map(|call| call.wait().as_secs_f64() * 1e3)
            .collect();
        [
            waits.len().to_string(),
            self.failed().to_string(),
            waits.spread(0),
            self.overtaken().to_string(),
        ]
    }

    fn failed(&self) -> usize {
        self.loops
            .iter()
            .flatten()
            .chain(&self.caller)
            .filter(|call| call.has_failed())
            .count()
    }

    /// Returns the highest number of times that one background task overtook a measured call, by
    /// requesting the lock later but acquiring it earlier.
    fn overtaken(&self) -> usize {
        let during = |waiter: &Call| {
            self.loops
                .iter()
                .map(|calls| calls.iter().filter(|call| call.overtook(waiter)).count())
                .max()
        };
        self.caller.iter().filter_map(during).max().unwrap_or(0)
    }

    /// Checks that no call failed, and that no background task acquired the lock ahead of an
    /// already waiting measured call more than `limit` times.
    fn judge(&self, row: &str, flavour: Flavour, limit: usize, report: &mut Report) {
        report.failures(row, flavour, self.failed());
        let expected = format!("at most {limit} acquisitions by one loop during a wait");
        report.check(
            row,
            flavour,
            &expected,
            &self.overtaken().to_string(),
            self.overtaken() <= limit,
        );
    }
}
