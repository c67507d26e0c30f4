//! A proxy that times out before the manager does. Every request gets a reply, but Redis still
//! executes it, so the retries of waiters must be paced.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{Key, LockError, LockGuard, LockManager, LockRequest, OnDrop};
use tests::locks::{expect_busy, lock_exclusive};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;
use tests::twemproxy::Twemproxy;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(100);
const WAITERS: usize = 12;
/// A reply is prompt within an eighth of this time, and a spare connection is opened after a third.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const PROXY_TIMEOUT: Duration = Duration::from_secs(4);

type Waiter = JoinHandle<Result<LockGuard, LockError>>;

async fn connect(url: &str) -> LockManager {
    let builder = patient().response_timeout(RESPONSE_TIMEOUT);
    builder.connect(url).await.unwrap()
}

/// Gives each waiter a key that another holder has, and returns when all of them wait.
async fn spawn_waiters(
    servers: &[RedisServer],
    locks: &LockManager,
    mode: impl Fn(usize, LockRequest) -> LockRequest,
) -> Vec<Waiter> {
    let keys: Vec<_> = (0..WAITERS).map(|n| format!("order:{n}")).collect();
    let mut waiters = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        let stored = format!("lock:{key}");
        for server in servers {
            server.set_px(&stored, "another holder", 600_000).await;
        }
        let request = mode(
            number,
            locks.lock(Key::verbatim(&**key), TTL).wait(Duration::MAX),
        );
        waiters.push(tokio::spawn(request.acquire(OnDrop::Release)));
    }
    tokio::task::yield_now().await;
    for attempt in join_all(keys.iter().map(|key| lock_exclusive(locks, key))).await {
        expect_busy(attempt);
    }
    waiters
}

fn in_every_mode(number: usize, request: LockRequest) -> LockRequest {
    match number % 4 {
        0 => request,
        1 => request.fenced(),
        2 => request.shared(),
        _ => request.permits(3),
    }
}

async fn guards_of(waiters: Vec<Waiter>) -> Vec<LockGuard> {
    let results = timeout(PATIENCE * 3, join_all(waiters)).await;
    let results = results.expect("a caller still waits").into_iter();
    results.map(|result| result.unwrap().unwrap()).collect()
}

/// Returns the key of a waiter's acquire request.
fn requested_key(command: &Command) -> Option<String> {
    let words = command.words();
    let has_ttl = words.contains(&TTL.as_millis().to_string());
    let mut keys = words.into_iter().filter(|_| has_ttl);
    keys.find(|word| word.starts_with("lock:order:"))
}

#[derive(Default)]
struct Failures {
    /// When each key gets its first error.
    first_errors: HashMap<String, Instant>,
    /// When the proxy received each request that follows such an error.
    retries: Vec<Instant>,
}

/// Lets Redis execute the waiters' requests, but replaces each reply with an error. All replies are
/// delayed by `delay`.
fn fail_requests(proxy: &Proxy, delay: Duration) -> Arc<Mutex<Failures>> {
    proxy.replies(Flow::Delay(delay));
    let failures = Arc::<Mutex<Failures>>::default();
    let recorded = Arc::clone(&failures);
    let fails = move |command: &Command| {
        let Some(key) = requested_key(command) else {
            return false;
        };
        let mut failures = recorded.lock().unwrap();
        let first_error = failures.first_errors.entry(key);
        if command.at > *first_error.or_insert(command.at + delay) {
            failures.retries.push(command.at);
        }
        true
    };
    let error = Fault::ReplaceReply(b"-ERR Connection timed out\r\n".into());
    proxy.every_where(fails, error);
    failures
}

fn time_out_requests(proxy: &Proxy) -> Arc<Mutex<Failures>> {
    fail_requests(proxy, PROXY_TIMEOUT)
}

async fn wait_for_retries(failures: &Mutex<Failures>, count: usize) -> Vec<Instant> {
    let retries = || failures.lock().unwrap().retries.clone();
    let have_retried = async || retries().len() >= count;
    eventually("the waiters retry", PATIENCE * 6, have_retried).await;
    retries()
}

/// Asserts that at most two retries are in flight: one may be left from before the latest error.
async fn assert_retries_are_paced(failures: &Mutex<Failures>) {
    let retries = wait_for_retries(failures, 3).await;
    let in_flight = retries
        .iter()
        .filter(|at| **at < retries[0] + PROXY_TIMEOUT);
    let in_flight = in_flight.count();
    assert!(in_flight <= 2, "{in_flight} retries in flight");
}

/// Holds all replies, and waits until every waiter has a request in flight.
async fn assert_all_retry_together(proxy: &Proxy) {
    proxy.replies(Flow::Pass);
    let keys = Arc::<Mutex<HashSet<String>>>::default();
    let recorded = Arc::clone(&keys);
    let is_request = move |command: &Command| {
        requested_key(command).is_some_and(|key| recorded.lock().unwrap().insert(key))
    };
    proxy.clear_faults();
    proxy.every_where(is_request, Fault::HoldReply);
    let are_in_flight = async || keys.lock().unwrap().len() == WAITERS;
    eventually("every waiter has sent a retry", PATIENCE, are_in_flight).await;
    proxy.pass();
}

/// Guarantee 13, guarantee 9. With RESP3, a failed request to the wait queue is followed by one
/// without the queue, which is a retry too.
#[tokio::test]
async fn retries_after_late_errors_are_paced_and_no_waiter_gives_up() {
    let check = async |query| {
        let server = [RedisServer::start().await];
        let proxy = Proxy::start(server[0].port());
        let locks = connect(&(proxy.url() + query)).await;
        let waiters = spawn_waiters(&server, &locks, in_every_mode).await;
        assert_retries_are_paced(&time_out_requests(&proxy)).await;
        server[0].flush().await;
        proxy.pass();
        guards_of(waiters).await;
    };
    join_all(["", "?protocol=2"].map(check)).await;
}

/// Guarantee 13: each round has a new token, which must inherit the pacing.
#[tokio::test]
async fn retries_after_late_errors_are_paced_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let locks = connect(&(url_through(&proxies) + "?protocol=2")).await;
    let waiters = spawn_waiters(quorum.servers(), &locks, |_, request| request).await;
    let failures = [&proxies[0], &proxies[2]].map(time_out_requests);
    join_all(quorum.servers().iter().map(RedisServer::flush)).await;
    for failures in &failures {
        assert_retries_are_paced(failures).await;
    }
    proxies.iter().for_each(Proxy::pass);
    guards_of(waiters).await;
}

/// Behind a sharding proxy, a new call may be for a healthy shard.
#[tokio::test]
async fn new_calls_do_not_wait_for_paced_retries() {
    let server = [RedisServer::start().await];
    let proxy = Proxy::start(server[0].port());
    let locks = connect(&format!("{}?protocol=2", proxy.url())).await;
    let _waiters = spawn_waiters(&server, &locks, in_every_mode).await;
    wait_for_retries(&time_out_requests(&proxy), 1).await;

    proxy.replies(Flow::Hold);
    let call = |number| {
        tokio::spawn(
            locks
                .lock(Key::verbatim(format!("free:{number}")), TTL)
                .acquire(OnDrop::Release),
        )
    };
    let calls = (0..WAITERS).map(call).collect();
    let are_sent = async || server[0].keys("lock:free:*").await.len() == WAITERS;
    eventually("all new calls are in flight", PATIENCE, are_sent).await;
    proxy.pass();
    guards_of(calls).await;
}

/// Guarantee 12, guarantee 1: the failed requests have set the keys long before the retries.
#[tokio::test]
async fn paced_retry_has_a_full_lease_that_ends_before_its_key_expires() {
    let server = [RedisServer::start().await];
    let proxy = Proxy::start(server[0].port());
    let locks = connect(&format!("{}?protocol=2", proxy.url())).await;
    let waiters = spawn_waiters(&server, &locks, in_every_mode).await;
    let failures = time_out_requests(&proxy);
    server[0].flush().await;
    wait_for_retries(&failures, 3).await;
    assert_ne!(
        server[0].keys("lock:*").await,
        [] as [std::string::String; 0]
    );

    let recovered = Instant::now();
    proxy.pass();
    let margin = TTL / 100 + Duration::from_secs(1);
    for guard in guards_of(waiters).await {
        let stored = server[0].pttl(guard.key()).await.try_into().unwrap();
        let remaining = guard.remaining();
        assert!(remaining < Duration::from_millis(stored), "{guard:?}");
        assert!(recovered.elapsed() + remaining + margin > TTL, "{guard:?}");
    }
}

/// Guarantee 9: a proxy whose server is restarting fails each request promptly.
#[tokio::test]
async fn retries_after_prompt_errors_are_not_paced() {
    let server = [RedisServer::start().await];
    let proxy = Proxy::start(server[0].port());
    let locks = connect(&format!("{}?protocol=2", proxy.url())).await;
    let _waiters = spawn_waiters(&server, &locks, in_every_mode).await;
    wait_for_retries(&fail_requests(&proxy, Duration::ZERO), WAITERS).await;
    assert_all_retry_together(&proxy).await;
}

/// Guarantee 9: after the fault, no reply is as fast as those before it.
#[tokio::test]
async fn pacing_ends_although_the_server_is_now_farther_away() {
    let server = [RedisServer::start().await];
    let proxy = Proxy::start(server[0].port());
    let locks = connect(&format!("{}?protocol=2", proxy.url())).await;
    let _waiters = spawn_waiters(&server, &locks, |_, request| request).await;
    let failures = time_out_requests(&proxy);
    let all_fail = async || failures.lock().unwrap().first_errors.len() == WAITERS;
    eventually("every waiter gets an error", PATIENCE, all_fail).await;
    wait_for_retries(&failures, 1).await;

    let round_trip = RESPONSE_TIMEOUT / 7;
    proxy.clear_faults();
    proxy.replies(Flow::Delay(round_trip));
    proxy.take_commands();
    eventually("four retries are in flight", PATIENCE * 6, async || {
        let mut sent = proxy.commands();
        sent.retain(|command| requested_key(command).is_some());
        sent.windows(4).any(|it| it[3].at - it[0].at < round_trip)
    })
    .await;
}

/// Guarantee 9: the handshake with twemproxy measures no round trip.
#[tokio::test]
async fn distance_does_not_make_errors_late_through_twemproxy() {
    let server = [RedisServer::start().await];
    let twemproxy = Twemproxy::start(&server[0], None).await;
    let proxy = Proxy::start(twemproxy.port);
    let round_trip = RESPONSE_TIMEOUT / 7;
    proxy.replies(Flow::Delay(round_trip));
    let builder = patient().connect_timeout(PATIENCE * 6);
    let builder = builder.response_timeout(RESPONSE_TIMEOUT);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    let _waiters = spawn_waiters(&server, &locks, |_, request| request).await;
    wait_for_retries(&fail_requests(&proxy, round_trip), 3).await;
    assert_all_retry_together(&proxy).await;
}

/// Guarantee 9: a nearby proxy answers the handshake and `INFO` itself, although its server is distant.
#[tokio::test]
async fn distance_behind_the_proxy_does_not_make_errors_late() {
    let server = [RedisServer::start().await];
    server[0].load_scripts().await;
    let proxy = Proxy::start(server[0].port());
    let locks = connect(&format!("{}?protocol=2", proxy.url())).await;
    let round_trip = RESPONSE_TIMEOUT / 7;
    proxy.replies(Flow::Delay(round_trip));
    let _waiters = spawn_waiters(&server, &locks, |_, request| request).await;
    wait_for_retries(&fail_requests(&proxy, round_trip), 3).await;
    assert_all_retry_together(&proxy).await;
}
