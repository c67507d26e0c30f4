//! Mutual exclusion, checked on a recorded history of many operations, with and without faults. A
//! naive lock under the same faults shows that the check detects violations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, OnDrop, redis, redis_lock};
use tests::history::History;
use tests::managers::patient;
use tests::proxy::Proxy;
use tests::random::Random;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

/// On a busy machine, a turn can take more than 30 s. The wait is no longer than the ttl, so that
/// an orphaned key still fails the test.
#[redis_lock(key = "k:<n>", ttl = "2m", wait = "2m", manager = locks, lease = lock)]
async fn section(locks: &LockManager, n: usize, history: &History) -> Result<(), LockError> {
    let _section = history.enter(
        lock.key(),
        Instant::now() + lock.remaining(),
        lock.token(),
        None,
    );
    tokio::time::sleep(Duration::from_millis(2)).await;
    Ok(())
}

/// 200 tasks compete for 20 keys, without faults (guarantee 1). On Redis, the tasks of each key use
/// several managers, because the local queue of one manager would exclude them by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_tasks_on_twenty_keys_exclude_each_other() {
    let server = RedisServer::start().await;
    let connect = async |_| patient().connect(&server.url()).await.unwrap();
    for managers in [
        join_all((0..7).map(connect)).await,
        vec![LockManager::in_memory()],
    ] {
        let history = History::new();
        let tasks: Vec<_> = (0..200)
            .map(|n| {
                let locks = managers[n % managers.len()].clone();
                let history = history.clone();
                tokio::spawn(async move {
                    for round in 0..5 {
                        section(&locks, (n + round) % 20, &history).await.unwrap();
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(history.len(), 1_000);
        history.assert_clean();
        for locks in managers {
            locks.shutdown(PATIENCE).await.unwrap();
        }
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Decides when a fault-injection run ends. On a heavily loaded machine few acquisitions succeed,
/// so the run continues until the history satisfies `is_enough`.
#[derive(Clone)]
struct Run {
    history: History,
    is_enough: fn(&History) -> bool,
    began: Instant,
}

impl Run {
    fn should_continue(&self) -> bool {
        let elapsed = self.began.elapsed();
        elapsed < RUN || (!(self.is_enough)(&self.history) && elapsed < 18 * PATIENCE)
    }
}

/// Delays requests and replies and closes connections at random, until the run ends.
async fn inject_faults(proxies: [Arc<Proxy>; 2], seed: u64, run: Run) {
    let mut random = Random::new(seed, 0);
    while run.should_continue() {
        let proxy = &proxies[random.index(2)];
        let slow = tests::proxy::Flow::Delay(Duration::from_millis(random.below(40)));
        match random.below(4) {
            0 => proxy.replies(slow),
            1 => proxy.requests(slow),
            2 => proxy.cut_clients(),
            _ => proxy.pass(),
        }
        tokio::time::sleep(Duration::from_millis(20 + random.below(60))).await;
    }
    for proxy in proxies {
        proxy.pass();
    }
}

const TTL: Duration = Duration::from_millis(60);
const RUN: Duration = Duration::from_secs(4);
const SECTIONS: usize = 100;
const SEED: u64 = 20_260_501;

/// Returns how long a body runs. One body in six outlives its lease.
fn body_duration(random: &mut Random) -> Duration {
    Duration::from_millis(if random.one_in(6) {
        90
    } else {
        random.below(10)
    })
}

/// Runs eight instances of `task` through two proxies that inject faults, and returns the history.
async fn under_faults<T>(
    is_enough: fn(&History) -> bool,
    task: impl Fn(String, usize, Run) -> T,
) -> (History, RedisServer)
where
    T: Future<Output = ()> + Send + 'static,
{
    let server = RedisServer::start().await;
    let proxies = [
        Arc::new(Proxy::start(server.port())),
        Arc::new(Proxy::start(server.port())),
    ];
    let run = Run {
        history: History::new(),
        is_enough,
        began: Instant::now(),
    };
    let tasks: Vec<_> = (0..8)
        .map(|n| tokio::spawn(task(proxies[n % 2].url(), n, run.clone())))
        .collect();
    inject_faults(proxies.clone(), SEED, run.clone()).await;
    for task in tasks {
        task.await.unwrap();
    }
    (run.history, server)
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_leases_never_overlap_under_network_faults() {
    let has_enough = |history: &History| history.len() >= SECTIONS;
    let (history, server) = under_faults(has_enough, async |url: String, n, run: Run| {
        let locks = LockManager::connect_lazy(&url).unwrap();
        let mut random = Random::new(SEED, n as u64);
        while run.should_continue() {
            let attempt = locks
                .lock("k", TTL)
                .wait(Duration::from_millis(300))
                .acquire(OnDrop::Release)
                .await;
            // The faults are expected to cause `Busy` and `Unavailable` errors.
            let Ok(guard) = attempt else { continue };
            let section = run.history.enter(
                guard.key(),
                Instant::now() + guard.remaining(),
                guard.token(),
                None,
            );
            tokio::time::sleep(body_duration(&mut random)).await;
            drop(section);
            if random.one_in(3) {
                drop(guard);
            } else {
                guard.release().await;
            }
        }
        locks.shutdown(PATIENCE).await.unwrap();
    })
    .await;
    assert!(
        has_enough(&history),
        "only {} sections: the faults stopped everything",
        history.len()
    );
    history.assert_clean();
    eventually("all keys are deleted", PATIENCE, async || {
        server.keys("*").await.is_empty()
    })
    .await;
}

/// Negative control: a lock made of `SET NX PX` and an unconditional `DEL` must fail the same check
/// under the same faults (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_check_detects_a_naive_lock_under_faults() {
    let is_caught = |history: &History| !history.violations().is_empty();
    let (history, _server) = under_faults(is_caught, async |url: String, n, run: Run| {
        let client = redis::Client::open(url).unwrap();
        let mut random = Random::new(SEED, n as u64);
        let mut connection = None;
        while run.should_continue() {
            if connection.is_none() {
                connection = client.get_multiplexed_async_connection().await.ok();
            }
            let Some(open) = &mut connection else {
                continue;
            };
            let requested_at = Instant::now();
            let set: redis::RedisResult<Option<String>> = redis::cmd("SET")
                .arg("k")
                .arg(n)
                .arg("NX")
                .arg("PX")
                .arg(60)
                .query_async(open)
                .await;
            match set {
                Ok(Some(_)) => {
                    let section = run
                        .history
                        .enter("k", requested_at + TTL, &n.to_string(), None);
                    tokio::time::sleep(body_duration(&mut random)).await;
                    drop(section);
                    let deleted: redis::RedisResult<i64> =
                        redis::cmd("DEL").arg("k").query_async(open).await;
                    if deleted.is_err() {
                        connection = None;
                    }
                }
                Ok(None) => tokio::time::sleep(Duration::from_millis(2)).await,
                Err(_) => connection = None,
            }
        }
    })
    .await;
    assert!(
        is_caught(&history),
        "{} sections and no violation seen",
        history.len()
    );
}
