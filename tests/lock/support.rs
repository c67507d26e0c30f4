//! Helpers that the tests of several lock kinds share.

use std::sync::mpsc;
use std::time::Duration;

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::{Command, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, clock};

pub(crate) const TTL: Duration = Duration::from_secs(30);

/// A backend under test with two managers. On Redis they behave like two processes. In memory, both
/// are clones of one manager.
pub(crate) struct Backend {
    pub(crate) server: Option<RedisServer>,
    pub(crate) locks: LockManager,
    pub(crate) other_process: LockManager,
}

/// Returns a Redis backend and an in-memory backend.
pub(crate) async fn backends() -> [Backend; 2] {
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

pub(crate) async fn lock_exclusive(locks: &LockManager, key: &str) -> Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), TTL)
        .acquire(OnDrop::Release)
        .await
}

pub(crate) async fn lock_all(locks: &LockManager, keys: &[&str]) -> Result<LockGuard, LockError> {
    locks
        .lock_all(keys.iter().map(Key::verbatim), TTL)
        .acquire(OnDrop::Release)
        .await
}

pub(crate) async fn lock_shared(locks: &LockManager, key: &str) -> Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
}

pub(crate) async fn lock_permit(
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

pub(crate) fn expect_busy(attempt: Result<LockGuard, LockError>) -> LockError {
    match attempt {
        Err(error) if error.is_busy() => error,
        other => panic!("expected a Busy error, got {other:?}"),
    }
}

/// Returns a server, a proxy, a manager that connects through the proxy, and a manager that
/// connects directly.
pub(crate) async fn behind_a_proxy() -> (RedisServer, Proxy, LockManager, LockManager) {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let other_process = patient().connect(&server.url()).await.unwrap();
    (server, proxy, locks, other_process)
}

/// Starts a server and connects two managers, which behave like two processes.
pub(crate) async fn two_processes() -> (RedisServer, LockManager, LockManager) {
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
pub(crate) async fn without_long_timers<F: Future>(future: F) -> F::Output {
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
pub(crate) fn freeze_clock() -> mpsc::Sender<()> {
    tokio::time::pause();
    // A running blocking task stops tokio from skipping ahead to the next timer.
    let (frozen, thawed) = mpsc::channel();
    tokio::task::spawn_blocking(move || thawed.recv_timeout(PATIENCE * 6));
    frozen
}

pub(crate) fn is_tracking(command: &Command) -> bool {
    command.to_string() == "CLIENT TRACKING ON"
}

pub(crate) fn tracking_requests(proxy: &Proxy) -> usize {
    proxy.commands().into_iter().filter(is_tracking).count()
}
