//! The conformance suite: locks behave the same on every backend and topology.

mod leases;

use std::any::Any;
use std::future::ready;
use std::time::Duration;

use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, TopologyKind, redis_lock,
};
use tests::PATIENCE;
use tests::cluster::ClusterSet;
use tests::managers::{patient, patient_config};
use tests::poll::{drop_after, poll_once};
use tests::quorum::QuorumSet;
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;

const TTL: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_secs(3);

/// Two managers that act as separate processes, and the servers that they use. With the in-memory
/// backend, which cannot span processes, both are clones of one manager.
pub(crate) struct Managers {
    pub(crate) one: LockManager,
    pub(crate) other: LockManager,
    pub(crate) _servers: Box<dyn Any>,
}

impl Managers {
    async fn connect(url: &str, servers: impl Any) -> Self {
        let one = patient().connect(url).await.unwrap();
        let other = patient().connect(url).await.unwrap();
        Self {
            one,
            other,
            _servers: Box::new(servers),
        }
    }

    fn in_memory() -> impl Future<Output = Self> {
        let one = patient().build_in_memory();
        ready(Self {
            other: one.clone(),
            one,
            _servers: Box::new(()),
        })
    }

    pub(crate) async fn on_one_server() -> Self {
        let server = RedisServer::start().await;
        Self::connect(&server.url(), server).await
    }

    async fn behind_sentinels() -> Self {
        let set = SentinelSet::start().await;
        set.tolerate_stalls().await;
        Self::connect(&set.url(), set).await
    }

    async fn with_replicas() -> Self {
        let set = SentinelSet::start().await;
        set.tolerate_stalls().await;
        let within = || patient().replicas(1).replicas_within(PATIENCE / 4);
        let one = within().connect(&set.url()).await.unwrap();
        Self {
            one,
            other: within().connect(&set.url()).await.unwrap(),
            _servers: Box::new(set),
        }
    }

    async fn in_a_cluster() -> Self {
        let set = ClusterSet::start_small().await;
        Self::connect(&set.url(), set).await
    }

    async fn on_a_quorum() -> Self {
        let set = QuorumSet::start(3).await;
        Self::connect(&set.url(), set).await
    }

    async fn on_a_user_supplied_connection() -> Self {
        let server = RedisServer::start().await;
        let on = async || patient().build_on(server.connection().await);
        Self {
            one: on().await,
            other: on().await,
            _servers: Box::new(server),
        }
    }

    async fn on_a_pool() -> Self {
        let server = RedisServer::start().await;
        let on = || {
            let pool =
                deadpool_redis::Manager::new_with_config(server.url(), patient_config()).unwrap();
            let pool = deadpool_redis::Pool::builder(pool)
                .max_size(4)
                .build()
                .unwrap();
            patient().build_on_pool(move || {
                let pool = pool.clone();
                async move { pool.get().await }
            })
        };
        Self {
            one: on(),
            other: on(),
            _servers: Box::new(server),
        }
    }

    fn kind(&self) -> TopologyKind {
        self.one.topology().kind
    }
}

fn assert_busy<T>(attempt: Result<T, LockError>) {
    let Err(error) = attempt else {
        panic!("the lock was granted")
    };
    assert_eq!(error.kind(), LockErrorKind::Busy, "{error}");
}

async fn one_holder_at_a_time(managers: &Managers) {
    let guard = managers
        .one
        .lock("{c}:a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    assert_busy(
        managers
            .other
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert!(guard.extend(TTL * 2).await.is_ok());
    assert!(guard.remaining() > TTL);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let again = managers
        .other
        .lock("{c}:a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    assert_eq!(again.release().await, ReleaseOutcome::Released);
}

async fn waiter_acquires_after_release(managers: &Managers) {
    let guard = managers
        .one
        .lock("{c}:a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
    assert_busy(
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
    let guard = managers
        .one
        .lock("{c}:a", SHORT)
        .renew()
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    // Only renewals can keep the lease alive beyond its ttl.
    tokio::time::sleep(SHORT * 3 / 2).await;
    assert!(!guard.is_lost());
    assert_busy(
        managers
            .other
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

async fn expired_lease_is_detected(managers: &Managers) {
    let guard = managers
        .one
        .lock("{c}:b", SHORT)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    guard.lost().await;
    assert!(guard.is_lost());
    let next = managers
        .other
        .lock("{c}:b", TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
        let guard = managers
            .one
            .lock_all(
                [keys[held].clone(), format!("{{c}}:{held}:other")].map(Key::verbatim),
                TTL,
            )
            .acquire(OnDrop::Release)
            .await
            .unwrap();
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
        let free = managers
            .other
            .lock_all(free.map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        for guard in [free, guard] {
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }
}

async fn readers_exclude_a_writer(managers: &Managers) {
    let one = managers
        .one
        .lock("{c}:a", TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    let other = managers
        .other
        .lock("{c}:a", TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    assert_busy(
        managers
            .one
            .lock("{c}:a", TTL)
            .acquire(OnDrop::Release)
            .await,
    );
    assert_eq!(one.release().await, ReleaseOutcome::Released);
    assert_eq!(other.release().await, ReleaseOutcome::Released);
    let writer = managers
        .one
        .lock("{c}:a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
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
    assert_busy(request(&managers.one).await);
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
    let hold = Duration::from_millis(600);
    let began = tokio::time::Instant::now();
    let guard = managers
        .one
        .lock("{c}:a", TTL)
        .hold_at_least(hold)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let next = managers
        .other
        .lock("{c}:a", TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    // Require only 3/4 of `hold`, because the client's and the server's clocks can differ slightly.
    assert!(began.elapsed() >= hold * 3 / 4, "{:?}", began.elapsed());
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
pub(crate) async fn assert_conformance(managers: &Managers) {
    readers_exclude_a_writer(managers).await;
    permits_are_counted(managers).await;
    assert_exclusive_conformance(managers).await;
}

/// Runs the checks that use neither `shared` nor `permits`, and shuts the managers down.
pub(crate) async fn assert_exclusive_conformance(managers: &Managers) {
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

macro_rules! suite {
    ($($backend:ident)*) => { $(
        mod $backend {
            use super::*;

            /// Runs the whole suite on this backend (guarantee 1, guarantee 3, guarantee 4,
            /// guarantee 10).
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn backend_passes_the_conformance_suite() {
                assert_conformance(&Managers::$backend().await).await;
            }
        }
    )* };
}

suite! {
    in_memory on_one_server behind_sentinels with_replicas in_a_cluster on_a_quorum on_a_user_supplied_connection on_a_pool
}
