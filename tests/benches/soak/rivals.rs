//! The negative control for several servers: the library, configured so that it cannot guarantee
//! exclusion. One manager holds a lock for the whole run, and a rival keeps trying to acquire it.
//! With a safe configuration the rival would never succeed.

use std::time::{Duration, Instant};

use lock_runtime::{Key, LockGuard, LockManager, OnDrop};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::child::Worker;
use crate::network::AddressMap;
use crate::topology::Topology;
use crate::workload;

/// A ttl longer than any failover takes, so that the holder's lease is still valid afterwards.
const TTL: Duration = Duration::from_mins(1);
/// How often a task acquires another lock.
const ACQUIRE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the rival retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Connects two managers: the first holds the locks, and the second tries to acquire them while
/// they are held.
pub(crate) async fn connect(
    url: &str,
    proxies: &AddressMap,
    number: u64,
    topology: Topology,
) -> [LockManager; 2] {
    let urls = if topology == Topology::Quorum {
        let servers: Vec<&str> = url
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .split(',')
            .collect();
        [&servers[..3], &servers[2..]].map(|three| format!("redis+quorum://{}", three.join(",")))
    } else {
        [url, url].map(str::to_owned)
    };
    // Disable replica acknowledgement, so that a failover can lose a lock.
    [
        workload::connect(&urls[0], proxies, number, 0).await,
        workload::connect(&urls[1], proxies, number, 0).await,
    ]
}

/// Acquires locks and holds them until the run ends.
pub(crate) async fn work(worker: Worker, [holder_manager, rival_manager]: [LockManager; 2]) {
    let mut pairs = JoinSet::new();
    while !worker.is_stopping() {
        worker.tally.add("calls");
        let key = format!("k:{}:{}", worker.number, pairs.len());
        match holder_manager
            .lock(Key::verbatim(key), TTL)
            .acquire(OnDrop::Release)
            .await
        {
            Ok(guard) => {
                worker.tally.add("ran");
                pairs.spawn(hold(worker.clone(), guard, rival_manager.clone()));
            }
            Err(error) => worker.tally.add(workload::kind_of(&error)),
        }
        sleep(ACQUIRE_INTERVAL).await;
    }
    pairs.join_all().await;
}

async fn hold(worker: Worker, guard: LockGuard, rival_manager: LockManager) {
    let section = enter(&worker, &guard);
    // Strip the prefix, because the rival's manager adds it again.
    let key = guard.key().trim_start_matches("lock:").to_owned();
    let mut rival = None;
    while !worker.is_stopping() {
        if rival.is_none()
            && let Ok(guard) = rival_manager
                .lock(Key::verbatim(&key), TTL)
                .acquire(OnDrop::Release)
                .await
        {
            rival = Some((enter(&worker, &guard), guard));
        }
        sleep(RETRY_INTERVAL).await;
    }
    drop(section);
    guard.release().await;
    if let Some((section, guard)) = rival {
        drop(section);
        guard.release().await;
    }
}

fn enter(worker: &Worker, guard: &LockGuard) -> tests::history::Section {
    worker.history.enter(
        guard.key(),
        Instant::now() + guard.remaining(),
        guard.token(),
        None,
    )
}
