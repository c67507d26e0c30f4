//! 100,000 leases that are held and renewed.

use std::time::Duration;

use lock_runtime::{Key, LockGuard, LockManager, OnDrop, redis};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::children::{self, ChildArgs, cpu_time, memory, report};
use crate::{Bench, Row, relative_to};

const LEASES: usize = 100_000;
/// How long the leases are held. The first third of this time is a warm-up, after which memory
/// growth and CPU time are measured.
const SECONDS: usize = 120;
/// The number of tasks that acquire the leases.
const TASKS: usize = 64;
const TTL: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_mins(1);

pub(crate) fn run(bench: &Bench) -> Vec<Row> {
    let leases = bench.scaled(LEASES);
    let seconds = bench.scaled(SECONDS).max(45);
    let baseline = children::start("leases baseline", &bench.server.url(), &[leases, 10]);
    let measured = children::start("leases", &bench.server.url(), &[leases, seconds]);
    let each = measured.get("processor");
    let baseline = baseline.get("processor");
    vec![Row {
        load: format!("{leases} renewed leases for {seconds} s"),
        calls: leases,
        unavailable: 0,
        lost: measured.count("lost"),
        memory: Some(measured.get("memory")),
        growth: measured.get("growth"),
        cpu_time: format!(
            "{} ({:.1} µs per renewal)",
            relative_to(each, baseline),
            each * 1e6
        ),
        time: format!("renewal period {:.2} × ttl", measured.get("period")),
        ..Row::default()
    }]
}

async fn acquire_all(locks: &LockManager, leases: usize) -> Vec<LockGuard> {
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let locks = locks.clone();
        tasks.spawn(async move {
            let mut guards = Vec::new();
            for id in (task..leases).step_by(TASKS) {
                let acquired = locks
                    .lock(Key::verbatim(format!("order:{id}")), TTL)
                    .renew()
                    .acquire(OnDrop::Release)
                    .await;
                guards.push(acquired.expect("the lock is free"));
            }
            guards
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

pub(crate) async fn child(args: ChildArgs) {
    let leases = args.number(0);
    let seconds = Duration::from_secs(args.number(1) as u64);
    let client = redis::Client::open(&*args.url).expect("the URL is valid");
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    let mut server = client
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .expect("Redis accepts connections");
    let mut renewals = async || {
        let stats: String = redis::cmd("INFO")
            .arg("commandstats")
            .query_async(&mut server)
            .await
            .expect("Redis replies");
        let calls = stats.lines().find_map(|line| {
            line.strip_prefix("cmdstat_evalsha:calls=")?
                .split(',')
                .next()
        });
        calls
            .and_then(|calls| calls.parse::<f64>().ok())
            .unwrap_or_default()
    };
    let locks = args.connect().await;
    let fresh = memory();
    let guards = acquire_all(&locks, leases).await;
    report("memory", (memory() - fresh) / leases as f64);
    sleep(seconds / 3).await;
    let warmed = memory();
    let before = cpu_time();
    let sent = renewals().await;
    sleep(seconds * 2 / 3).await;
    let cpu_seconds = cpu_time() - before;
    let sent = renewals().await - sent;
    report("growth", (memory() - warmed) / 1e6);
    report("processor", cpu_seconds / sent);
    report(
        "period",
        seconds.as_secs_f64() * 2.0 / 3.0 / (sent / leases as f64) / TTL.as_secs_f64(),
    );
    let lost = guards.iter().filter(|guard| guard.is_lost()).count();
    drop(guards);
    locks
        .shutdown(PATIENCE)
        .await
        .expect("every lock is released");
    report("lost", lost as f64);
}
