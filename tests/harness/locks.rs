//! Shorthands for tests that acquire locks, and the set-ups that several suites share.

use std::panic::Location;
use std::sync::mpsc;
use std::time::Duration;

use lock_runtime::{Key, LockError, LockGuard, LockManager, LockRequest, OnDrop};

use crate::managers::{patient, patient_behind_a_proxy};
use crate::proxy::{Command, Proxy};
use crate::server::RedisServer;
use crate::{PATIENCE, clock};

/// The ttl of the locks in this module, which outlasts any test.
pub const TTL: Duration = Duration::from_secs(30);

/// A backend under test with two managers. On Redis they behave like two processes. In memory, both
/// are clones of one manager.
pub struct Backend {
    /// `None` for the in-memory backend.
    pub server: Option<RedisServer>,
    /// The manager under test.
    pub locks: LockManager,
    /// The manager that competes with it.
    pub other_process: LockManager,
}

/// Returns a Redis backend and an in-memory backend.
///
/// # Panics
///
/// If the server cannot be started.
pub async fn backends() -> [Backend; 2] {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    // Long timeouts, because these tests are not about late replies.
    let locks = patient().connect(&server.url()).await.unwrap();
    let other_process = patient().connect(&server.url()).await.unwrap();
    let memory = LockManager::in_memory();
    [
        Backend {
            server: Some(server),
            locks,
            other_process,
        },
        Backend {
            server: None,
            locks: memory.clone(),
            other_process: memory,
        },
    ]
}

/// Acquires a lock that the test expects to get. Dropping the guard releases it.
///
/// # Panics
///
/// If the request fails. The message includes the caller's location.
#[track_caller]
pub fn hold(request: LockRequest) -> impl Future<Output = LockGuard> + Send {
    let caller = Location::caller();
    async move {
        match request.acquire(OnDrop::Release).await {
            Ok(guard) => guard,
            Err(error) => panic!("{caller}: the lock was not acquired: {error:?}"),
        }
    }
}

/// Acquires an exclusive lock for [`TTL`], without waiting.
///
/// # Errors
///
/// If the lock is busy or the backend fails.
pub async fn lock_exclusive(locks: &LockManager, key: &str) -> Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), TTL)
        .acquire(OnDrop::Release)
        .await
}

/// Acquires an exclusive lock on all `keys` for [`TTL`], without waiting.
///
/// # Errors
///
/// If the lock is busy or the backend fails.
pub async fn lock_all(locks: &LockManager, keys: &[&str]) -> Result<LockGuard, LockError> {
    locks
        .lock_all(keys.iter().map(Key::verbatim), TTL)
        .acquire(OnDrop::Release)
        .await
}

/// Acquires a read lock for [`TTL`], without waiting.
///
/// # Errors
///
/// If the lock is busy or the backend fails.
pub async fn lock_shared(locks: &LockManager, key: &str) -> Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
}

/// Acquires one of `permits` permits for [`TTL`], without waiting.
///
/// # Errors
///
/// If the lock is busy or the backend fails.
pub async fn lock_permit(
    locks: &LockManager,
    key: &str,
    permits: u32,
) -> Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), TTL)
        .permits(permits)
        .acquire(OnDrop::Release)
        .await
}

/// Returns the `Busy` error of an attempt.
///
/// # Panics
///
/// If the attempt has another result.
#[track_caller]
#[allow(
    clippy::must_use_candidate,
    reason = "most callers need only the assertion"
)]
pub fn expect_busy(attempt: Result<LockGuard, LockError>) -> LockError {
    match attempt {
        Err(error) if error.is_busy() => error,
        other => panic!("expected a Busy error, got {other:?}"),
    }
}

/// Returns a server, a proxy, a manager that connects through the proxy, and a manager that
/// connects directly.
///
/// # Panics
///
/// If the server cannot be started.
pub async fn behind_a_proxy() -> (RedisServer, Proxy, LockManager, LockManager) {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let other_process = patient().connect(&server.url()).await.unwrap();
    (server, proxy, locks, other_process)
}

/// Starts a server and connects two managers, which behave like two processes.
///
/// # Panics
///
/// If the server cannot be started.
pub async fn two_processes() -> (RedisServer, LockManager, LockManager) {
    let server = RedisServer::start().await;
    let one = patient().connect(&server.url()).await.unwrap();
    let other = patient().connect(&server.url()).await.unwrap();
    (server, one, other)
}

/// Awaits `future` while tokio's clock is slowed down so that `PATIENCE` of real time counts as 150
/// ms. Requires a current-thread runtime.
///
/// Even a busy machine then has time to deliver replies and notifications, but a timer of over 150
/// ms cannot fire. So this function panics if `future` can only complete through a fallback poll or
/// a timeout.
///
/// # Panics
///
/// If `future` is still pending after 150 ms of tokio's clock.
pub async fn without_long_timers<F: Future>(future: F) -> F::Output {
    const MILLISECONDS: u32 = 150;

    // While a blocking task runs, tokio does not advance a paused clock by itself.
    let (_keep_blocking, blocked) = mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || blocked.recv());
    tokio::time::pause();
    let advance_slowly = async {
        for _ in 0..MILLISECONDS {
            clock::sleep(PATIENCE / MILLISECONDS).await;
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    };
    let output = tokio::select! {
        biased;
        output = future => output,
        () = advance_slowly => panic!("still pending after {MILLISECONDS} ms of tokio's clock"),
    };
    tokio::time::resume();
    output
}

/// Stops tokio's clock until the result is dropped, except for calls of `advance`. No timeout can
/// then elapse because the machine is busy. The clock runs again after a long time, so that a call
/// that hangs fails its test.
#[must_use]
pub fn freeze_clock() -> mpsc::Sender<()> {
    tokio::time::pause();
    // A running blocking task stops tokio from skipping ahead to the next timer.
    let (frozen, thawed) = mpsc::channel();
    tokio::task::spawn_blocking(move || thawed.recv_timeout(PATIENCE * 6));
    frozen
}

/// Returns whether a command enables key tracking.
#[must_use]
pub fn is_tracking(command: &Command) -> bool {
    command.to_string() == "CLIENT TRACKING ON"
}

/// Counts the commands that enabled key tracking.
#[must_use]
pub fn tracking_requests(proxy: &Proxy) -> usize {
    proxy.commands().into_iter().filter(is_tracking).count()
}

/// A name whose second line is a valid reply.
pub const TWO_LINES: &str = "name\r\n+49 30 1234";

/// Returns whether a command contains [`TWO_LINES`].
#[must_use]
pub fn has_line_break(command: &Command) -> bool {
    command.words().iter().any(|word| word.contains(TWO_LINES))
}
