//! The two locks that the inventory workloads compare.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::{LockManager, redis};
use tests::managers::{patient, patient_connection};
use tests::random::Random;
use tokio::time::{Instant, sleep, sleep_until};

pub(super) const WAIT: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(30);
/// The range of the plain lock's random pause between attempts, in milliseconds.
pub(super) const PAUSE_MS: (u64, u64) = (10, 50);
/// Keys from this number upwards are orders. The others are products.
pub(super) const FIRST_ORDER: u64 = 1 << 32;

const ACQUIRE_ALL: &str = "if redis.call('EXISTS', unpack(KEYS)) > 0 then return 0 end \
    for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', ARGV[2]) end return 1";
const RELEASE_ALL: &str = "for _, key in ipairs(KEYS) do \
    if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) end end";

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Plain,
    Library,
}

/// The lock of one process.
#[derive(Clone)]
pub(super) enum Lock {
    /// A hand-written lock that sleeps and retries. It acquires several keys all or none.
    Plain(MultiplexedConnection),
    Library(LockManager),
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain lock",
            Self::Library => "lock-runtime",
        }
    }

    pub(super) async fn connect(self, url: &str) -> Lock {
        match self {
            Self::Plain => {
                let client = redis::Client::open(url).expect("the URL is our own");
                Lock::Plain(patient_connection(&client).await)
            }
            Self::Library => {
                let locks = patient().connect(url).await;
                Lock::Library(locks.expect("lock-runtime connects"))
            }
        }
    }
}

impl Lock {
    /// Waits for the keys, and holds them for `body`. Returns when the body started and ended, or
    /// `None` if the wait has elapsed.
    pub(super) async fn hold(&mut self, keys: &[u64], body: Duration) -> Option<[Instant; 2]> {
        let names = keys.iter().copied().map(name);
        let run = async || {
            let started = Instant::now();
            sleep(body).await;
            [started, Instant::now()]
        };
        match self {
            Self::Library(locks) => {
                let request = locks.lock_all(names, TTL);
                let guard = request.wait(WAIT).acquire().await;
                let guard = guard
                    .inspect_err(|error| assert!(error.is_busy(), "{error}"))
                    .ok()?;
                let times = run().await;
                guard.release().await;
                Some(times)
            }
            Self::Plain(connection) => {
                let keys: Vec<_> = names.map(|name| format!("lock:{name}")).collect();
                let token = acquire_plain(connection, &keys).await?;
                let times = run().await;
                let mut release = redis::cmd("EVAL");
                release.arg((RELEASE_ALL, keys.len(), &keys, token));
                release.exec_async(connection).await.expect("Redis replies");
                Some(times)
            }
        }
    }
}

fn name(key: u64) -> String {
    let kind = if key < FIRST_ORDER { "stock" } else { "order" };
    format!("{kind}:{key}")
}

/// Returns the token, or `None` if the wait has elapsed.
async fn acquire_plain(connection: &mut MultiplexedConnection, keys: &[String]) -> Option<u64> {
    static TOKENS: AtomicU64 = AtomicU64::new(0);
    let token = TOKENS.fetch_add(1, Ordering::Relaxed);
    let ttl = TTL.as_secs() * 1000;
    let mut acquire = redis::Cmd::new();
    match keys {
        [key] => acquire.arg(("SET", key, token, "NX", "PX", ttl)),
        _ => acquire.arg(("EVAL", ACQUIRE_ALL, keys.len(), keys, token, ttl)),
    };
    let mut random = Random::new(token, 0);
    let give_up = Instant::now() + WAIT;
    loop {
        let is_granted = acquire.query_async(connection).await;
        if is_granted.expect("Redis replies") {
            return Some(token);
        } else if Instant::now() >= give_up {
            return None;
        }
        sleep_until(give_up.min(Instant::now() + random.millis(PAUSE_MS.0, PAUSE_MS.1))).await;
    }
}
