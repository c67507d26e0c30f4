//! `build_on_pooled` accepts bb8 and deadpool pools directly, without a wrapper type.

use std::time::Duration;

use lock_runtime::{LockErrorKind, LockManager, LockManagerBuilder, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, deadpool};

fn builder() -> LockManagerBuilder {
    LockManager::builder().response_timeout(PATIENCE)
}

/// Checks that a lock excludes another manager, is renewed and is released.
async fn assert_lock_works(server: &RedisServer, locks: LockManager) {
    let other = builder().build_on(server.connection().await);
    let guard = hold(locks.lock("order:1", TTL).renew()).await;
    assert!(
        other
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );

    let mut connection = server.connection().await;
    let mut previous = u64::MAX;
    eventually("the lease is renewed", PATIENCE, async || {
        let remaining: u64 = redis::cmd("PTTL")
            .arg(KEY)
            .query_async(&mut connection)
            .await
            .unwrap();
        remaining > std::mem::replace(&mut previous, remaining)
    })
    .await;

    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert!(!server.exists(KEY).await);
}

#[tokio::test]
async fn lock_is_acquired_renewed_and_released_through_a_deadpool_pool() {
    let server = RedisServer::start().await;
    let locks = builder().build_on_pooled(deadpool(&server), async |pool| pool.get().await);
    assert_lock_works(&server, locks).await;
}

#[tokio::test]
async fn lock_is_acquired_renewed_and_released_through_a_bb8_pool() {
    let server = RedisServer::start().await;
    let pool = bb8::Pool::builder()
        .max_size(1)
        .build(server.client())
        .await
        .unwrap();
    // Raise the connection's response timeout, because the `redis` crate's default of 500 ms is too
    // short on a heavily loaded machine.
    pool.get().await.unwrap().set_response_timeout(PATIENCE);
    let locks = builder().build_on_pooled(pool, async |pool| pool.get_owned().await);
    assert_lock_works(&server, locks).await;
}

#[tokio::test]
async fn exhausted_bb8_pool_makes_the_lock_unavailable() {
    let server = RedisServer::start().await;
    let pool = bb8::Pool::builder()
        .max_size(1)
        .build(server.client())
        .await
        .unwrap();
    let _checked_out = pool.get_owned().await.unwrap();
    let locks = LockManager::builder()
        .response_timeout(Duration::from_millis(50))
        .build_on_pooled(pool, async |pool| pool.get_owned().await);
    assert!(
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_unavailable()
    );
    assert!(!server.exists(KEY).await);
}

/// Guarantee 11: nothing would wait for the replicas on these connections.
#[tokio::test]
async fn replicas_with_a_user_supplied_connection_grant_no_lock() {
    let server = RedisServer::start().await;
    let connection = server.connection().await;
    let replicated = || builder().replicas(2);
    for locks in [
        replicated().build_on(connection.clone()),
        replicated().build_on_pool(move || std::future::ready(Ok::<_, !>(connection.clone()))),
        replicated().build_on_pooled(deadpool(&server), async |pool| pool.get().await),
    ] {
        for lock in [
            locks.lock("order:1", TTL),
            locks.lock("order:1", TTL).shared().wait(PATIENCE),
        ] {
            let error = lock.acquire(OnDrop::Release).await.unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::InvalidOption);
            assert!(error.to_string().contains(".replicas("), "{error}");
        }
    }
    assert!(!server.exists(KEY).await);
    let in_memory = replicated().build_in_memory();
    hold(in_memory.lock("order:1", TTL)).await.release().await;
}
