//! Multi-key and single-key calls that could starve each other.

use std::num::NonZeroUsize;
use std::thread;
use std::time::Duration;

use lock_runtime::LockRequest;
use tests::measure::{Sample, Table};
use tests::random::Random;
use tests::server::RedisServer;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::locks::Kind;
use super::workloads::Call;
use crate::Bench;
use crate::report::Report;
use crate::runtimes::Flavour;

const FLAVOUR: Flavour = Flavour::CurrentThread;
const WINDOW: Duration = Duration::from_secs(30);
const SEEDS: usize = 3;
const KINDS: [Kind; 3] = [Kind::Library, Kind::HandWritten, Kind::Nested];

/// Processes that repeat the same calls.
#[derive(Clone, Copy)]
struct Callers {
    processes: usize,
    /// Each process has a task for each of these lists of keys.
    tasks: fn() -> Vec<Vec<u64>>,
    /// `None` for an exclusive lock. The hand-written lock has no other mode, so the library stands in.
    mode: Option<fn(LockRequest) -> LockRequest>,
    body_ms: (u64, u64),
    pause_ms: (u64, u64),
    wait_ms: u64,
    round_trip_ms: u64,
}

#[derive(Clone, Copy)]
struct Scene {
    case: &'static str,
    /// The callers that could starve, and those that keep the keys busy.
    callers: [Callers; 2],
    /// The target for each of the two, as a percentage of its calls.
    most_refused: [usize; 2],
}

const JOBS: Callers = Callers {
    processes: 3,
    tasks: || vec![vec![0], vec![1], vec![2]],
    mode: None,
    body_ms: (20, 20),
    pause_ms: (0, 0),
    wait_ms: 2_000,
    round_trip_ms: 1,
};
const CART: Callers = Callers {
    processes: 1,
    tasks: || vec![vec![0, 1, 2]],
    pause_ms: (100, 500),
    ..JOBS
};

fn scenes() -> [Scene; 9] {
    let backlog = |case, body_ms: u64| {
        let body_ms = (body_ms * 3 / 4, body_ms * 5 / 4);
        Scene {
            case,
            callers: [CART, Callers { body_ms, ..JOBS }],
            most_refused: [5, 0],
        }
    };
    let never_refused = |case, callers| Scene {
        case,
        callers,
        most_refused: [0, 0],
    };
    let behind_carts = |case, mode| {
        let single = Callers {
            processes: 4,
            tasks: || vec![vec![1]],
            mode,
            body_ms: (5, 5),
            pause_ms: (200, 1_000),
            wait_ms: 1_000,
            round_trip_ms: 2,
        };
        let carts = Callers {
            processes: 6,
            tasks: || vec![vec![0, 1]],
            body_ms: (50, 50),
            round_trip_ms: 0,
            ..JOBS
        };
        Scene {
            case,
            callers: [single, carts],
            most_refused: [5, 5],
        }
    };
    let slow_jobs = Callers {
        body_ms: (200, 400),
        wait_ms: 3_000,
        ..JOBS
    };
    let patient_cart = Callers {
        wait_ms: 3_000,
        ..CART
    };
    let large_cart = Callers {
        tasks: || vec![(0..20).collect()],
        ..patient_cart
    };
    let third_of_the_time = Callers {
        processes: 1,
        tasks: || (0..20).map(|key| vec![key]).collect(),
        pause_ms: (400, 800),
        ..slow_jobs
    };
    let writer = Callers {
        tasks: || vec![vec![0, 1]],
        ..CART
    };
    let readers = Callers {
        tasks: || vec![vec![0]; 2],
        mode: Some(LockRequest::shared),
        body_ms: (40, 60),
        ..JOBS
    };
    [
        backlog("starving-cart-20ms", 20),
        backlog("starving-cart-50ms", 50),
        backlog("starving-cart-200ms", 200),
        never_refused("starving-cart-of-20-keys", [large_cart, third_of_the_time]),
        never_refused("starving-cart-slow-bodies", [patient_cart, slow_jobs]),
        never_refused("starving-writer", [writer, readers]),
        behind_carts("starving-single-exclusive", None),
        behind_carts("starving-single-shared", Some(LockRequest::shared)),
        behind_carts(
            "starving-single-permits",
            Some(|request| request.permits(2)),
        ),
    ]
}

pub(super) fn cases() -> impl Iterator<Item = &'static str> {
    scenes().into_iter().map(|scene| scene.case)
}

impl Callers {
    /// Returns the calls that start within `window`.
    async fn run(self, kind: Kind, port: u16, window: Duration, seed: u64) -> Vec<Call> {
        let round_trip = Duration::from_millis(self.round_trip_ms);
        let link = Link::start(port, round_trip).expect("a port is free");
        let kind = self.mode.map_or(kind, |_| Kind::Library);
        let wait = Duration::from_millis(self.wait_ms);
        let end = Instant::now() + window;
        let mut tasks = JoinSet::new();
        for process in 0..self.processes {
            let mut lock = kind.connect(&[link.port], wait).await;
            lock.mode = self.mode.unwrap_or(lock.mode);
            for keys in (self.tasks)() {
                let (lock, mut random) = (lock.clone(), Random::new(seed, tasks.len() as u64));
                tasks.spawn(async move {
                    let mut calls = Vec::new();
                    while Instant::now() < end {
                        if self.pause_ms.1 > 0 {
                            sleep(random.millis(self.pause_ms.0, self.pause_ms.1)).await;
                        }
                        let body = random.millis(self.body_ms.0, self.body_ms.1);
                        calls.push(Call {
                            process,
                            keys: keys.clone(),
                            called: Instant::now(),
                            wait,
                            body: lock.hold(&keys, body).await,
                        });
                    }
                    calls
                });
            }
        }
        tasks.join_all().await.into_iter().flatten().collect()
    }
}

impl Scene {
    async fn run(self, kind: Kind, window: Duration, seed: u64) -> [Vec<Call>; 2] {
        let server = RedisServer::start().await;
        let [starving, busy] = self.callers;
        tokio::join!(
            starving.run(kind, server.port(), window, seed),
            busy.run(kind, server.port(), window, !seed)
        )
        .into()
    }

    /// Runs all seeds concurrently, each on its own server and thread, and merges their calls.
    fn run_each_seed(self, kind: Kind, bench: &Bench) -> [Vec<Call>; 2] {
        let count = bench.seeds.map_or(bench.rounds(SEEDS), NonZeroUsize::get);
        let window = bench.window(WINDOW);
        let start = |seed| thread::spawn(move || FLAVOUR.run(self.run(kind, window, seed)));
        let threads: Vec<_> = (bench.seed..).take(count).map(start).collect();
        let mut merged = [Vec::new(), Vec::new()];
        for thread in threads {
            let calls = thread.join().expect("the run succeeds");
            for (merged, calls) in merged.iter_mut().zip(calls) {
                merged.extend(calls);
            }
        }
        merged
    }
}

fn refused(calls: &[Call]) -> usize {
    calls.iter().filter(|call| call.body.is_none()).count()
}

pub(super) fn compare(bench: &Bench, report: &mut Report) {
    let mut scenes = scenes().to_vec();
    scenes.retain(|scene| bench.includes(scene.case));
    if scenes.is_empty() {
        return;
    }
    println!("## Multi-key and single-key calls on the same keys\n");
    let mut table = Table::new([
        "case",
        "lock",
        "refused",
        "wait, ms",
        "other calls refused",
        "their wait, ms",
    ]);
    for scene in scenes {
        let results = thread::scope(|scope| {
            let threads = KINDS.map(|kind| scope.spawn(move || scene.run_each_seed(kind, bench)));
            threads.map(|thread| thread.join().expect("the runs succeed"))
        });
        for (kind, calls) in KINDS.into_iter().zip(&results) {
            let cells = calls.iter().flat_map(|calls| {
                let waits: Sample = calls.iter().map(Call::waited_ms).collect();
                let refused = format!("{} of {}", refused(calls), calls.len());
                [refused, waits.spread(0)]
            });
            table.row(
                [scene.case, kind.name()]
                    .map(String::from)
                    .into_iter()
                    .chain(cells),
            );
        }
        // A quick run makes too few calls for a percentage.
        for (calls, percent) in results[0]
            .iter()
            .zip(scene.most_refused)
            .filter(|_| !bench.quick)
        {
            report.check(
                scene.case,
                FLAVOUR,
                &format!("at most {percent}% of {} calls refused", calls.len()),
                &refused(calls).to_string(),
                refused(calls) * 100 <= calls.len() * percent,
            );
        }
    }
    println!("{}", table.markdown());
}
