//! The conformance suite: the behaviour that locks have on every backend and topology.

use std::any::Any;
use std::time::Duration;

use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, TopologyKind, redis_lock,
};

use crate::PATIENCE;
use crate::locks::{TTL, expect_busy, hold};
use crate::managers::patient;
use crate::poll::{drop_after, poll_once};

const SHORT: Duration = Duration::from_secs(3);

/// Two managers that act as separate processes, and the servers that they use. With the in-memory
/// backend, which cannot span processes, both are clones of one manager.
pub struct Managers {
    /// The manager of one process.
    pub one: LockManager,
    /// The manager of the other process.
    pub other: LockManager,
    /// Keeps the servers running.
    pub servers: Box<dyn Any>,
}

impl Managers {
    /// Connects both managers to `url`.
    ///
    /// # Panics
    ///
    /// If a connection fails.
    pub async fn connect(url: &str, servers: impl Any) -> Self {
        let one = patient().connect(url).await.unwrap();
        let other = patient().connect(url).await.unwrap();
        Self {
            one,
            other,
            servers: Box::new(servers),
        }
    }

    fn kind(&self) -> TopologyKind {
        self.one.topology().kind
    }
}

async fn one_holder_at_a_time(managers: &Managers) {
    let guard = hold(managers.one.lock("{c}:a", TTL)).await;
    expect_busy(
        managers
            .other
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert!(guard.extend(TTL * 2).await.is_ok());
    assert!(guard.remaining() > TTL);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let again = hold(managers.other.lock("{c}:a", TTL)).await;
    assert_eq!(again.release().await, ReleaseOutcome::Released);
}

async fn waiter_acquires_after_release(managers: &Managers) {
    let guard = hold(managers.one.lock("{c}:a", TTL)).await;
    let mut waiting = Box::pin(
        managers
            .other
            .lock("{c}:a", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    assert!(poll_once(waiting.as_mut()).is_pending());
    let waiting = tokio::spawn(waiting);
    // A snapshot also lists a call whose first request is in flight. This second call queues behind
    // the waiter, so it fails only once the waiter has found the lock busy.
    expect_busy(
        managers
            .other
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert_eq!(
        managers.other.snapshot().waiting.len(),
        1,
        "the waiter should wait while the lock is held"
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let woken = tokio::time::timeout(PATIENCE, waiting)
        .await
        .expect("the release wakes the waiter");
    assert_eq!(
        woken.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
}

async fn renewed_lease_outlives_its_ttl(managers: &Managers) {
    let guard = hold(managers.one.lock("{c}:a", SHORT).renew()).await;
    // Only renewals can keep the lease alive beyond its ttl.
    tokio::time::sleep(SHORT * 3 / 2).await;
    assert!(!guard.is_lost());
    expect_busy(
        managers
            .other
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

async fn expired_lease_is_detected(managers: &Managers) {
    let guard = hold(managers.one.lock("{c}:b", SHORT)).await;
    guard.lost().await;
    assert!(guard.is_lost());
    let next = hold(managers.other.lock("{c}:b", TTL).wait(PATIENCE)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(
        next.release().await,
        ReleaseOutcome::Released,
        "the stale release deleted the next holder's key"
    );
}

async fn multi_key_lock_is_atomic(managers: &Managers) {
    for held in 0..3 {
        let keys = ["x", "y", "z"].map(|name| format!("{{c}}:{held}:{name}"));
        let guard = hold(managers.one.lock_all(
            [keys[held].clone(), format!("{{c}}:{held}:other")].map(Key::verbatim),
            TTL,
        ))
        .await;
        let error = managers
            .other
            .lock_all(keys.iter().map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert_eq!(
            (error.kind(), error.key()),
            (
                LockErrorKind::Busy,
                guard.keys().find(|key| key.ends_with(&keys[held]))
            )
        );
        let free = keys.iter().filter(|key| **key != keys[held]);
        let free = hold(managers.other.lock_all(free.map(Key::verbatim), TTL)).await;
        for guard in [free, guard] {
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }
}

async fn readers_exclude_a_writer(managers: &Managers) {
    let one = hold(managers.one.lock("{c}:a", TTL).shared()).await;
    let other = hold(managers.other.lock("{c}:a", TTL).shared()).await;
    expect_busy(
        managers
            .one
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert_eq!(one.release().await, ReleaseOutcome::Released);
    assert_eq!(other.release().await, ReleaseOutcome::Released);
    let writer = hold(managers.one.lock("{c}:a", TTL)).await;
    assert_eq!(writer.release().await, ReleaseOutcome::Released);
}

async fn permits_are_counted(managers: &Managers) {
    let request =
        |locks: &LockManager| locks.lock("{c}:a", TTL).permits(2).acquire(OnDrop::Release);
    let first = request(&managers.one).await;
    if managers.kind() == TopologyKind::Quorum {
        return assert_eq!(first.unwrap_err().kind(), LockErrorKind::InvalidOption);
    }
    let second = request(&managers.other).await.unwrap();
    expect_busy(request(&managers.one).await);
    assert_eq!(first.unwrap().release().await, ReleaseOutcome::Released);
    let third = request(&managers.other).await.unwrap();
    for guard in [second, third] {
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

async fn fencing_tokens_grow(managers: &Managers) {
    let mut last = 0;
    for locks in [&managers.one, &managers.other, &managers.one] {
        let guard = locks
            .lock("{c}:a", TTL)
            .fenced()
            .acquire(OnDrop::Release)
            .await;
        if managers.kind() == TopologyKind::Quorum {
            assert_eq!(guard.unwrap_err().kind(), LockErrorKind::InvalidOption);
            continue;
        }
        let guard = guard.unwrap();
        assert!(
            guard.fence() > Some(last),
            "{:?} after {last}",
            guard.fence()
        );
        last = guard.fence().unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

async fn retained_key_blocks_until_it_expires(managers: &Managers) {
    let retention = Duration::from_millis(600);
    let began = tokio::time::Instant::now();
    let guard = hold(managers.one.lock("{c}:a", TTL).hold_at_least(retention)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let next = hold(managers.other.lock("{c}:a", TTL).wait(PATIENCE)).await;
    // Require only 3/4 of it, because the client's and the server's clocks can differ slightly.
    assert!(
        began.elapsed() >= retention * 3 / 4,
        "{:?}",
        began.elapsed()
    );
    assert_eq!(next.release().await, ReleaseOutcome::Released);
}

async fn cancelled_call_leaves_no_key(managers: &Managers) {
    for polls in 0..8 {
        drop(
            drop_after(
                managers.one.lock("{c}:a", TTL).acquire(OnDrop::Release),
                polls,
            )
            .await,
        );
    }
    let next = managers
        .other
        .lock("{c}:a", TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release)
        .await
        .expect("the key is deleted long before it expires");
    assert_eq!(next.release().await, ReleaseOutcome::Released);
}

#[redis_lock(key = "{c}:a", ttl = "30s", manager = locks)]
async fn outer(locks: &LockManager) -> Result<u32, LockError> {
    // The nested call re-enters its caller's lease.
    inner(locks).await.map(|n| n + 1)
}

#[redis_lock(key = "{c}:a", ttl = "30s", manager = locks)]
async fn inner(locks: &LockManager) -> Result<u32, LockError> {
    Ok(1)
}

#[redis_lock(key = "{c}:a", ttl = "30s", wait = "10s", release = background, manager = locks)]
async fn in_background(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

async fn annotated_functions_reenter_and_release(managers: &Managers) {
    assert_eq!(outer(&managers.one).await.unwrap(), 2);
    for _ in 0..5 {
        in_background(&managers.one).await.unwrap();
        in_background(&managers.other).await.unwrap();
    }
}

async fn shutdown_completes(managers: &Managers) {
    for locks in [&managers.one, &managers.other] {
        locks.shutdown(PATIENCE).await.unwrap();
    }
}

/// Runs every check of the conformance suite on `managers`.
pub async fn assert_conformance(managers: &Managers) {
    readers_exclude_a_writer(managers).await;
    permits_are_counted(managers).await;
    assert_exclusive_conformance(managers).await;
}

/// Runs the checks that use neither `shared` nor `permits`, and shuts the managers down.
pub async fn assert_exclusive_conformance(managers: &Managers) {
    one_holder_at_a_time(managers).await;
    waiter_acquires_after_release(managers).await;
    // These two checks run concurrently to save time, because each waits for a ttl.
    tokio::join!(
        renewed_lease_outlives_its_ttl(managers),
        expired_lease_is_detected(managers)
    );
    multi_key_lock_is_atomic(managers).await;
    fencing_tokens_grow(managers).await;
    retained_key_blocks_until_it_expires(managers).await;
    cancelled_call_leaves_no_key(managers).await;
    annotated_functions_reenter_and_release(managers).await;
    shutdown_completes(managers).await;
}
