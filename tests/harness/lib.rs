//! Shared test utilities.
//!
//! - [`server`]: a dedicated `redis-server` that can be paused, killed and restarted
//! - [`sentinels`]: a primary with replicas and the Sentinels that watch them
//! - [`cluster`]: the nodes of a Redis Cluster
//! - [`quorum`]: independent servers for Redlock
//! - [`tls`]: certificates and TLS settings for servers
//! - [`proxy`]: a TCP proxy that delays, drops or forges messages and cuts connections
//! - [`known_proxies`] and [`twemproxy`]: doubles of Redis proxies, and a real one
//! - [`acl`]: the ACL users of the manual
//! - [`slow_server`]: a proxy that limits a server's capacity
//! - [`availability`]: compares the library with a hand-written lock under a fixed load while a
//!   server fails
//! - [`monitor`]: records the commands that a server executes
//! - [`events`]: records `tracing` events and spans
//! - [`history`]: checks critical sections for mutual exclusion
//! - [`call_log`]: records every attempt to acquire a lock, including those that failed
//! - [`bystanders`]: checks the call log for calls that were rejected or delayed without a reason
//! - [`poll`]: cancels a future after a given number of polls
//! - [`calls`]: runs annotated functions on the in-memory backend
//! - [`measure`]: medians, ratios and tables
//! - [`process`]: controls child processes and runs a test in a separate process
//! - [`managers`]: managers for the Redis and in-memory backends
//! - [`locks`]: shorthands for acquiring locks
//! - [`conformance`]: the checks that every backend and topology must pass
//! - [`fairness`]: busy processes that compete for one key
//! - [`clock`]: real-time timers that keep running while tokio's clock is paused
//! - [`stopwatch`]: measures time without the stalls of a busy machine
//!
//! The harness waits for conditions instead of fixed times. Every wait has a timeout, after which
//! it panics and reports what it observed. Servers and processes stop when they are dropped,
//! including after a panic.

use std::fmt::Display;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::fd::AsFd;
use std::panic::Location;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub use tempfile::TempDir;

pub mod acl;
pub mod availability;
pub mod bystanders;
pub mod call_log;
pub mod calls;
pub mod clients;
pub mod clock;
pub mod cluster;
pub mod conformance;
mod error_proxy;
pub mod events;
pub mod fairness;
mod feed;
pub mod history;
pub mod known_proxies;
pub mod locks;
pub mod managers;
pub mod measure;
pub mod monitor;
pub mod poll;
pub mod process;
pub mod proxy;
pub mod quorum;
pub mod random;
mod resp;
mod scripts;
pub mod sentinels;
pub mod server;
mod set_clock;
pub mod slow_server;
pub mod stopwatch;
#[cfg(target_os = "linux")]
pub mod thread_limit;
pub mod tls;
pub mod twemproxy;

/// Compiles the manual's examples as doctests. `integration/readme.rs` checks that no page is
/// missing.
#[cfg(doctest)]
mod manual {
    macro_rules! pages {
        ($($name:ident: $path:literal,)*) => {
            $(
                #[doc = include_str!(concat!("../../", $path))]
                struct $name;
            )*
        };
    }

    pages! {
        Readme: "README.md",
        RuntimeReadme: "lock-runtime/README.md",
        Crate: "lock-runtime/docs/crate.md",
        Errors: "lock-runtime/docs/errors.md",
        Leases: "lock-runtime/docs/leases.md",
        Migrating: "lock-runtime/docs/migrating.md",
        Orders: "lock-runtime/docs/orders.md",
        Recipes: "lock-runtime/docs/recipes.md",
        RedisLock: "lock-runtime/docs/redis_lock.md",
        Testing: "lock-runtime/docs/testing.md",
        Tls: "lock-runtime/docs/tls.md",
        WebServices: "lock-runtime/docs/web-services.md",
    }
}

/// The default timeout for every wait in the harness.
///
/// It is far longer than any operation takes, so a hang exceeds it but a busy machine does not.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// Locks a mutex and ignores poisoning.
///
/// The harness must still stop its servers after a test has panicked, and a panic cannot leave its
/// data in an inconsistent state.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Creates a temporary directory that is deleted on drop.
///
/// # Panics
///
/// If the system's temporary directory is not writable.
#[must_use]
pub fn temp_dir() -> TempDir {
    tempfile::Builder::new()
        .prefix("lock-tests-")
        .tempdir()
        .expect(
            "failed to create a temporary directory: check that TMPDIR is writable and not full",
        )
}

/// Like [`temp_dir`], but creates the directory in memory if `/dev/shm` is available. Use it only
/// for small files.
pub(crate) fn temp_dir_in_memory() -> TempDir {
    tempfile::Builder::new()
        .prefix("lock-tests-")
        .tempdir_in("/dev/shm")
        .unwrap_or_else(|_| temp_dir())
}

/// Returns a free loopback TCP port that this process has not returned before.
///
/// Other processes that use this harness get different ports. All ports are below the ephemeral
/// range (32768 and up on Linux), for two reasons. An outgoing connection could take an ephemeral
/// port while its server is restarting, and a client that keeps retrying a closed ephemeral port
/// eventually connects to itself.
///
/// # Panics
///
/// If no port is free.
#[must_use]
pub fn free_port() -> u16 {
    static PORTS: LazyLock<Mutex<Ports>> = LazyLock::new(Mutex::default);

    let mut ports = lock(&PORTS);
    loop {
        let port = ports.next();
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            stop_listening(&listener);
            return port;
        }
    }
}

/// The port blocks of this process. A process reserves a block by listening on its first port.
///
/// Without reserved blocks, two processes could pick the same free port at the same time, and one
/// would connect to the other's server.
#[derive(Default)]
struct Ports {
    claims: Vec<TcpListener>,
    left: Range<u16>,
}

impl Ports {
    const BLOCK: u16 = 200;
    const BLOCKS: u16 = 100;
    const FIRST: u16 = 10_000;

    fn next(&mut self) -> u16 {
        if let Some(port) = self.left.next() {
            return port;
        }
        for block in 0..Self::BLOCKS {
            let first = Self::FIRST + block * Self::BLOCK;
            if let Ok(claim) = TcpListener::bind((Ipv4Addr::LOCALHOST, first)) {
                self.claims.push(claim);
                self.left = first + 1..first + Self::BLOCK;
                return self.next();
            }
        }
        panic!(
            "the ports of 127.0.0.1 from {} on are all in use",
            Self::FIRST
        );
    }
}

/// Makes a listener refuse connections immediately, before it is closed.
///
/// Closing is not enough while another thread spawns a process, because the child holds a copy of
/// the socket until it calls `exec`.
pub(crate) fn stop_listening(listener: &impl AsFd) {
    // Ignore the error: some systems can only shut down connected sockets. On those systems, the
    // listener accepts connections until it is closed.
    rustix::net::shutdown(listener, rustix::net::Shutdown::Both).ok();
}

/// Waits until a condition holds, polling every 2 ms of real time.
///
/// Use this for changes without a notification, such as an expired key or a closed connection.
/// Await an event instead if there is one.
///
/// # Panics
///
/// If the condition does not hold in time. The message includes `what` and the caller's location.
#[track_caller]
pub fn eventually<F>(
    what: impl Display,
    within: Duration,
    mut condition: F,
) -> impl Future<Output = ()>
where
    F: AsyncFnMut() -> bool,
{
    let caller = Location::caller();
    async move {
        let deadline = Instant::now() + within;
        while !condition().await {
            assert!(
                Instant::now() < deadline,
                "{caller}: not within {within:?}: {what}"
            );
            clock::sleep(Duration::from_millis(2)).await;
        }
    }
}
