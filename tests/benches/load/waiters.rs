//! Measures the memory use and CPU time of 10,000 waiters on one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::OnDrop;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::children::{self, ChildArgs, cpu_time, is_unavailable, memory, report};
use crate::{Bench, Row, relative_to};

const WAITERS: usize = 10_000;
const ROUNDS: usize = 100;
/// The number of initial rounds that are excluded from the time and memory growth measurements. In
/// each round, every waiter acquires the lock once. The allocator's memory use is stable after the
/// warm-up.
const WARM_UP_ROUNDS: usize = 40;
/// How long the CPU use of idle waiters is measured.
const IDLE: Duration = Duration::from_secs(5);
const TTL: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_mins(10);

pub(crate) fn run(bench: &Bench) -> Vec<Row> {
    let [waiters, rounds, warm] =
        [WAITERS, ROUNDS, WARM_UP_ROUNDS].map(|number| bench.scaled(number));
    let baseline = children::start(
        "waiters baseline",
        &bench.server.url(),
        &[waiters * (rounds - warm)],
    );
    let measured = children::start("waiters", &bench.server.url(), &[waiters, rounds, warm]);
    vec![Row {
        load: format!("{waiters} waiters on one key, {rounds} rounds"),
        calls: waiters * rounds,
        unavailable: measured.count("unavailable"),
        memory: Some(measured.get("memory")),
        growth: measured.get("growth"),
        cpu_time: format!(
            "{}; {:.1}% of one CPU while idle",
            relative_to(measured.get("processor"), baseline.get("processor")),
            measured.get("idle") * 100.0
        ),
        time: relative_to(measured.get("seconds"), baseline.get("seconds")),
        ..Row::default()
    }]
}

pub(crate) async fn child(args: ChildArgs) {
    let locks = args.connect().await;
    let [waiters, rounds, warm] = [0, 1, 2].map(|index| args.number(index));
    let fresh = memory();
    let mut unavailable = 0;
    let mut seconds = 0.0;
    let mut cpu_seconds = 0.0;
    let mut warmed = fresh;
    for round in 0..rounds {
        if round == warm {
            seconds = 0.0;
            cpu_seconds = 0.0;
            warmed = memory();
        }
        let held = locks
            .lock("order:1", PATIENCE)
            .acquire(OnDrop::Release)
            .await
            .expect("the lock is free");
        let requested = Arc::<AtomicUsize>::default();
        let mut tasks = JoinSet::new();
        for _ in 0..waiters {
            let waiting = locks
                .lock("order:1", TTL)
                .wait(PATIENCE)
                .acquire(OnDrop::Release);
            let requested = Arc::clone(&requested);
            tasks.spawn(async move {
                requested.fetch_add(1, Ordering::Relaxed);
                let acquired = waiting.await;
                let is_unavailable = is_unavailable(&acquired);
                if let Ok(guard) = acquired {
                    guard.release().await;
                }
                is_unavailable
            });
        }
        while requested.load(Ordering::Relaxed) < waiters {
            sleep(Duration::from_millis(10)).await;
        }
        if round == 0 {
            sleep(IDLE / 5).await;
            report("memory", (memory() - fresh) / waiters as f64);
            let began = Instant::now();
            let before = cpu_time();
            sleep(IDLE).await;
            report(
                "idle",
                (cpu_time() - before) / began.elapsed().as_secs_f64(),
            );
        }
        let began = Instant::now();
        let before = cpu_time();
        held.release().await;
        unavailable += tasks
            .join_all()
            .await
            .into_iter()
            .filter(|failed| *failed)
            .count();
        seconds += began.elapsed().as_secs_f64();
        cpu_seconds += cpu_time() - before;
    }
    report("unavailable", unavailable as f64);
    report("growth", (memory() - warmed) / 1e6);
    report("seconds", seconds);
    report("processor", cpu_seconds);
    locks.shutdown(PATIENCE).await.expect("nothing is left");
}
