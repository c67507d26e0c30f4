//! A server that is slow but replies within the response timeout. Every call that a hand-written
//! `SET NX` lock completes must succeed (guarantee 13).
//!
//! The times are fractions of the timeout, which is long enough for a busy machine.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::redis::{self, AsyncConnectionConfig};
use lock_runtime::{Key, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::runtime::Builder;
use tokio::time::sleep;

const TTL: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_secs(3);

/// A hand-written lock on one connection.
#[derive(Clone)]
struct PlainLock(MultiplexedConnection);

impl PlainLock {
    async fn connect(url: &str) -> Self {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(PATIENCE))
            .set_response_timeout(Some(TIMEOUT));
        let client = redis::Client::open(url).unwrap();
        let connection = client.get_multiplexed_async_connection_with_config(&config);
        Self(connection.await.unwrap())
    }

    async fn acquire(&self, key: &str) -> bool {
        let mut set = redis::cmd("SET");
        set.arg(&[key, "token", "NX", "PX", "60000"]);
        set.query_async(&mut self.0.clone()).await == Ok(true)
    }

    async fn release(&self, key: &str) -> bool {
        let script = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])";
        let mut release = redis::cmd("EVAL");
        release.arg(&[script, "1", key, "token"]);
        release.query_async(&mut self.0.clone()).await == Ok(true)
    }
}

async fn connect(url: &str) -> LockManager {
    let builder = patient().response_timeout(TIMEOUT);
    builder.connect(url).await.unwrap()
}

async fn start() -> (RedisServer, Proxy, LockManager, PlainLock) {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await;
    let plain = PlainLock::connect(&proxy.url()).await;
    (server, proxy, locks, plain)
}

/// The calls that have waited during the stall need half a timeout for their replies. If they got
/// less, they would time out and put the connection behind again, indefinitely.
#[tokio::test]
async fn no_call_fails_once_a_slow_server_has_recovered_from_a_stall() {
    const CALLS_PER_TIMEOUT: u32 = 50;
    let (server, proxy, locks, plain) = start().await;
    proxy.replies(Flow::Delay(TIMEOUT / 2));
    let call = async |n: u32| {
        sleep(TIMEOUT * n / CALLS_PER_TIMEOUT).await;
        let library = async {
            let guard = locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release)
                .await;
            guard.is_ok()
        };
        let key = format!("plain:{n}");
        tokio::join!(plain.acquire(&key), library)
    };
    let stall = async {
        server.pause();
        sleep(TIMEOUT * 6 / 5).await;
        server.resume();
    };
    let ((), results) = tokio::join!(stall, join_all((0..CALLS_PER_TIMEOUT * 5).map(call)));
    assert_eq!(results[0], (false, false), "the stall causes timeouts");
    // The calls that start at least two timeouts after the stall.
    let later = &results[CALLS_PER_TIMEOUT as usize * 16 / 5..];
    let plain_failures = later.iter().filter(|(plain, _)| !plain).count();
    let failures = later.iter().filter(|(_, library)| !library).count();
    assert_eq!((plain_failures, failures), (0, 0));
}

/// A planned failover pauses writes. The pause is long enough for each manager to open a spare
/// connection.
#[tokio::test]
async fn release_during_a_write_pause_is_reported_as_released() {
    let server = RedisServer::start().await;
    let plain = PlainLock::connect(&server.url()).await;
    assert!(plain.acquire("plain").await);
    let mut guards = Vec::new();
    for n in 0..8 {
        let locks = connect(&server.url()).await;
        guards.push(hold(locks.lock(Key::verbatim(format!("n:{n}")), TTL)).await);
    }
    let pause = (TIMEOUT / 2).as_millis().to_string();
    server
        .call::<()>(&["CLIENT", "PAUSE", &pause, "WRITE"])
        .await;
    let releases = join_all(guards.into_iter().map(LockGuard::release));
    assert_eq!(
        tokio::join!(plain.release("plain"), releases),
        (true, vec![ReleaseOutcome::Released; 8])
    );
}

/// The resent release finds no key, because the first one has deleted it.
#[tokio::test]
async fn reply_on_a_replaced_connection_confirms_the_release() {
    let (_server, proxy, locks, _) = start().await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    proxy.next("EVALSHA", Fault::HoldReply);
    proxy.next("EVALSHA", Fault::DelayRequest(TIMEOUT / 6));
    let deliver_first_reply = async {
        eventually("the release is resent", PATIENCE, async || {
            let sent = proxy.commands().into_iter();
            sent.filter(|sent| sent.is_script_on("lock:order:1"))
                .count()
                > 1
        })
        .await;
        proxy.release();
    };
    let (outcome, ()) = tokio::join!(guard.release(), deliver_first_reply);
    assert_eq!(outcome, ReleaseOutcome::Released);
}

/// Each runtime, such as an actix worker, opens its own connection. The handshake and the request
/// together take longer than the timeout.
#[tokio::test]
async fn first_call_on_a_new_runtime_succeeds_on_a_distant_server() {
    let (_server, proxy, locks, plain) = start().await;
    proxy.replies(Flow::Delay(TIMEOUT * 7 / 20));
    let calls = (0..6).map(|n| {
        let plain = plain.clone();
        let request = locks.lock(Key::verbatim(format!("n:{n}")), TTL);
        tokio::task::spawn_blocking(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let key = format!("plain:{n}");
            let (plain, library) = runtime.block_on(async {
                tokio::join!(plain.acquire(&key), request.acquire(OnDrop::Release))
            });
            (plain, library.map(drop).map_err(|error| error.to_string()))
        })
    });
    for result in join_all(calls).await {
        assert_eq!(result.unwrap(), (true, Ok(())));
    }
}
