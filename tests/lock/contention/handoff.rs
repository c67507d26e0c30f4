//! Local hand-off: a release atomically acquires the lock for the next caller of the same process.

use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::poll::poll_once;
use tests::proxy::{Command, Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;

const KEY: &str = "lock:order:1";
const TTL: Duration = Duration::from_secs(30);

type Waiter = JoinHandle<Result<LockGuard, LockError>>;

fn spawn_waiter(locks: &LockManager) -> Waiter {
    tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    )
}

async fn take(locks: &LockManager) -> Result<LockGuard, LockError> {
    locks.lock("order:1", TTL).acquire(OnDrop::Release).await
}

/// Returns whether a command releases the lock and acquires it for the next caller.
fn is_handoff(command: &Command) -> bool {
    command.is_script_on(KEY) && command.args.len() > 5
}

/// Starts a server and a proxy, and connects a manager through the proxy.
async fn behind_a_proxy() -> (RedisServer, Proxy, LockManager) {
    with_timeout(Duration::from_secs(2)).await
}

/// Like [`behind_a_proxy`], but the manager does not time out while the proxy holds a reply back.
async fn with_long_timeout() -> (RedisServer, Proxy, LockManager) {
    with_timeout(PATIENCE * 6).await
}

async fn with_timeout(timeout: Duration) -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(timeout);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    (server, proxy, locks)
}

/// The cost of an acquisition does not grow with the number of waiters (guarantee 10).
#[tokio::test]
async fn local_handoff_costs_one_command() {
    const HOLDS: usize = 100;
    let (server, proxy, locks) = with_long_timeout().await;
    let first = take(&locks).await.unwrap();
    let waiters: Vec<_> = (0..HOLDS).map(|_| spawn_waiter(&locks)).collect();
    tokio::task::yield_now().await;
    drop(proxy.take_commands());
    let began = Instant::now();
    assert_eq!(first.release().await, ReleaseOutcome::Released);
    for waiter in waiters {
        let guard = waiter.await.unwrap().unwrap();
        assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
        assert!(
            guard.remaining() + PATIENCE > TTL,
            "{:?}",
            guard.remaining()
        );
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    let sent = proxy
        .take_commands()
        .iter()
        .filter(|command| command.is_about_a_lock())
        .count();
    // Every 173 ms, a release skips the hand-off so that other clients can acquire the
    // lock. Each skipped hand-off costs one extra command.
    let left_free = usize::try_from(began.elapsed().as_millis() / 173).unwrap() + 1;
    assert!(
        sent <= HOLDS * 11 / 10 + left_free,
        "{sent} commands for {HOLDS} acquisitions"
    );
    assert!(!server.exists(KEY).await);
}

/// A waiter is cancelled while the hand-off is in flight. The next waiter gets the lock (guarantee
/// 3).
#[tokio::test]
async fn next_waiter_gets_the_lock_if_the_first_is_cancelled_during_handoff() {
    let (server, proxy, locks) = with_long_timeout().await;
    let held = take(&locks).await.unwrap();
    let token = held.token().to_owned();
    let gone = spawn_waiter(&locks);
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    proxy.next_where(is_handoff, Fault::HoldReply);
    let release = tokio::spawn(held.release());
    let first = wait_for_new_token(&server, &token).await;
    gone.abort();
    assert!(gone.await.unwrap_err().is_cancelled());
    proxy.release();
    assert_eq!(release.await.unwrap(), ReleaseOutcome::Released);
    let guard = next.await.unwrap().unwrap();
    assert_ne!(guard.token(), first);
    assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
}

/// Waits until the key holds a token other than `old`, and returns the new token.
async fn wait_for_new_token(server: &RedisServer, old: &str) -> String {
    let mut found = None;
    eventually("the lock is handed over", PATIENCE, async || {
        found = server.get(KEY).await.filter(|token| token != old);
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// The only waiter is cancelled while the hand-off is in flight (guarantee 3).
#[tokio::test]
async fn cancelling_the_only_waiter_during_handoff_leaves_no_key() {
    let (server, proxy, locks) = with_long_timeout().await;
    let held = take(&locks).await.unwrap();
    let token = held.token().to_owned();
    let gone = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    proxy.next_where(is_handoff, Fault::HoldReply);
    let release = tokio::spawn(held.release());
    wait_for_new_token(&server, &token).await;
    gone.abort();
    drop(gone.await);
    proxy.release();
    release.await.unwrap();
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
    locks.shutdown(PATIENCE).await.unwrap();
}

/// The release future is dropped while its hand-off is in flight. The manager cleans up the token
/// that the hand-off stored for the next waiter, so the waiter must acquire with a new token
/// (guarantees 2 and 3).
#[tokio::test]
async fn next_waiter_acquires_even_if_the_release_future_is_dropped() {
    let (server, proxy, locks) = with_long_timeout().await;
    let held = take(&locks).await.unwrap();
    let token = held.token().to_owned();
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    proxy.next_where(is_handoff, Fault::HoldReply);
    let mut release = Box::pin(held.release());
    let abandoned = tokio::select! {
        _ = release.as_mut() => panic!("the release finished although its reply is held back"),
        abandoned = wait_for_new_token(&server, &token) => abandoned,
    };
    drop(release);
    let guard = next.await.unwrap().unwrap();
    assert_ne!(
        guard.token(),
        abandoned,
        "the cleanup of the abandoned token would delete the key"
    );
    assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
    proxy.release();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists(KEY).await);
}

/// The connection closes before or after Redis executes the hand-off. In both cases the release
/// succeeds, and the waiters acquire the lock one at a time (guarantees 3 and 9).
#[tokio::test]
async fn release_hands_off_exactly_once_if_its_connection_closes() {
    for fault in [Fault::CutRequest, Fault::CutReply] {
        let (server, proxy, locks) = with_long_timeout().await;
        let held = take(&locks).await.unwrap();
        let waiters = [spawn_waiter(&locks), spawn_waiter(&locks)];
        tokio::task::yield_now().await;
        proxy.next_where(is_handoff, fault);
        assert_eq!(held.release().await, ReleaseOutcome::Released);
        for waiter in waiters {
            let guard = waiter.await.unwrap().unwrap();
            assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
        locks.shutdown(PATIENCE).await.unwrap();
        assert!(!server.exists(KEY).await);
    }
}

/// A proxy returns an error although Redis executed the hand-off. The lease is not reported as lost
/// (guarantees 3 and 4).
#[tokio::test]
async fn proxy_error_after_handoff_leaves_no_key() {
    let (server, proxy, locks) = with_long_timeout().await;
    let held = take(&locks).await.unwrap();
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    proxy.next_where(
        is_handoff,
        Fault::ReplaceReply(b"-upstream failure\r\n".to_vec()),
    );
    assert_eq!(held.release().await, ReleaseOutcome::Unknown);
    assert_eq!(
        next.await.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists(KEY).await);
}

/// Covers guarantee 9 (recovery).
#[tokio::test]
async fn handoff_reloads_a_flushed_script() {
    let (server, _proxy, locks) = behind_a_proxy().await;
    let held = take(&locks).await.unwrap();
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    server.script_flush().await;
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    assert_eq!(
        next.await.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
}

/// Covers guarantee 2 (ownership).
#[tokio::test]
async fn lost_lock_is_not_handed_off() {
    let (server, _proxy, locks) = behind_a_proxy().await;
    let held = take(&locks).await.unwrap();
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    server.set_px(KEY, "someone else", 60_000).await;
    assert_eq!(held.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(server.get(KEY).await.as_deref(), Some("someone else"));
    assert!(!next.is_finished());
    server.del(KEY).await;
    next.await.unwrap().unwrap().release().await;
}

/// If the lock is handed to a waiter whose future is not being polled, the other waiters are
/// blocked only for about one response timeout (guarantees 2 and 10).
#[tokio::test]
async fn handoff_to_unpolled_waiter_is_revoked() {
    let (server, _proxy, locks) = behind_a_proxy().await;
    let held = take(&locks).await.unwrap();
    let mut parked: Pin<&mut _> = pin!(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(parked.as_mut()).is_pending());
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    let token = held.token().to_owned();
    held.release().await;
    let abandoned = wait_for_new_token(&server, &token).await;
    let guard = tokio::time::timeout(PATIENCE, next)
        .await
        .expect("the next waiter is served long before the ttl expires");
    let guard = guard.unwrap().unwrap();
    assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
    // The unpolled waiter has kept its queue position.
    let later = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    assert!(poll_once(parked.as_mut()).is_pending());
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let guard = parked.await.unwrap();
    assert!(!later.is_finished());
    assert_ne!(
        guard.token(),
        abandoned,
        "the cleanup of the abandoned token would delete the key"
    );
    assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    later.await.unwrap().unwrap().release().await;
}

/// Shutdown fails the waiter, and the holder's release then leaves no key behind for that waiter
/// (guarantee 3).
#[tokio::test]
async fn shutdown_with_a_waiter_leaves_no_key() {
    let (server, _proxy, locks) = behind_a_proxy().await;
    let held = take(&locks).await.unwrap();
    let next = spawn_waiter(&locks);
    tokio::task::yield_now().await;
    let end = async {
        assert!(next.await.unwrap().unwrap_err().is_unavailable());
        assert_eq!(held.release().await, ReleaseOutcome::Released);
    };
    let (ended, ()) = tokio::join!(locks.shutdown(PATIENCE), end);
    ended.unwrap();
    eventually("the key is deleted", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
}
