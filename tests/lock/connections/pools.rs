//! User-supplied connections: pools, which lend a connection for each request, and the `redis`
//! crate's Cluster connection, which resends requests that got no reply.

mod adapters;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{Key, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind};
use redis::RedisError;
use redis::aio::{ConnectionManager, ConnectionManagerConfig, MultiplexedConnection};
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use tests::cluster::{ClusterSet, slot_of, start_behind_a_proxy};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::{patient_config, patient_connection};
use tests::monitor::Monitor;
use tests::poll::drop_after;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::Semaphore;

const TTL: Duration = Duration::from_secs(3);
const KEY: &str = "lock:order:1";

fn deadpool(server: &RedisServer) -> deadpool_redis::Pool {
    let manager = deadpool_redis::Manager::new_with_config(server.url(), patient_config()).unwrap();
    let runtime = deadpool_redis::Runtime::Tokio1;
    deadpool_redis::Pool::builder(manager)
        .max_size(2)
        .runtime(runtime)
        .build()
        .unwrap()
}

/// Returns a manager on a deadpool pool and one on a bb8 pool, each with two connections.
async fn managers_on_pools(server: &RedisServer) -> [(&'static str, LockManager); 2] {
    let deadpool = deadpool(server);
    let bb8 = bb8::Pool::builder()
        .max_size(2)
        .build(server.client())
        .await
        .unwrap();
    // Use a long response timeout, so that requests do not time out on a heavily loaded machine.
    let builder = || LockManager::builder().response_timeout(PATIENCE);
    [
        (
            "deadpool",
            builder().build_on_pool(move || {
                let pool = deadpool.clone();
                async move { pool.get().await }
            }),
        ),
        (
            "bb8",
            builder().build_on_pool(move || {
                let pool = bb8.clone();
                async move {
                    // Set the timeout on the clone: a clone of a multiplexed connection shares the
                    // socket, but has its own response timeout.
                    let mut connection = pool.get().await?.clone();
                    connection.set_response_timeout(PATIENCE);
                    Ok::<_, bb8::RunError<RedisError>>(connection)
                }
            }),
        ),
    ]
}

/// Acquiring, renewing, waiting and releasing work with more callers than connections (guarantee 1,
/// guarantee 3).
#[tokio::test]
async fn pool_serves_more_callers_than_connections() {
    let server = RedisServer::start().await;
    let pools = managers_on_pools(&server).await;
    let mut guards = Vec::new();
    for (kind, locks) in &pools {
        let holders = Arc::new(AtomicUsize::new(0));
        let calls = (0..16).map(|_| {
            let locks = locks.clone();
            let holders = Arc::clone(&holders);
            tokio::spawn(async move {
                let guard = hold(locks.lock("order:1", TTL).wait(PATIENCE * 3).renew()).await;
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two holders at the same time"
                );
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                guard.release().await
            })
        });
        for call in calls.collect::<Vec<_>>() {
            assert_eq!(call.await.unwrap(), ReleaseOutcome::Released, "{kind}");
        }
        for n in 0..40 {
            guards.push(
                hold(
                    locks
                        .lock(Key::verbatim(format!("{kind}:{n}")), TTL)
                        .renew(),
                )
                .await,
            );
        }
    }
    // After two ttls, only renewals can have kept the leases alive.
    tokio::time::sleep(TTL * 2).await;
    for guard in guards {
        let key = guard.key().to_owned();
        assert_eq!(guard.release().await, ReleaseOutcome::Released, "{key}");
    }
    for (_, locks) in pools {
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A call that is dropped while it waits for a pooled connection or for its reply leaves no key
/// (guarantee 3).
#[tokio::test]
async fn cancelled_call_on_a_pool_leaves_no_key() {
    let server = RedisServer::start().await;
    for (_, locks) in managers_on_pools(&server).await {
        for polls in 0..6 {
            drop(
                drop_after(
                    locks.lock("order:1", PATIENCE * 6).acquire(OnDrop::Release),
                    polls,
                )
                .await,
            );
        }
        locks.shutdown(PATIENCE).await.unwrap();
        eventually("the key is gone", PATIENCE, async || {
            !server.exists(KEY).await
        })
        .await;
    }
}

/// An exhausted pool delays a call by at most the response timeout, and the error of a failing pool
/// is reported (guarantee 4, guarantee 5).
#[tokio::test]
async fn exhausted_or_failing_pool_makes_the_lock_unavailable() {
    let server = RedisServer::start().await;
    let pool = deadpool(&server);
    let checked_out = [pool.get().await.unwrap(), pool.get().await.unwrap()];
    let empty = move || {
        let pool = pool.clone();
        async move { pool.get().await }
    };
    let locks = LockManager::builder()
        .response_timeout(Duration::from_millis(50))
        .build_on_pool(empty);
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable);
    assert_eq!(
        error.store_error().unwrap().kind(),
        StoreErrorKind::Timeout,
        "{error}"
    );
    drop(checked_out);

    let failing_pool = || async { Err::<MultiplexedConnection, _>("no more today") };
    let locks = LockManager::builder().build_on_pool(failing_pool);
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(
        error.store_error().unwrap().kind(),
        StoreErrorKind::Connection,
        "{error}"
    );
    assert!(error.to_string().contains("no more today"), "{error}");
    assert!(error.to_string().contains(KEY), "{error}");
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A waiter keeps retrying an exhausted pool, and its abandoned checkouts leak no connection
/// (guarantee 9).
#[tokio::test]
async fn waiter_retries_an_exhausted_pool_without_leaking_connections() {
    let server = RedisServer::start().await;
    let pool = deadpool(&server);
    let checked_out = [pool.get().await.unwrap(), pool.get().await.unwrap()];
    let requests = Arc::new(AtomicUsize::new(0));
    let empty = pool.clone();
    let count = Arc::clone(&requests);
    let empty = move || {
        count.fetch_add(1, Ordering::SeqCst);
        let pool = empty.clone();
        async move { pool.get().await }
    };
    let locks = LockManager::builder()
        .response_timeout(Duration::from_millis(50))
        .build_on_pool(empty);
    let call = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    eventually("the waiter retries the checkout", PATIENCE, async || {
        requests.load(Ordering::SeqCst) > 4
    })
    .await;
    drop(checked_out);
    let _guard = call.await.unwrap().unwrap();
    let both = async { (pool.get().await.unwrap(), pool.get().await.unwrap()) };
    assert!(
        tokio::time::timeout(PATIENCE, both).await.is_ok(),
        "a connection was not returned to the pool"
    );
}

/// If a call times out while the pool is connecting, the manager keeps polling that checkout, so
/// that the next call can use the connection. Some pools connect only while a checkout is polled
/// (guarantee 9).
#[tokio::test]
async fn pool_connection_that_opens_after_a_timeout_is_used_by_the_next_call() {
    let server = RedisServer::start().await;
    let idle = Arc::new(Mutex::new(None));
    let slow = Arc::new(Semaphore::new(0));
    let get = {
        let client = server.client();
        let idle = Arc::clone(&idle);
        let slow = Arc::clone(&slow);
        move || {
            let client = client.clone();
            let idle = Arc::clone(&idle);
            let slow = Arc::clone(&slow);
            async move {
                if let Some(connection) = idle.lock().unwrap().clone() {
                    return Ok::<MultiplexedConnection, RedisError>(connection);
                }
                slow.acquire().await.unwrap().forget();
                let connection = patient_connection(&client).await;
                Ok(idle.lock().unwrap().insert(connection).clone())
            }
        }
    };
    let locks = LockManager::builder()
        .response_timeout(Duration::from_millis(50))
        .build_on_pool(get);
    assert_eq!(
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .kind(),
        LockErrorKind::Unavailable
    );
    slow.add_permits(1);
    eventually("the pool has connected", PATIENCE, async || {
        idle.lock().unwrap().is_some()
    })
    .await;
    // Drop the guard without checking the release, which can exceed the 50 ms response timeout.
    drop(hold(locks.lock("order:1", TTL).wait(PATIENCE)).await);
}

/// Connects to a single-node cluster through a proxy that the node announces as its address.
async fn cluster_connection() -> (RedisServer, Proxy, ClusterConnection) {
    let (server, proxy) = start_behind_a_proxy().await;
    let client = ClusterClient::new([proxy.url()]).unwrap();
    let connection = client.get_async_connection().await.unwrap();
    (server, proxy, connection)
}

mod cluster_client {
    use lock_runtime::OnDrop;

    use super::*;

    /// Leases in many slots on all nodes are renewed for three ttls (guarantee 1).
    #[tokio::test]
    async fn leases_in_many_different_slots_are_renewed() {
        let cluster = ClusterSet::start_small().await;
        let client = ClusterClient::new(cluster.nodes().iter().map(RedisServer::url)).unwrap();
        let connection = client.get_async_connection().await.unwrap();
        let locks = LockManager::builder()
            .response_timeout(PATIENCE)
            .build_on(connection);
        let ttl = Duration::from_secs(3);
        let mut guards = Vec::new();
        let mut slots = Vec::new();
        for n in 0.. {
            let key = format!("n:{n}");
            let slot = slot_of(&format!("lock:{key}"));
            if !slots.contains(&slot) {
                slots.push(slot);
                guards.push(hold(locks.lock(Key::verbatim(key), ttl).renew()).await);
            }
            if slots.len() == 50 {
                break;
            }
        }
        tokio::time::sleep(ttl * 3).await;
        let lost: Vec<_> = guards
            .iter()
            .filter(|guard| guard.is_lost())
            .map(|guard| guard.key())
            .collect();
        assert_eq!(lost, Vec::<&str>::new());
        for guard in guards {
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
        assert_eq!(cluster.keys("*").await, Vec::<String>::new());
    }

    /// The Cluster connection resends an acquisition whose reply was cut off. The call succeeds, or
    /// is `Unavailable` and leaves no key, but is never `Busy` because of its own token
    /// (guarantee 4, guarantee 3).
    #[tokio::test]
    async fn resent_acquisition_does_not_fail_with_busy_on_its_own_token() {
        let (server, proxy, connection) = cluster_connection().await;
        let locks = LockManager::builder()
            .response_timeout(PATIENCE)
            .build_on(connection);
        let first = hold(locks.lock("order:2", PATIENCE * 6)).await;
        assert_eq!(first.release().await, ReleaseOutcome::Released);
        for _ in 0..5 {
            proxy.next_where(
                |command| command.is_script_on(KEY) || command.is("SET"),
                Fault::CutReply,
            );
            match locks
                .lock("order:1", PATIENCE * 6)
                .acquire(OnDrop::Release)
                .await
            {
                Ok(guard) => assert_eq!(guard.release().await, ReleaseOutcome::Released),
                Err(error) => assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}"),
            }
            // `PATIENCE` is much shorter than the ttl, so the key cannot simply expire.
            eventually("the key is gone", PATIENCE, async || {
                !server.exists(KEY).await
            })
            .await;
        }
    }

    /// The Cluster connection resends a release whose reply was cut off, and finds no key. The
    /// first attempt may have deleted it, so the lock is not reported as lost (guarantee 4).
    #[tokio::test]
    async fn resent_release_is_not_reported_as_lost() {
        let (server, proxy, connection) = cluster_connection().await;
        let (recorder, _guard) = Recorder::install();
        let locks = LockManager::builder()
            .response_timeout(PATIENCE)
            .build_on(connection);
        // Acquire and release another lock first, so that the server has cached the scripts.
        let first = hold(locks.lock("order:2", PATIENCE * 6)).await;
        assert_eq!(first.release().await, ReleaseOutcome::Released);
        let guard = hold(locks.lock("order:1", PATIENCE * 6)).await;
        proxy.next_where(|command| command.is_script_on(KEY), Fault::CutReply);
        assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
        assert!(!server.exists(KEY).await);
        recorder
            .for_key(KEY)
            .wait_for(|event| event.field("outcome") == "unknown")
            .await;

        // If the lease expired before the release, the outcome is `NotHeld`, whether or not the
        // connection resent the release.
        let guard = hold(locks.lock("order:1", TTL)).await;
        eventually("the lease has expired", PATIENCE, async || {
            guard.is_lost() && !server.exists(KEY).await
        })
        .await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    }
}

/// On connections that never resend, a release that finds no key proves that another client deleted
/// it (guarantee 4).
#[tokio::test]
async fn release_reports_a_deleted_key_on_connections_that_never_resend() {
    let server = RedisServer::start().await;
    let builder = || LockManager::builder().response_timeout(PATIENCE);
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(Some(PATIENCE))
        .set_response_timeout(Some(PATIENCE));
    let reconnecting = ConnectionManager::new_with_config(server.client(), config)
        .await
        .unwrap();
    let [(_, deadpool), (_, bb8)] = managers_on_pools(&server).await;
    for locks in [
        builder().build_on(server.connection().await),
        builder().build_on(reconnecting),
        deadpool,
        bb8,
    ] {
        let guard = hold(locks.lock("order:1", PATIENCE * 6)).await;
        assert!(server.del(KEY).await);
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    }
}

/// An acquisition that fails inside its script (here with `OOM`) leaves no key, and the manager
/// sends only one cleanup request for it (guarantee 3).
#[tokio::test]
async fn acquisition_rejected_with_oom_sends_only_one_cleanup() {
    const ATTEMPTS: usize = 5;
    let server = RedisServer::start().await;
    let locks = LockManager::builder()
        .response_timeout(PATIENCE)
        .build_on(server.connection().await);
    // Acquire and release another lock first, so that the server has cached the scripts.
    let first = hold(locks.lock("order:2", PATIENCE * 6)).await;
    assert_eq!(first.release().await, ReleaseOutcome::Released);
    server.config_set("maxmemory", "1").await;
    let monitor = Monitor::attach(&server);
    for _ in 0..ATTEMPTS {
        let error = locks
            .lock("order:1", PATIENCE * 6)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains("OOM"),
            "{error}"
        );
    }
    // Wait long enough that a wrongly repeated cleanup would send more requests.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let requests = monitor
        .wire()
        .await
        .into_iter()
        .filter(|command| command.is_script_on(KEY))
        .count();
    assert_eq!(
        requests,
        ATTEMPTS * 2,
        "expected one request and one cleanup per attempt"
    );
}

/// A server that is out of memory rejects the hand-off to the next waiter, but the release itself
/// succeeds (guarantee 4).
#[tokio::test]
async fn release_succeeds_if_handoff_hits_oom() {
    let server = RedisServer::start().await;
    let locks = LockManager::builder()
        .response_timeout(PATIENCE)
        .build_on(server.connection().await);
    let guard = hold(locks.lock("order:1", PATIENCE * 6)).await;
    let next = tokio::spawn(
        locks
            .lock("order:1", PATIENCE * 6)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    eventually("the next caller is waiting", PATIENCE, async || {
        locks.snapshot().waiting.len() == 1
    })
    .await;
    server.config_set("maxmemory", "1").await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let error = next.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("OOM"), "{error}");
}
