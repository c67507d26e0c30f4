//! 50,000 concurrent calls on distinct keys. In each round, all calls acquire their locks before
//! any call releases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::{Key, OnDrop};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::children::{self, ChildArgs, cpu_time, is_unavailable, memory, report};
use crate::{Bench, Row, relative_to};

const CALLS: usize = 50_000;
const ROUNDS: usize = 100;
/// The number of initial rounds that are excluded from the time and memory growth measurements. The
/// allocator's memory use is stable after them.
const WARM_UP_ROUNDS: usize = 40;
const TTL: Duration = Duration::from_mins(1);
const PATIENCE: Duration = Duration::from_mins(1);

pub(crate) fn run(bench: &Bench) -> Vec<Row> {
    // `--quick` reduces the number of calls but not the number of rounds, because memory use would
    // still be growing after fewer rounds.
    let numbers @ [calls, waves, _] = [
        if bench.quick { CALLS / 100 } else { CALLS },
        ROUNDS,
        WARM_UP_ROUNDS,
    ];
    let baseline = children::start("calls baseline", &bench.server.url(), &numbers);
    let measured = children::start("calls", &bench.server.url(), &numbers);
    vec![Row {
        load: format!(
            "{calls} concurrent calls, {waves} rounds ({} baseline replies later than the timeout)",
            baseline.count("unavailable")
        ),
        calls: calls * waves,
        concurrency: calls,
        unavailable: measured.count("unavailable"),
        memory: Some(measured.get("memory")),
        baseline: Some(baseline.get("memory")),
        growth: measured.get("growth"),
        cpu_time: relative_to(measured.get("processor"), baseline.get("processor")),
        time: relative_to(measured.get("seconds"), baseline.get("seconds")),
        ..Row::default()
    }]
}

pub(crate) async fn child(args: ChildArgs) {
    let locks = args.connect().await;
    run_rounds(&args, |id, barrier| {
        let request = locks.lock(Key::verbatim(format!("order:{id}")), TTL);
        async move {
            let acquired = request.acquire(OnDrop::Release).await;
            barrier.wait_while_held().await;
            let is_unavailable = is_unavailable(&acquired);
            if let Ok(guard) = acquired {
                guard.release().await;
            }
            is_unavailable
        }
    })
    .await;
    locks.shutdown(PATIENCE).await.expect("nothing is left");
}

/// Synchronizes the calls of one round.
#[derive(Clone)]
pub(crate) struct RoundBarrier(Arc<Barrier>);

impl RoundBarrier {
    /// Waits until every call of the round has finished its acquisition, and then until
    /// [`run_rounds`] has measured the memory use.
    pub(crate) async fn wait_while_held(&self) {
        self.0.wait().await;
        self.0.wait().await;
    }
}

/// Runs rounds of concurrent calls and reports the measurements. The future that `call` returns
/// must resolve to `true` if the call failed with `Unavailable`.
pub(crate) async fn run_rounds<F>(args: &ChildArgs, call: impl Fn(usize, RoundBarrier) -> F)
where
    F: Future<Output = bool> + Send + 'static,
{
    let [calls, waves, warm] = [0, 1, 2].map(|index| args.number(index));
    let idle = memory();
    let mut unavailable = 0;
    let mut began = (Instant::now(), cpu_time());
    let mut warmed = idle;
    for round in 0..waves {
        if round == warm {
            began = (Instant::now(), cpu_time());
            warmed = memory();
        }
        let barrier = RoundBarrier(Arc::new(Barrier::new(calls + 1)));
        let mut tasks = JoinSet::new();
        for id in 0..calls {
            tasks.spawn(call(id, barrier.clone()));
        }
        barrier.0.wait().await;
        if round == 0 {
            report("memory", (memory() - idle) / calls as f64);
        }
        barrier.0.wait().await;
        unavailable += tasks
            .join_all()
            .await
            .into_iter()
            .filter(|failed| *failed)
            .count();
    }
    report("unavailable", unavailable as f64);
    report("growth", (memory() - warmed) / 1e6);
    report("seconds", began.0.elapsed().as_secs_f64());
    report("processor", cpu_time() - began.1);
}
