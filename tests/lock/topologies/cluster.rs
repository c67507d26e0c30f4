//! Redis Cluster: routing by slot, slot migration and failover.

mod connecting;
mod failover;
mod routing;
mod slot_migration;
mod waiters;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockGuard, LockManager, LockManagerBuilder, OnDrop};
use tests::cluster::{ClusterSet, key_in};
use tests::history::History;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(30);

/// Connects with timeouts that are long enough for a busy machine.
async fn connect_patient(cluster: &ClusterSet) -> LockManager {
    let builder = tests::managers::patient();
    builder.connect(&cluster.url()).await.unwrap()
}

/// Counts the outcomes of the workers' calls.
#[derive(Default)]
struct Calls {
    granted: AtomicU64,
    unavailable: AtomicU64,
    first_error: std::sync::Mutex<Option<String>>,
    stop: AtomicBool,
}

impl Calls {
    fn granted(&self) -> u64 {
        self.granted.load(Ordering::Relaxed)
    }

    /// Waits for `more` additional grants.
    async fn wait_for_grants(&self, more: u64) {
        let before = self.granted();
        eventually("calls are granted", PATIENCE * 3, async || {
            self.granted() >= before + more
        })
        .await;
    }

    fn assert_none_failed(&self) {
        let first = self.first_error.lock().unwrap();
        assert_eq!(
            self.unavailable.load(Ordering::Relaxed),
            0,
            "first error: {first:?}"
        );
    }
}

/// Connects three managers that act as separate processes. The callers of one manager would be
/// serialized by its local queue, without involving Redis.
async fn processes(
    cluster: &ClusterSet,
    builder: impl Fn() -> LockManagerBuilder,
) -> Vec<LockManager> {
    let mut processes = Vec::new();
    for _ in 0..3 {
        processes.push(
            builder()
                .connect_timeout(PATIENCE)
                .connect(&cluster.url())
                .await
                .unwrap(),
        );
    }
    processes
}

/// Spawns tasks that repeatedly hold one of `keys` for 5 ms, until `Calls::stop` is set.
///
/// Each task alternates between two adjacent keys. If every task visited every key, all of them
/// would pile up behind the slowest one, and on a busy machine that queue outlasts their wait.
fn spawn_workers(
    processes: &[LockManager],
    keys: &[String],
    tasks: usize,
    history: &History,
) -> (Arc<Calls>, Vec<tokio::task::JoinHandle<()>>) {
    let calls = Arc::<Calls>::default();
    let tasks = (0..tasks).map(|n| {
        let locks = processes[n % processes.len()].clone();
        let keys = keys.to_vec();
        let history = history.clone();
        let calls = Arc::clone(&calls);
        tokio::spawn(async move {
            let mut offset = 0;
            while !calls.stop.load(Ordering::Relaxed) {
                offset = 1 - offset;
                let key = &keys[(n + offset) % keys.len()];
                match locks
                    .lock(Key::verbatim(key), TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release)
                    .await
                {
                    Ok(guard) => {
                        let deadline = Instant::now() + guard.remaining();
                        let section = history.enter(guard.key(), deadline, guard.token(), None);
                        tokio::time::sleep(Duration::from_millis(5)).await;
                        drop(section);
                        guard.release().await;
                        calls.granted.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        calls.unavailable.fetch_add(1, Ordering::Relaxed);
                        calls
                            .first_error
                            .lock()
                            .unwrap()
                            .get_or_insert(error.to_string());
                    }
                }
            }
        })
    });
    let tasks = tasks.collect();
    (calls, tasks)
}

/// Returns 16 keys that hash to these slots.
fn keys_in(slots: std::ops::RangeInclusive<u16>) -> Vec<String> {
    (0..16).map(|n| key_in(&format!("{n}:"), &slots)).collect()
}

/// Acquires renewed leases so close together that their renewals are due at the same time.
pub(crate) async fn acquire_renewed_batch(
    locks: &LockManager,
    keys: Vec<String>,
    ttl: Duration,
) -> Vec<LockGuard> {
    loop {
        let began = Instant::now();
        let mut acquisitions = tokio::task::JoinSet::new();
        for key in &keys {
            acquisitions.spawn(
                locks
                    .lock(Key::verbatim(key), ttl)
                    .renew()
                    .acquire(OnDrop::Release),
            );
        }
        let guards = acquisitions
            .join_all()
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect();
        // Start again unless all acquisitions finished within a quarter of the renewal interval.
        if began.elapsed() < ttl / 12 {
            return guards;
        }
    }
}
