//! Busy processes that compete for one key, and the share that each of them gets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{Key, LockManager, LockRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::locks::hold;
use crate::managers::patient;
use crate::{PATIENCE, eventually, lock};

/// A ttl and a time limit that is far longer than any test needs.
pub const LONGEST: Duration = Duration::from_mins(5);

/// The letter of the process that ran each body.
pub type Log = Arc<Mutex<Vec<u8>>>;
/// Builds the request for the order with this name.
pub type Order = fn(&LockManager, String) -> LockRequest;

/// Requests only the key that all processes need.
pub fn single(locks: &LockManager, _order: String) -> LockRequest {
    locks.lock("stock:1", LONGEST).wait(LONGEST)
}

/// Requests the order's key, and then the key that all processes need.
pub fn cart(locks: &LockManager, order: String) -> LockRequest {
    locks
        .lock_all([order, "stock:1".to_owned()].map(Key::verbatim), LONGEST)
        .wait(LONGEST)
}

/// Keeps three orders of one process in flight, until the result is dropped.
///
/// # Panics
///
/// If `process` has no letter. A task panics if its order fails.
#[must_use]
pub fn keep_ordering(
    locks: &LockManager,
    process: usize,
    order: Order,
    body: Duration,
    log: &Log,
) -> JoinSet<()> {
    let task = |task| {
        let (locks, log) = (locks.clone(), Arc::clone(log));
        async move {
            for id in 0..u32::MAX {
                let guard = hold(order(&locks, format!("order:{process}:{task}:{id}"))).await;
                lock(&log).push(letter(process));
                sleep(body).await;
                guard.release().await;
            }
        }
    };
    (0..3).map(task).collect()
}

/// Waits until `count` bodies have run.
pub async fn wait_for_bodies(log: &Log, count: usize) {
    eventually("the bodies have run", PATIENCE * 12, async || {
        lock(log).len() >= count
    })
    .await;
}

/// Asserts that each of three busy processes gets at least a quarter of an equal share, with
/// single keys and with carts. Their order is random, so the shares are not equal.
///
/// # Panics
///
/// If a process gets less, or keeps the key for too long.
pub async fn assert_every_process_gets_a_share(url: &str) {
    const BODIES: usize = 600;
    const BODY: Duration = Duration::from_millis(5);
    for (prefix, order) in [("single:", single as Order), ("cart:", cart)] {
        let log = Log::default();
        let mut processes = Vec::new();
        for process in 0..3 {
            let locks = patient().prefix(prefix).connect(url).await.unwrap();
            processes.push(keep_ordering(&locks, process, order, BODY, &log));
        }
        lock(&log).clear();
        wait_for_bodies(&log, BODIES).await;
        let shares = shares(&lock(&log), 3);
        let bursts = lock(&log).chunk_by(u8::eq).count();
        println!("{prefix} {shares:?} in {bursts} bursts");
        assert!(shares.values().all(|share| *share >= BODIES / 12));
        // A burst has room for a few bodies, and for fewer on a busy machine.
        assert!(
            bursts >= BODIES / 12,
            "a process keeps the key for too long"
        );
    }
}

/// Returns the letter that stands for a process in a log.
///
/// # Panics
///
/// If `number` does not fit in a byte.
#[must_use]
pub fn letter(number: usize) -> u8 {
    b'a' + u8::try_from(number).unwrap()
}

/// Counts the acquisitions of each process in a log.
#[must_use]
pub fn shares(holds: &[u8], processes: usize) -> BTreeMap<char, usize> {
    let mut shares: BTreeMap<char, usize> = (0..processes)
        .map(|number| (letter(number).into(), 0))
        .collect();
    for letter in holds {
        *shares.entry(char::from(*letter)).or_default() += 1;
    }
    shares
}
