//! Parks public operations after a random number of polls, on a new connection and around a restart
//! and a stall. Calls for other keys must then still work. `UNPOLLED_SEED=N` selects other operations.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, OnLost, ReleaseOutcome};
use tests::cluster::ClusterSet;
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::quorum::QuorumSet;
use tests::random::Random;
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};
use tokio::task::{JoinSet, yield_now};

use super::{TTL, spawn_call};

const TIMEOUT: Duration = Duration::from_secs(1);
const RENEWED_TTL: Duration = Duration::from_secs(4);
/// The managers that go through each event together.
const MANAGERS: u64 = 4;
const OPERATIONS: usize = 24;
const MOST_POLLS: u64 = 5;

/// Returns a random operation. `busy` is held by another process, and `guard` by this one.
fn operation(
    random: &mut Random,
    locks: &LockManager,
    busy: &str,
    guard: LockGuard,
) -> BoxFuture<'static, ()> {
    let (locks, busy, free) = (locks.clone(), busy.to_owned(), format!("{busy}:free"));
    let kind = random.below(12);
    Box::pin(async move {
        let waiting = |key: &str| locks.lock(Key::verbatim(key), TTL).wait(TTL);
        let body = async {
            yield_now().await;
            Ok::<_, LockError>(())
        };
        match kind {
            0 => drop(
                locks
                    .lock(Key::verbatim(free), TTL)
                    .acquire(OnDrop::Release)
                    .await,
            ),
            1 => drop(waiting(&free).run(body).await),
            2 => drop(waiting(&free).on_lost(OnLost::Cancel).run(body).await),
            3 | 4 => drop(waiting(&busy).acquire(OnDrop::Release).await),
            5 => drop(
                locks
                    .lock_all([free, busy].map(Key::verbatim), TTL)
                    .wait(TTL)
                    .acquire(OnDrop::Release)
                    .await,
            ),
            6 => drop(locks.inspect(&busy).await),
            7 => drop(locks.list(busy).await),
            8 => drop(locks.remove(&busy, "another token").await),
            9 => guard.lost().await,
            10 => drop(guard.extend(TTL).await),
            _ => drop(guard.release().await),
        }
    })
}

/// A manager with parked operations, and a second one that stands for another process.
struct Process {
    /// Identifies the random numbers, and makes the keys unique.
    name: String,
    locks: LockManager,
    other: LockManager,
    operations: Vec<(BoxFuture<'static, ()>, u64)>,
    parked: JoinSet<()>,
    /// Parks the operations that have polls left.
    is_frozen: Arc<AtomicBool>,
    _busy: Vec<LockGuard>,
}

impl Process {
    /// Connects and prepares the operations. No call has waited on the connection afterwards.
    async fn connect(url: &str, other: &LockManager, stream: u64) -> Self {
        let seed = std::env::var("UNPOLLED_SEED").map_or(1, |seed| seed.parse().unwrap());
        let (mut random, name) = (Random::new(seed, stream), format!("{seed}-{stream}"));
        let builder = patient().response_timeout(TIMEOUT);
        let locks = builder.connect_lazy(url).unwrap();
        let (mut operations, mut busy) = (Vec::new(), Vec::new());
        for index in 0..OPERATIONS {
            let key = format!("{{{name}:{index}}}");
            busy.push(acquire_eventually(other, &key).await);
            let guard = acquire_eventually(&locks, &format!("{key}:held")).await;
            let operation = operation(&mut random, &locks, &key, guard);
            operations.push((operation, 1 + random.below(MOST_POLLS)));
        }
        Self {
            name,
            locks,
            other: other.clone(),
            operations,
            parked: JoinSet::new(),
            is_frozen: Arc::default(),
            _busy: busy,
        }
    }

    /// Starts the next operations, each in a task that stops polling it without dropping it.
    async fn start(&mut self, count: usize) {
        for (mut operation, mut polls) in self.operations.drain(..count) {
            let is_frozen = Arc::clone(&self.is_frozen);
            self.parked.spawn(poll_fn(move |cx| {
                if polls == 0 || is_frozen.load(Ordering::Relaxed) {
                    return Poll::Pending;
                }
                polls -= 1;
                operation.poll_unpin(cx)
            }));
        }
        yield_now().await;
    }

    /// Waits until the manager's requests succeed, or until they fail.
    async fn wait_until_served(&self, is_served: bool) {
        let what = format!("{}: is served: {is_served}", self.name);
        // The listing asks every server.
        let is_complete = async || {
            let listed = self.locks.list("none").await;
            listed.is_ok_and(|listed| listed.are_all)
        };
        eventually(what, PATIENCE, async || is_complete().await == is_served).await;
    }

    /// Checks a free key, a waiter and a renewed lease.
    async fn check(&mut self) {
        self.wait_until_served(true).await;
        self.is_frozen.store(true, Ordering::Relaxed);
        let (name, locks) = (&self.name, &self.locks);
        let free_key = async {
            let call = spawn_call(locks, &format!("{name}:free"), PATIENCE);
            let guard = call.await.unwrap().expect(name);
            assert_ne!(guard.release().await, ReleaseOutcome::NotHeld, "{name}");
        };
        let waiter = async {
            let key = format!("{name}:contended");
            let holder = acquire_eventually(&self.other, &key).await;
            let waiter = spawn_call(locks, &key, PATIENCE);
            // A waiter's first request precedes this one on their connection.
            yield_now().await;
            locks.inspect(&key).await.ok();
            holder.release().await;
            waiter.await.unwrap().expect(name).release().await;
        };
        let renewed_lease = async {
            let lock = locks.lock(Key::verbatim(format!("{name}:renewed")), RENEWED_TTL);
            let guard = lock
                .wait(PATIENCE)
                .renew()
                .acquire(OnDrop::Release)
                .await
                .expect(name);
            let mut remaining = guard.remaining();
            eventually(
                format!("{name}: the lease is renewed"),
                PATIENCE,
                async || std::mem::replace(&mut remaining, guard.remaining()) < remaining,
            )
            .await;
            guard.release().await;
        };
        let checks = Box::pin(async { tokio::join!(free_key, waiter, renewed_lease) });
        let checked = clock::timeout(PATIENCE * 2, checks).await;
        checked.unwrap_or_else(|| panic!("{name}: a call hangs"));
        while let Some(ended) = self.parked.try_join_next() {
            ended.expect("an operation has panicked");
        }
    }
}

/// Acquires a lock without `wait`, which would enable tracking on the connection.
async fn acquire_eventually(locks: &LockManager, key: &str) -> LockGuard {
    let mut guard = None;
    eventually(format!("{key} is acquired"), PATIENCE, async || {
        guard = locks
            .lock(Key::verbatim(key), TTL)
            .acquire(OnDrop::Release)
            .await
            .ok();
        guard.is_some()
    })
    .await;
    guard.unwrap()
}

#[derive(Clone, Copy)]
enum Event {
    NewConnection,
    Stall,
    Restart,
}

/// Runs each event on all the servers that hold locks.
async fn assert_other_keys_work(url: &str, servers: &[RedisServer]) {
    let other = patient().connect(url).await.unwrap();
    for event in [Event::NewConnection, Event::Stall, Event::Restart] {
        let streams = (0..MANAGERS).map(|index| event as u64 * MANAGERS + index);
        let mut all = join_all(streams.map(|stream| Process::connect(url, &other, stream))).await;
        let start = async |all: &mut [Process], count| {
            join_all(all.iter_mut().map(|process| process.start(count))).await;
        };
        match event {
            Event::NewConnection => {
                for server in servers {
                    server
                        .call::<u64>(&["CLIENT", "KILL", "TYPE", "normal"])
                        .await;
                    server
                        .call::<u64>(&["CLIENT", "KILL", "TYPE", "pubsub"])
                        .await;
                }
                start(&mut all, OPERATIONS).await;
            }
            Event::Stall => {
                start(&mut all, OPERATIONS / 4).await;
                servers.iter().for_each(RedisServer::pause);
                join_all(all.iter().map(|process| process.wait_until_served(false))).await;
                start(&mut all, OPERATIONS * 3 / 4).await;
                // These are paced together with the parked operations.
                let standby = |it: &Process| spawn_call(&it.locks, &it.name, PATIENCE);
                let standbys: Vec<_> = all.iter().map(standby).collect();
                yield_now().await;
                servers.iter().for_each(RedisServer::resume);
                join_all(all.iter_mut().map(Process::check)).await;
                for (process, standby) in all.iter().zip(standbys) {
                    drop(standby.await.unwrap().expect(&process.name));
                }
                continue;
            }
            Event::Restart => {
                start(&mut all, OPERATIONS / 4).await;
                join_all(servers.iter().map(RedisServer::kill)).await;
                start(&mut all, OPERATIONS * 3 / 4).await;
                join_all(all.iter().map(|process| process.wait_until_served(false))).await;
                join_all(servers.iter().map(RedisServer::restart)).await;
            }
        }
        join_all(all.iter_mut().map(Process::check)).await;
    }
}

#[tokio::test]
async fn other_keys_work_on_one_server() {
    if ran_in_separate_process().await {
        return;
    }
    let server = RedisServer::start().await;
    assert_other_keys_work(&server.url(), &[server]).await;
}

#[tokio::test]
async fn other_keys_work_with_sentinel() {
    if ran_in_separate_process().await {
        return;
    }
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    assert_other_keys_work(&set.url(), std::slice::from_ref(set.primary().await)).await;
}

#[tokio::test]
async fn other_keys_work_in_a_cluster() {
    if ran_in_separate_process().await {
        return;
    }
    let cluster = ClusterSet::start_small().await;
    assert_other_keys_work(&cluster.url(), cluster.nodes()).await;
}

#[tokio::test]
async fn other_keys_work_on_a_quorum() {
    if ran_in_separate_process().await {
        return;
    }
    let quorum = QuorumSet::start(3).await;
    assert_other_keys_work(&quorum.url(), quorum.servers()).await;
}
