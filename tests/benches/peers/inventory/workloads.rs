//! The inventory workloads, and a driver that runs one with either lock.

use std::time::Duration;

use tests::random::Random;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::locks::Lock;

/// The processes that wait, and the calls per second of the others, in [`Arrivals::BesideCrowd`].
const WAITING: usize = 3;
const CROWD_RATE: u32 = 1_000;

#[derive(Clone, Copy)]
pub(super) struct Workload {
    /// Selects the workload on the command line.
    pub(super) case: &'static str,
    pub(super) name: &'static str,
    pub(super) processes: usize,
    pub(super) arrivals: Arrivals,
    pub(super) body_ms: u64,
    /// Draws the keys of a call by the process with this index.
    pub(super) keys: fn(&mut Random, usize) -> Vec<u64>,
}

#[derive(Clone, Copy)]
pub(super) enum Arrivals {
    /// Each process has this many tasks, which call again as soon as a call has ended.
    Loops(usize),
    /// Calls arrive at random times, whether or not earlier ones have ended.
    PerSecond(u32),
    /// Like `PerSecond`, but the first process gets 90% of the calls.
    Skewed(u32),
    /// Like `PerSecond` in the first process. Each of the others has this many loops.
    BesideLoops(u32, usize),
    /// Like `PerSecond` in the first three processes. The others make many calls that do not wait.
    BesideCrowd(u32),
    /// Like `PerSecond` in all but the first process. That one gets this many calls at once, after a
    /// quarter of the time.
    BesideBurst(u32, usize),
}

pub(super) const WORKLOADS: [Workload; 8] = [
    Workload {
        case: "hot-loops",
        name: "one key, 8 tasks each, 1 ms",
        processes: 4,
        arrivals: Arrivals::Loops(8),
        body_ms: 1,
        keys: |_, _| vec![0],
    },
    Workload {
        case: "hot-pair",
        name: "one key, 2 processes × 8 tasks, 1 ms",
        processes: 2,
        arrivals: Arrivals::Loops(8),
        body_ms: 1,
        keys: |_, _| vec![0],
    },
    Workload {
        case: "hot-buyers",
        name: "one key, 80 buyers/s, 5 ms",
        processes: 4,
        arrivals: Arrivals::PerSecond(80),
        body_ms: 5,
        keys: |_, _| vec![0],
    },
    Workload {
        case: "carts",
        name: "40 carts/s, 1 to 3 of 8 keys, 50 ms",
        processes: 4,
        arrivals: Arrivals::PerSecond(40),
        body_ms: 50,
        keys: |random, _| {
            let count = 1 + random.index(3);
            some_of(random, count, 8)
        },
    },
    Workload {
        case: "transfers",
        name: "transfers, 2 of 12 keys, 4 tasks each, 10 ms",
        processes: 4,
        arrivals: Arrivals::Loops(4),
        body_ms: 10,
        keys: |random, _| some_of(random, 2, 12),
    },
    Workload {
        case: "mixed-buyers",
        name: "a, b or both, each key half used, 25 ms",
        processes: 4,
        arrivals: Arrivals::PerSecond(30),
        body_ms: 25,
        keys: either_or_both,
    },
    Workload {
        case: "mixed-loops",
        name: "a, b or both, 5 processes × 3 tasks, 5 ms",
        processes: 5,
        arrivals: Arrivals::Loops(3),
        body_ms: 5,
        keys: either_or_both,
    },
    Workload {
        case: "mixed-uneven",
        name: "one process for a, three for both, 2 tasks each, 5 ms",
        processes: 4,
        arrivals: Arrivals::Loops(2),
        body_ms: 5,
        keys: |_, process| if process == 0 { vec![0] } else { vec![0, 1] },
    },
];

pub(super) fn some_of(random: &mut Random, count: usize, all: u64) -> Vec<u64> {
    let mut keys: Vec<_> = (0..all).collect();
    random.shuffle(&mut keys);
    keys.truncate(count);
    keys
}

fn either_or_both(random: &mut Random, _: usize) -> Vec<u64> {
    [&[0][..], &[1], &[0, 1]][random.index(3)].to_vec()
}

pub(super) struct Call {
    pub(super) process: usize,
    pub(super) keys: Vec<u64>,
    pub(super) called: Instant,
    pub(super) wait: Duration,
    /// The start and the end of the body, or `None` if the call failed.
    pub(super) body: Option<[Instant; 2]>,
}

impl Call {
    pub(super) fn has_several_keys(&self) -> bool {
        self.keys.len() > 1
    }

    /// Returns the wait in ms. A failed call counts as its whole wait.
    pub(super) fn waited_ms(&self) -> f64 {
        let waited = self
            .body
            .map_or(self.wait, |[started, _]| started - self.called);
        waited.as_secs_f64() * 1e3
    }
}

impl Workload {
    /// Starts calls for the duration `window`, and returns them when all have ended. The seed
    /// decides their keys and arrival times.
    pub(super) async fn run(self, locks: &[Lock], window: Duration, seed: u64) -> Vec<Call> {
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        // A task makes its first call at `start`, and repeats it until `end`.
        let mut spawn = |process: usize, start, end| {
            let mut lock = locks[process].clone();
            if matches!(self.arrivals, Arrivals::BesideCrowd(_)) && process >= WAITING {
                lock.wait = Duration::ZERO;
            }
            let mut random = Random::new(seed, tasks.len() as u64 + 1);
            tasks.spawn(async move {
                sleep_until(start).await;
                let mut calls = Vec::new();
                while calls.is_empty() || Instant::now() < end {
                    let keys = (self.keys)(&mut random, process);
                    calls.push(Call {
                        process,
                        called: Instant::now(),
                        wait: lock.wait,
                        body: lock.hold(&keys, Duration::from_millis(self.body_ms)).await,
                        keys,
                    });
                }
                calls
            });
        };
        let (looping, loops, rate) = match self.arrivals {
            Arrivals::Loops(each) => (0..locks.len(), each, 0),
            Arrivals::PerSecond(rate) | Arrivals::Skewed(rate) => (0..0, 0, rate),
            Arrivals::BesideBurst(rate, burst) => {
                (0..burst).for_each(|_| spawn(0, began + window / 4, began));
                (0..0, 0, rate)
            }
            Arrivals::BesideCrowd(rate) => (0..0, 0, rate + CROWD_RATE),
            Arrivals::BesideLoops(rate, each) => (1..locks.len(), each, rate),
        };
        for process in (0..loops).flat_map(|_| looping.clone()) {
            spawn(process, began, began + window);
        }
        let mut random = Random::new(seed, 0);
        for _ in 0..(window * rate).as_secs() {
            let start = began + window.mul_f64(random.below(1_000_000) as f64 / 1e6);
            let process = match self.arrivals {
                Arrivals::Skewed(_) if random.one_in(10) => 1 + random.index(locks.len() - 1),
                Arrivals::Skewed(_) | Arrivals::BesideLoops(..) => 0,
                Arrivals::BesideBurst(..) => 1 + random.index(locks.len() - 1),
                Arrivals::BesideCrowd(own) if random.below(rate.into()) < own.into() => {
                    random.index(WAITING)
                }
                Arrivals::BesideCrowd(_) => WAITING + random.index(locks.len() - WAITING),
                _ => random.index(locks.len()),
            };
            spawn(process, start, start);
        }
        tasks.join_all().await.into_iter().flatten().collect()
    }
}
