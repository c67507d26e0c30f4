//! A release deletes only the caller's own key. Three cases are tested on both backends: the body
//! ends in time, after its lease has expired, and after another holder has acquired the lock.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::{mpsc, oneshot};
use tracing::Level;

/// A ttl that is longer than any test.
const LONG: Duration = Duration::from_mins(1);
/// A ttl for tests that wait for the lease to expire.
const SHORT: Duration = Duration::from_secs(3);

/// Sends the lease's token on `started`, and then holds the lock until `end` is signalled.
#[redis_lock(key = "order:<id>", ttl = ttl, manager = locks, lease = lock)]
async fn pay(
    locks: &LockManager,
    id: u64,
    ttl: Duration,
    started: mpsc::UnboundedSender<String>,
    end: oneshot::Receiver<()>,
) -> Result<&'static str, LockError> {
    started.send(lock.token().to_owned()).ok();
    end.await.ok();
    Ok("the receipt of A")
}

struct Running {
    token: String,
    end: oneshot::Sender<()>,
    call: tokio::task::JoinHandle<Result<&'static str, LockError>>,
}

/// Starts a call and waits until its body is running.
async fn begin(locks: &LockManager, ttl: Duration) -> Running {
    let locks = locks.clone();
    let (started, mut tokens) = mpsc::unbounded_channel();
    let (end, ended) = oneshot::channel();
    let call = tokio::spawn(async move { pay(&locks, 1, ttl, started, ended).await });
    let token = tokens
        .recv()
        .await
        .expect("the lock is free, so the body starts");
    Running { token, end, call }
}

impl Running {
    async fn end(self) -> Result<&'static str, LockError> {
        self.end.send(()).expect("the body is waiting");
        self.call.await.expect("the body does not panic")
    }
}

/// The backend under test.
enum Backend {
    Redis(RedisServer),
    Memory(LockManager),
}

impl Backend {
    /// Returns a new manager on Redis, so that Redis answers its calls and not the local queue of
    /// the holder. An in-memory backend has only one manager.
    async fn manager(&self) -> LockManager {
        match self {
            Self::Redis(server) => patient()
                .connect(&server.url())
                .await
                .expect("the server has just started"),
            Self::Memory(locks) => locks.clone(),
        }
    }

    /// Waits until a lease with a ttl of [`SHORT`] has expired in the backend.
    async fn wait_for_expiry(&self) {
        match self {
            Self::Redis(server) => {
                eventually("the key expires", PATIENCE, async || {
                    !server.exists("lock:order:1").await
                })
                .await;
            }
            Self::Memory(_) => tokio::time::sleep(SHORT).await,
        }
    }

    async fn assert_value(&self, expected: Option<&str>) {
        let value = match self {
            Self::Redis(server) => server.get("lock:order:1").await,
            Self::Memory(locks) => {
                let stored = locks.inspect("order:1").await.unwrap();
                stored.map(|lock| lock.holders[0].token().to_owned())
            }
        };
        assert_eq!(value.as_deref(), expected);
    }
}

async fn is_busy(locks: &LockManager) -> bool {
    match locks.lock("order:1", LONG).acquire(OnDrop::Release).await {
        Ok(guard) => {
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
            false
        }
        Err(error) => {
            assert!(error.is_busy(), "{error}");
            true
        }
    }
}

async fn check_release_in_time(backend: Backend) {
    let (events, _installed) = Recorder::install();
    let locks = backend.manager().await;
    let a = begin(&locks, LONG).await;
    backend.assert_value(Some(&a.token)).await;
    assert!(is_busy(&backend.manager().await).await);

    let token = a.token.clone();
    assert_eq!(a.end().await.unwrap(), "the receipt of A");

    backend.assert_value(None).await;
    assert!(!is_busy(&locks).await);
    let event = events
        .wait_for(|event| event.field("token") == token && event.message == "lock released")
        .await;
    assert_eq!(
        (event.level, event.field("outcome")),
        (Level::DEBUG, "released")
    );
}

async fn check_release_after_expiry(backend: Backend) {
    let (events, _installed) = Recorder::install();
    let locks = backend.manager().await;
    let a = begin(&locks, SHORT).await;
    backend.wait_for_expiry().await;

    let token = a.token.clone();
    assert_eq!(
        a.end().await.unwrap(),
        "the receipt of A",
        "the body's result must be returned despite the loss"
    );

    backend.assert_value(None).await;
    let event = events
        .wait_for(|event| event.field("token") == token && event.level == Level::WARN)
        .await;
    assert_eq!(
        ["outcome", "key", "found"].map(|name| event.field(name)),
        ["expired", "lock:order:1", ""]
    );
}

async fn check_release_after_takeover(backend: Backend) {
    let (events, _installed) = Recorder::install();
    let locks = backend.manager().await;
    let a = begin(&locks, SHORT).await;
    backend.wait_for_expiry().await;
    let b = locks
        .lock("order:1", LONG)
        .acquire(OnDrop::Release)
        .await
        .expect("A's lease has expired");

    let token = a.token.clone();
    assert_eq!(a.end().await.unwrap(), "the receipt of A");

    backend.assert_value(Some(b.token())).await;
    assert!(
        is_busy(&backend.manager().await).await,
        "B must still block other callers"
    );
    assert!(!b.is_lost());
    let event = events
        .wait_for(|event| event.field("token") == token && event.level == Level::WARN)
        .await;
    assert_eq!(
        (event.field("outcome"), event.field("found")),
        ("held_by_other", b.token())
    );
    assert_eq!(
        b.release().await,
        ReleaseOutcome::Released,
        "A's release must not change B's key"
    );
    backend.assert_value(None).await;
}

/// Covers guarantee 2 (ownership) and guarantee 4 (accurate errors).
mod on_redis {

    use super::*;

    /// Covers guarantee 3 (no orphaned locks).
    #[tokio::test]
    async fn body_that_ends_in_time_releases_its_key() {
        check_release_in_time(Backend::Redis(RedisServer::start().await)).await;
    }

    #[tokio::test]
    async fn body_that_outlives_its_lease_returns_its_result_and_the_expiry_is_logged() {
        check_release_after_expiry(Backend::Redis(RedisServer::start().await)).await;
    }

    #[tokio::test]
    async fn release_after_expiry_does_not_delete_the_next_holders_key() {
        check_release_after_takeover(Backend::Redis(RedisServer::start().await)).await;
    }

    /// Negative control: releasing with an unconditional `DEL` deletes the next holder's lock. This
    /// shows that the `is_busy` check in this module's tests would detect such a release.
    #[tokio::test]
    async fn unconditional_del_deletes_the_next_holders_lock() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        server.set_px("lock:order:1", "the naive A", 120).await;
        eventually("the key expires", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
        let b = hold(locks.lock("order:1", LONG)).await;

        server.del("lock:order:1").await;

        let another_process = patient().connect(&server.url()).await.unwrap();
        assert!(
            !is_busy(&another_process).await,
            "the DEL must let a third caller acquire B's lock"
        );
        assert_eq!(b.release().await, ReleaseOutcome::NotHeld);
    }
}

/// Covers guarantee 2 (ownership) and guarantee 4 (accurate errors).
mod in_memory {
    use lock_runtime::OnDrop;

    use super::*;

    /// Covers guarantee 3 (no orphaned locks).
    #[tokio::test(start_paused = true)]
    async fn body_that_ends_in_time_releases_its_key() {
        check_release_in_time(Backend::Memory(LockManager::in_memory())).await;
    }

    #[tokio::test(start_paused = true)]
    async fn body_that_outlives_its_lease_returns_its_result_and_the_expiry_is_logged() {
        check_release_after_expiry(Backend::Memory(LockManager::in_memory())).await;
    }

    #[tokio::test(start_paused = true)]
    async fn release_after_expiry_does_not_delete_the_next_holders_key() {
        check_release_after_takeover(Backend::Memory(LockManager::in_memory())).await;
    }

    #[redis_lock(key = "report", ttl = "30s", manager = locks)]
    async fn forty_seconds(locks: &LockManager) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(40)).await;
        Ok(())
    }

    /// The in-memory backend uses tokio's clock. In paused time, a body of 40 s outlives a lease of
    /// 30 s without any real delay.
    #[tokio::test(start_paused = true)]
    async fn in_memory_lease_expires_on_tokios_paused_clock() {
        let real_start = std::time::Instant::now();
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        let paused_start = tokio::time::Instant::now();
        let (a, b) = tokio::join!(forty_seconds(&locks), async {
            tokio::time::sleep(Duration::from_secs(29)).await;
            assert!(
                locks
                    .lock("report", LONG)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err()
                    .is_busy()
            );
            tokio::time::sleep(Duration::from_millis(1_001)).await;
            hold(locks.lock("report", LONG)).await
        });
        a.unwrap();
        assert_eq!(paused_start.elapsed().as_secs(), 40);
        assert!(real_start.elapsed() < Duration::from_secs(5));
        assert_eq!(
            events
                .wait_for(|event| event.level == Level::WARN)
                .await
                .field("outcome"),
            "held_by_other"
        );
        assert_eq!(b.release().await, ReleaseOutcome::Released);
    }
}
