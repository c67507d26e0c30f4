//! The locks that the inventory workloads compare.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::{
    Key, LockError, LockGuard, LockManager, LockRequest, OnDrop, redis, redis_lock,
};
use tests::managers::{patient, patient_connection};
use tests::quorum::url_of;
use tests::random::Random;
use tokio::time::{Instant, sleep, sleep_until};

pub(super) const WAIT: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(30);
/// The usual range of the hand-written lock's random pause between attempts, in milliseconds.
pub(super) const PAUSE_MS: (u64, u64) = (10, 50);
/// The same for a lock that polls every 5 ms on average.
pub(super) const QUICK_PAUSE_MS: (u64, u64) = (3, 7);
/// Keys from this number upwards are orders. The others are products.
pub(super) const FIRST_ORDER: u64 = 1 << 32;

const ACQUIRE_ALL: &str = "if redis.call('EXISTS', unpack(KEYS)) > 0 then return 0 end \
    for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', ARGV[2]) end return 1";
const RELEASE_ALL: &str = "for _, key in ipairs(KEYS) do \
    if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) end end";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    HandWritten,
    Library,
    /// The library, with one single-key call for each key, in sorted order.
    Nested,
}

/// How a call uses the library.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Interface {
    Attribute,
    /// The attribute with `fenced`, which locks one key.
    Fenced,
    Run,
    /// A guard whose release is awaited.
    Guard,
    DroppedGuard,
}

/// The lock of one process.
#[derive(Clone)]
pub(super) struct Lock {
    client: Client,
    pub(super) wait: Duration,
    /// Sets the mode of a request. The hand-written lock is always exclusive.
    pub(super) mode: fn(LockRequest) -> LockRequest,
    pub(super) interface: Interface,
    /// The range of the hand-written lock's pause.
    pub(super) pause_ms: (u64, u64),
}

#[derive(Clone)]
enum Client {
    /// A hand-written lock that sleeps and retries. It acquires several keys all or none. With
    /// several servers, it asks all of them concurrently and needs a majority.
    HandWritten(Vec<MultiplexedConnection>),
    Library(LockManager),
    Nested(LockManager),
}

impl Kind {
    pub(super) const BOTH: [Self; 2] = [Self::HandWritten, Self::Library];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::HandWritten => "hand-written",
            Self::Library => "lock-runtime",
            Self::Nested => "nested",
        }
    }

    /// Connects to one server, or to a quorum if there are several ports.
    pub(super) async fn connect(self, ports: &[u16], wait: Duration) -> Lock {
        let client = match self {
            Self::HandWritten => {
                let connections = ports.iter().map(|port| async {
                    let client = redis::Client::open(url_of("redis", [*port]));
                    patient_connection(&client.expect("the URL is our own")).await
                });
                Client::HandWritten(join_all(connections).await)
            }
            Self::Library | Self::Nested => {
                let scheme = if ports.len() > 1 {
                    "redis+quorum"
                } else {
                    "redis"
                };
                let locks = patient().connect(&url_of(scheme, ports.to_vec())).await;
                let locks = locks.expect("lock-runtime connects");
                if self == Self::Nested {
                    Client::Nested(locks)
                } else {
                    Client::Library(locks)
                }
            }
        };
        Lock {
            client,
            wait,
            mode: |request| request,
            interface: Interface::Guard,
            pause_ms: PAUSE_MS,
        }
    }
}

impl Lock {
    /// Waits for the keys, and holds them for `body`. Returns when the body started and ended, or
    /// `None` if the wait has elapsed.
    pub(super) async fn hold(&self, keys: &[u64], body: Duration) -> Option<[Instant; 2]> {
        let names = keys.iter().copied().map(name);
        match &self.client {
            Client::Library(locks) => unless_busy(self.call(locks, names.collect(), body).await),
            Client::Nested(locks) => {
                let give_up = Instant::now() + self.wait;
                let mut guards = Vec::new();
                for name in names.collect::<BTreeSet<_>>() {
                    let request = (self.mode)(locks.lock(Key::verbatim(name), TTL))
                        .wait(give_up - Instant::now());
                    guards.push(unless_busy(request.acquire(OnDrop::Release).await)?);
                }
                let times = work(body).await;
                join_all(guards.into_iter().map(LockGuard::release)).await;
                Some(times)
            }
            Client::HandWritten(servers) => {
                let keys: Vec<_> = names.map(|name| format!("lock:{name}")).collect();
                let release =
                    acquire_hand_written(servers, &keys, self.wait, self.pause_ms).await?;
                let times = work(body).await;
                send_to_all(servers, &release).await;
                Some(times)
            }
        }
    }

    async fn call(
        &self,
        locks: &LockManager,
        names: Vec<String>,
        body: Duration,
    ) -> Result<[Instant; 2], LockError> {
        let request = || {
            (self.mode)(locks.lock_all(names.clone().into_iter().map(Key::verbatim), TTL))
                .wait(self.wait)
        };
        match self.interface {
            Interface::Attribute => locked(locks, &names, self.wait, body).await,
            Interface::Fenced => fenced(locks, &names[0], self.wait, body).await,
            Interface::Run => request().run(async { Ok(work(body).await) }).await,
            Interface::Guard | Interface::DroppedGuard => {
                let guard = request().acquire(OnDrop::Release).await?;
                let times = work(body).await;
                if self.interface == Interface::Guard {
                    guard.release().await;
                }
                Ok(times)
            }
        }
    }
}

#[redis_lock(key = "<name>", for name in names, verbatim, ttl = TTL, wait = wait, manager = locks)]
async fn locked(
    locks: &LockManager,
    names: &[String],
    wait: Duration,
    body: Duration,
) -> Result<[Instant; 2], LockError> {
    Ok(work(body).await)
}

#[redis_lock(key = "<name>", verbatim, ttl = TTL, wait = wait, fenced, lease = lease, manager = locks)]
async fn fenced(
    locks: &LockManager,
    name: &str,
    wait: Duration,
    body: Duration,
) -> Result<[Instant; 2], LockError> {
    assert!(lease.fence().is_some());
    Ok(work(body).await)
}

async fn work(body: Duration) -> [Instant; 2] {
    let started = Instant::now();
    sleep(body).await;
    [started, Instant::now()]
}

fn unless_busy<T>(result: Result<T, LockError>) -> Option<T> {
    let result = result.inspect_err(|error| assert!(error.is_busy(), "{error}"));
    result.ok()
}

fn name(key: u64) -> String {
    let kind = if key < FIRST_ORDER { "stock" } else { "order" };
    format!("{kind}:{key}")
}

/// Returns the number of servers whose reply is positive.
async fn send_to_all(servers: &[MultiplexedConnection], command: &redis::Cmd) -> usize {
    let mut servers = servers.to_vec();
    let replies = servers.iter_mut().map(|server| command.query_async(server));
    let replies: redis::RedisResult<Vec<bool>> = join_all(replies).await.into_iter().collect();
    let replies = replies.expect("Redis replies");
    replies.into_iter().map(usize::from).sum()
}

/// Returns the command that releases the keys, or `None` if the wait has elapsed.
async fn acquire_hand_written(
    servers: &[MultiplexedConnection],
    keys: &[String],
    wait: Duration,
    (shortest_ms, longest_ms): (u64, u64),
) -> Option<redis::Cmd> {
    static TOKENS: AtomicU64 = AtomicU64::new(0);
    let token = TOKENS.fetch_add(1, Ordering::Relaxed);
    let ttl = TTL.as_secs() * 1000;
    let mut acquire = redis::Cmd::new();
    match keys {
        [key] => acquire.arg(("SET", key, token, "NX", "PX", ttl)),
        _ => acquire.arg(("EVAL", ACQUIRE_ALL, keys.len(), keys, token, ttl)),
    };
    let mut release = redis::cmd("EVAL");
    release.arg((RELEASE_ALL, keys.len(), keys, token));
    let mut random = Random::new(token, 0);
    let give_up = Instant::now() + wait;
    loop {
        let grants = send_to_all(servers, &acquire).await;
        if grants > servers.len() / 2 {
            return Some(release);
        } else if grants > 0 {
            send_to_all(servers, &release).await;
        }
        if Instant::now() >= give_up {
            return None;
        }
        sleep_until(give_up.min(Instant::now() + random.millis(shortest_ms, longest_ms))).await;
    }
}
