//! A logger that blocks delays events, and never stops renewal (guarantees 1 and 8).

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::{Credentials, LockGuard, LockManager, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::time::sleep;
use tracing::Level;

use super::logger::{self, outcome};

const SHORT_TTL: Duration = Duration::from_millis(1500);
const LONG_TTL: Duration = Duration::from_mins(1);
/// By then, a lease with [`SHORT_TTL`] would have expired if `still_held` had stopped its renewal.
const LONG_HOLD: Duration = Duration::from_secs(18);

#[tokio::test]
async fn export_that_locks_standard_output_keeps_its_lock() {
    if ran_in_separate_process().await {
        return;
    }
    tracing_subscriber::fmt().init();
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let export = hold(locks.lock("export", SHORT_TTL).renew()).await;
    let output = io::stdout().lock();
    sleep(LONG_HOLD).await;
    let holder = server.get(export.key()).await;
    drop(output);
    assert_eq!(holder.as_deref(), Some(export.token()));
}

#[tokio::test]
async fn slow_renewal_is_survived_while_the_log_is_a_full_pipe() {
    const TTL: Duration = Duration::from_secs(8);
    if ran_in_separate_process().await {
        return;
    }
    let (reader, writer) = io::pipe().unwrap();
    let writer = Arc::new(writer);
    tracing_subscriber::fmt()
        .with_writer(Arc::clone(&writer))
        .init();
    thread::spawn(move || while (&*writer).write_all(b"x").is_ok() {});
    let server = RedisServer::start().await;
    let builder = patient().response_timeout(Duration::from_millis(500));
    let locks = builder.connect(&server.url()).await.unwrap();
    let lock = locks.lock("export", TTL).wait(PATIENCE);
    let export = hold(lock.renew()).await;
    // The first renewal is due in this pause, and outlasts the response timeout.
    sleep(TTL / 5).await;
    server.pause();
    sleep(TTL / 4).await;
    server.resume();
    sleep(TTL * 5 / 4).await;
    let holder = server.get(export.key()).await;
    drop(reader);
    assert_eq!(holder.as_deref(), Some(export.token()));
    assert!(!export.is_lost());
}

/// An identity service whose credentials are refreshed all the time.
#[derive(Default)]
struct Identity {
    is_down: AtomicBool,
    failures: AtomicUsize,
}

impl Identity {
    fn credentials(&self) -> Result<Credentials, &'static str> {
        if self.is_down.load(Ordering::SeqCst) {
            self.failures.fetch_add(1, Ordering::SeqCst);
            return Err("the identity service is down");
        }
        Ok(Credentials::new("default", "secret").valid_for(Duration::from_millis(400)))
    }

    fn fail_one_refresh(&self) {
        self.is_down.store(true, Ordering::SeqCst);
        block_until("a retry", || self.failures.load(Ordering::SeqCst) > 1);
        self.is_down.store(false, Ordering::SeqCst);
    }
}

/// Blocks the test's runtime, which leaves all work to the manager's thread.
fn block_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(2));
    }
}

fn release_on_the_managers_thread(locks: &LockManager, guard: LockGuard) {
    drop(guard);
    block_until("the release", || locks.snapshot().releasing.is_empty());
}

/// Causes `gone`, `max_hold`, `renewal_failed` and `not_renewed`, and returns the lost leases.
async fn cause_renewal_events(
    locks: &LockManager,
    server: &RedisServer,
    proxy: &Proxy,
) -> [LockGuard; 3] {
    let renewed = |key| locks.lock(key, SHORT_TTL).renew();
    let guards = [
        hold(renewed("gone")).await,
        hold(renewed("limited").max_hold(SHORT_TTL * 2)).await,
        hold(renewed("rejected")).await,
    ];
    server.del("lock:gone").await;
    let error = Fault::error("ERR rejected");
    proxy.every_where(|command| command.is_script_on("lock:rejected"), error);
    eventually("the leases are lost", PATIENCE, async || {
        guards.iter().all(|guard| guard.is_lost())
    })
    .await;
    guards
}

/// Causes `release_rejected`, each outcome of a release, and the event for a ttl that is used up.
async fn cause_release_events(locks: &LockManager, server: &RedisServer, proxy: &Proxy) {
    for (key, fault) in [
        ("retried", Some(Fault::error("NOPERM rejected"))),
        ("unknown", Some(Fault::CutReply)),
        ("expired", None),
        ("taken", None),
    ] {
        let guard = hold(locks.lock(key, LONG_TTL)).await;
        let full_key = guard.key().to_owned();
        match (key, fault) {
            (_, Some(fault)) => proxy.next_where(move |it| it.is_script_on(&full_key), fault),
            ("taken", None) => server.set(&full_key, "another holder").await,
            (_, None) => drop(server.del(&full_key).await),
        }
        release_on_the_managers_thread(locks, guard);
    }
    let ttl = Duration::from_secs(3);
    let tight = hold(locks.lock("tight", ttl)).await;
    server.call::<i64>(&["PERSIST", tight.key()]).await;
    sleep(ttl * 81 / 100).await;
    release_on_the_managers_thread(locks, tight);
}

#[tokio::test]
async fn no_event_of_the_managers_thread_stops_renewal() {
    if ran_in_separate_process().await {
        return;
    }
    let evicting = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"];
    let server = RedisServer::start_with(&evicting).await;
    server.load_scripts().await;
    server.config_set("requirepass", "secret").await;
    server.log_in_as("default", "secret");
    let proxy = Proxy::start(server.port());
    let identity = Arc::new(Identity::default());
    let service = Arc::clone(&identity);
    let builder = patient().credentials(move || std::future::ready(service.credentials()));

    logger::install(Level::DEBUG);
    logger::set_blocked(true);
    proxy.refuse_new_connections();
    let locks = builder.connect_lazy(&proxy.url()).unwrap();
    logger::wait_for_a_blocked_write().await;
    proxy.accept_new_connections();
    let lock = locks.lock("bystander", SHORT_TTL).wait(PATIENCE);
    let bystander = hold(lock.renew()).await;
    let long_hold = sleep(LONG_HOLD);

    let _lost = cause_renewal_events(&locks, &server, &proxy).await;
    assert!(!bystander.is_lost(), "lost after the events of renewals");
    identity.fail_one_refresh();
    cause_release_events(&locks, &server, &proxy).await;
    long_hold.await;
    assert!(!bystander.is_lost());
    assert_eq!(bystander.release().await, ReleaseOutcome::Released);

    logger::set_blocked(false);
    let outcomes = "not_reached danger gone max_hold renewal_failed not_renewed refresh_failed \
                    release_rejected unknown expired held_by_other still_held";
    let others = [
        "lock released key=\"lock:retried\"",
        "most of its lock's ttl",
    ];
    let texts = outcomes.split_whitespace().map(outcome);
    for text in texts.chain(others.map(str::to_owned)) {
        let line = logger::wait_for(&text).await;
        assert!(line.contains("lock-reporter"), "{line}");
    }
}
