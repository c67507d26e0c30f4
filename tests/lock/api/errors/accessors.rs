//! The information that an error gives its caller (guarantee 4).

use std::error::Error;
use std::time::Duration;

use lock_runtime::{
    Holder, KeyFault, LockError, LockErrorKind, LockManager, OnDrop, OptionFault, StoreError,
    StoreErrorKind, redis, redis_lock,
};
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;

use super::{TTL, manager_with_held_lock};

#[tokio::test]
async fn clone_has_the_same_kind_key_and_message() {
    let error = manager_with_held_lock()
        .await
        .lock("order:7", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let clone = error.clone();
    assert_eq!(
        (clone.kind(), clone.key()),
        (LockErrorKind::Busy, Some("lock:order:7"))
    );
    assert_eq!(clone.to_string(), error.to_string());
    assert!(
        format!("{error:?}").contains(&error.to_string()),
        "the Debug output should contain the message: {error:?}"
    );
}

#[tokio::test]
async fn retry_after_is_the_holders_remaining_ttl() {
    let server = RedisServer::start().await;
    server
        .set_px("lock:order:7", "another holder", 30_000)
        .await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let short = Duration::from_millis(30);
    let error = locks
        .lock("order:7", TTL)
        .wait(short)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let after = error
        .retry_after()
        .expect("a waiting call learns the remaining ttl");
    assert!(after > Duration::from_secs(20) && after <= TTL, "{after:?}");
    assert!(error.waited().expect("the call waited") >= short);
    // A rejected `SET NX` tells the caller only that the lock is held, not for how long.
    server
        .set_px("lock:order:8", "another holder", 30_000)
        .await;
    let error = locks
        .lock("order:8", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.retry_after()),
        (LockErrorKind::Busy, None)
    );
}

/// A `Busy` error names the holder, and `is_done` tells whether the holder's work has
/// succeeded. The manager `others` acts as another process.
#[tokio::test]
async fn busy_error_reports_the_holder_and_whether_its_work_is_done() {
    #[redis_lock(key = "payment:<id>", ttl = "60s", hold_after_ok = "50s", tag = "first", manager = locks)]
    async fn pay(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    let server = RedisServer::start().await;
    let ours = patient().connect(&server.url()).await.unwrap();
    let others = patient()
        .owner("orders-7f9c")
        .connect(&server.url())
        .await
        .unwrap();
    pay(&others, 7).await.unwrap();
    for locks in [&ours, &others] {
        let error = pay(locks, 7).await.unwrap_err();
        let holder = error
            .holder()
            .expect("a call with `hold_after_ok` learns the holder");
        assert!(error.is_busy() && error.is_done(), "{holder:?}");
        assert_eq!(
            (holder.owner(), holder.tag()),
            (Some("orders-7f9c"), Some("first"))
        );
        assert!(
            error
                .retry_after()
                .is_some_and(|left| left > TTL / 4 && left <= TTL)
        );
    }
    let running = hold(others.lock("payment:8", TTL)).await;
    let error = pay(&ours, 8).await.unwrap_err();
    assert_eq!(error.holder().map(Holder::token), Some(running.token()));
    assert!(!error.is_done());
    // With any `wait`, however short, the error names the holder.
    let error = ours
        .lock("payment:8", TTL)
        .wait(Duration::from_nanos(1))
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.holder().map(Holder::token), Some(running.token()));
    // If the holder uses the same manager, the error names it without a request to Redis.
    let error = others
        .lock("payment:8", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.holder().map(Holder::token), Some(running.token()));
}

/// `hold_at_least` retains the key even if the work failed, so a retained key does not make
/// `is_done` return `true`.
#[tokio::test]
async fn key_retained_by_hold_at_least_is_not_reported_as_completed_work() {
    #[redis_lock(key = "report:<id>", ttl = "60s", hold_at_least = "50s", manager = locks)]
    async fn fails(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Err(LockError::builder(LockErrorKind::Unavailable).build())
    }
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    assert!(
        fails(&locks, 7)
            .await
            .is_err_and(|error| error.is_unavailable())
    );
    let error = fails(&locks, 7).await.unwrap_err();
    assert!(error.is_busy() && !error.is_done());
    assert!(error.holder().is_some_and(Holder::is_kept));
}

/// If the key holds a value that is not a lock, it may never expire, so waiting does not help.
#[tokio::test]
async fn busy_error_describes_a_stored_value_that_is_not_a_lock() {
    let server = RedisServer::start().await;
    server
        .call::<()>(&["HSET", "lock:order:7", "state", "paid"])
        .await;
    server.call::<()>(&["SET", "lock:order:8", "paid"]).await;
    server
        .call::<()>(&["HSET", "lock:order:9", "state", "paid"])
        .await;
    server
        .call::<()>(&["PEXPIRE", "lock:order:9", "60000"])
        .await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let short = Duration::from_millis(30);
    let suffix = "and blocks callers until it is deleted";
    let hash = format!("the key holds a hash, which is not a lock, {suffix}");
    let value = format!(
        "the key holds a value without an expiry, which this crate did not write, {suffix}"
    );
    for (key, text) in [("order:7", &hash), ("order:8", &value)] {
        for request in [
            locks.lock(key, TTL).wait(short),
            locks.lock(key, TTL).hold_at_least(TTL / 2),
            locks.lock(key, TTL).fenced(),
            locks.lock(key, TTL).shared(),
            locks.lock(key, TTL).permits(3).wait(short),
            locks.lock_all([key, "order:6"], TTL),
        ] {
            let error = request.acquire(OnDrop::Release).await.unwrap_err();
            assert!(
                error.is_busy() && error.to_string().ends_with(&**text),
                "{error}"
            );
            assert_eq!((error.retry_after(), error.is_done()), (None, false));
            assert_eq!(
                error.holder().map(Holder::token),
                (key == "order:8").then_some("paid")
            );
        }
    }
    let error = locks
        .lock("order:9", TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("holds a hash, which is not a lock")
            && error.retry_after().is_some()
    );

    // If the key holds a lock with an expiry, the message ends with the time waited, and does
    // not describe the key's value.
    server
        .set_px("lock:order:10", "another holder", 60_000)
        .await;
    let error = locks
        .lock("order:10", TTL)
        .wait(short)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.to_string().ends_with(" ms)"), "{error}");
    let _reader = hold(locks.lock("doc", TTL).shared()).await;
    let error = locks
        .lock("doc", TTL)
        .wait(short)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.to_string().ends_with(" ms)"), "{error}");
}

#[tokio::test]
async fn source_chain_reaches_the_redis_error() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server
        .call::<()>(&["CONFIG", "SET", "maxmemory", "1"])
        .await;
    let error = locks
        .lock("order:7", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let store = error
        .source()
        .and_then(|source| source.downcast_ref::<StoreError>());
    assert_eq!(store.map(StoreError::kind), Some(StoreErrorKind::Refused));
    let redis = store
        .and_then(Error::source)
        .and_then(|source| source.downcast_ref::<redis::RedisError>());
    assert_eq!(redis.and_then(redis::RedisError::code), Some("OOM"));
    let error = locks
        .lock("", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.source().is_some_and(<dyn Error>::is::<KeyFault>));
    let error = locks
        .lock("order:7", Duration::ZERO)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.source().is_some_and(<dyn Error>::is::<OptionFault>));
}

/// The guard API rejects the same combinations of options as the attribute.
#[tokio::test]
async fn combining_shared_and_permits_fails_with_an_error_that_names_both() {
    let locks = LockManager::in_memory();
    for request in [
        locks.lock("doc", TTL).shared().permits(3),
        locks.lock("doc", TTL).permits(3).shared(),
    ] {
        let error = request.acquire(OnDrop::Release).await.unwrap_err();
        assert_eq!(error.option_fault(), Some(OptionFault::SharedAndPermits));
    }
    drop(hold(locks.lock("doc", TTL).permits(2).permits(3)).await);
}
