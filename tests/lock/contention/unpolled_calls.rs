//! A call that is no longer polled does not stall the calls for other keys (guarantees 5 and 9).
//!
//! Such a call is *parked*: a stream or `select!` keeps it alive without polling it. Its effect on
//! its own key is tested in `waiting`.

mod backlog;
mod overdue;
mod quorum;
mod random;
mod reconnect;
mod tracking;

use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop};
use tests::locks::freeze_clock;
use tokio::task::JoinHandle;

const TTL: Duration = Duration::from_mins(2);

type Acquired = Result<LockGuard, LockError>;

/// Returns a stream that acquires `order:ID` for all ids concurrently.
fn batch(locks: &LockManager, ids: Range<usize>, wait: Duration) -> BoxStream<'static, Acquired> {
    let (locks, count) = (locks.clone(), ids.len());
    let acquire = move |id| {
        locks
            .lock(Key::verbatim(format!("order:{id}")), TTL)
            .wait(wait)
            .acquire(OnDrop::Release)
    };
    stream::iter(ids)
        .map(acquire)
        .buffer_unordered(count)
        .boxed()
}

fn spawn_call(locks: &LockManager, key: &str, wait: Duration) -> JoinHandle<Acquired> {
    tokio::spawn(
        locks
            .lock(Key::verbatim(key), TTL)
            .wait(wait)
            .acquire(OnDrop::Release),
    )
}
