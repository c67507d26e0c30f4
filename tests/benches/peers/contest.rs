//! Tasks of one process that repeatedly compete for one lock.

use std::time::{Duration, Instant};

use lock_runtime::redis::{self, aio::MultiplexedConnection};
use tests::measure::Sample;
use tokio::task::JoinSet;

use crate::contenders::{Contender, Key};

/// The workload of each task.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Work {
    pub(crate) tasks: usize,
    /// The requested time under the lock, in milliseconds. Timers are coarse, so the actual time is
    /// measured.
    pub(crate) hold: u64,
    /// Whether the body sleeps with `std::thread::sleep` instead of `tokio::time::sleep`, which
    /// takes about 1 ms longer than requested.
    pub(crate) is_exact: bool,
    /// The pause between acquisitions, in milliseconds.
    pub(crate) think: u64,
}

impl Work {
    /// Holds the lock for 1 ms, and pauses between acquisitions if there are several tasks.
    pub(crate) const fn ordinary(tasks: usize) -> Self {
        Self {
            tasks,
            hold: 1,
            is_exact: false,
            think: if tasks > 1 { 5 } else { 0 },
        }
    }

    /// Runs empty bodies without a pause.
    pub(crate) const fn hot(tasks: usize) -> Self {
        Self {
            tasks,
            hold: 0,
            is_exact: false,
            think: 0,
        }
    }

    async fn body(self) {
        if self.is_exact {
            let sleep = move || std::thread::sleep(Duration::from_millis(self.hold));
            tokio::task::spawn_blocking(sleep)
                .await
                .expect("it only sleeps");
        } else {
            pause(self.hold).await;
        }
    }
}

/// A wait longer than this counts as a failure.
const HOPELESS: Duration = Duration::from_mins(1);

/// When a task stops.
#[derive(Debug, Clone, Copy)]
pub(crate) enum End {
    /// After this number of acquisitions.
    Holds(usize),
    /// At this time.
    At(Instant),
}

impl End {
    fn has_come(self, done: usize) -> bool {
        match self {
            Self::Holds(holds) => done >= holds,
            Self::At(end) => Instant::now() >= end,
        }
    }

    fn is_before(self, granted: Instant) -> bool {
        matches!(self, Self::At(end) if end < granted)
    }
}

/// The measurements of one run of [`contest`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Course {
    /// The time from each request until its acquisition, in milliseconds.
    pub(crate) waits: Sample,
    /// The total time under the lock, in seconds.
    pub(crate) held: f64,
    /// The time from the first request until the last release, in seconds.
    pub(crate) wall: f64,
    /// The number of failed attempts.
    pub(crate) failed: usize,
    /// The number of acquisitions before the `End::At` time. Tasks that are still waiting at that
    /// time acquire the lock later, and those acquisitions are not counted here.
    pub(crate) in_time: usize,
}

impl Course {
    /// Returns the ratio of the wall time to its theoretical minimum, which is the time under the
    /// lock plus two round trips per acquisition.
    pub(crate) fn over_the_least(&self, round_trip: f64) -> f64 {
        self.wall / (self.held + self.waits.len() as f64 * 2.0 * round_trip)
    }
}

/// Spawns `work.tasks` tasks that repeatedly acquire `key` until `end`, and combines their
/// measurements.
pub(crate) async fn contest<C: Contender>(
    contender: &C,
    key: &Key,
    work: Work,
    end: End,
) -> Course {
    let began = Instant::now();
    let mut all = JoinSet::new();
    for _ in 0..work.tasks {
        all.spawn(compete(contender.clone(), key.clone(), work, end));
    }
    let mut course = Course::default();
    for one in all.join_all().await {
        course.waits.extend(
            one.iter()
                .flatten()
                .map(|hold| hold.waited.as_secs_f64() * 1_000.0),
        );
        course.held += one
            .iter()
            .flatten()
            .map(|hold| hold.held.as_secs_f64())
            .sum::<f64>();
        course.in_time += one
            .iter()
            .flatten()
            .filter(|hold| !end.is_before(hold.granted))
            .count();
        course.failed += one.iter().filter(|hold| hold.is_none()).count();
    }
    course.wall = began.elapsed().as_secs_f64();
    course
}

struct Hold {
    granted: Instant,
    waited: Duration,
    held: Duration,
}

async fn compete<C: Contender>(
    mut contender: C,
    key: Key,
    work: Work,
    end: End,
) -> Vec<Option<Hold>> {
    let mut holds = Vec::new();
    while !end.has_come(holds.len()) {
        if !holds.is_empty() {
            pause(work.think).await;
        }
        let requested = Instant::now();
        let body = async {
            let granted = Instant::now();
            work.body().await;
            Hold {
                granted,
                waited: granted - requested,
                held: granted.elapsed(),
            }
        };
        let held = tokio::time::timeout(HOPELESS, contender.hold(&key, body)).await;
        holds.push(held.ok().and_then(Result::ok));
    }
    holds
}

async fn pause(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

/// Returns the median round-trip time on an idle server, in seconds.
pub(crate) async fn round_trip(server: &mut MultiplexedConnection) -> f64 {
    let mut sample = Sample::default();
    for _ in 0..100 {
        let requested = Instant::now();
        redis::cmd("PING")
            .query_async::<()>(server)
            .await
            .expect("Redis replies");
        sample.push(requested.elapsed().as_secs_f64());
    }
    sample.median()
}
