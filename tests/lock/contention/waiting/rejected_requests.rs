//! Redis may reject one caller's request and accept the next one's.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, StoreErrorKind};
use tests::PATIENCE;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;

use super::{TTL, Waiter, spawn_waiter, take};

/// Queues three ordinary waiters behind the request `first`, which Redis rejects. Returns the
/// error of `first` and the three waiters.
async fn queue_behind_rejected(
    locks: &LockManager,
    first: lock_runtime::LockRequest,
) -> (LockError, Vec<Waiter>) {
    let held = take(locks).await.unwrap();
    let first = tokio::spawn(first.acquire(OnDrop::Release));
    tokio::task::yield_now().await;
    let others = (0..3).map(|_| spawn_waiter(locks, PATIENCE)).collect();
    tokio::task::yield_now().await;
    held.release().await;
    (
        first
            .await
            .unwrap()
            .expect_err("Redis rejects the first caller"),
        others,
    )
}

async fn assert_all_served(others: Vec<Waiter>) {
    for other in others {
        other
            .await
            .unwrap()
            .expect("Redis accepts the other callers")
            .0
            .release()
            .await;
    }
}

fn assert_rejected(error: &LockError, code: &str) {
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::Refused, "{error}");
    assert!(cause.to_string().contains(code), "{error}");
}

/// The ACL user may lock, but may not access fencing counters (guarantee 4).
#[tokio::test]
async fn acl_that_denies_fencing_counters_fails_only_the_fenced_caller() {
    let server = RedisServer::start().await;
    let _: String = server
        .call(&["ACL", "SETUSER", "svc", "on", ">pw", "~lock:*", "+@all"])
        .await;
    let locks = patient()
        .connect(&server.url_with("svc", "pw"))
        .await
        .unwrap();
    let fenced = locks.lock("order:1", TTL).wait(PATIENCE).fenced();
    let (error, others) = queue_behind_rejected(&locks, fenced).await;
    assert_rejected(&error, "NOPERM");
    assert_all_served(others).await;
}

/// An `OOM` or `NOPERM` reply applies to one request, so it does not fail the
/// waiters behind the rejected caller (guarantee 4).
#[tokio::test]
async fn rejection_fails_only_the_rejected_caller() {
    for refusal in [
        "OOM command not allowed when used memory > 'maxmemory'.",
        "NOPERM User svc has no permissions to access one of the keys used as arguments",
    ] {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        let is_first = |arg: &Vec<u8>| arg.ends_with(b":the-first");
        proxy.every_where(
            move |command| command.args.iter().any(is_first),
            Fault::error(refusal),
        );
        let first = locks.lock("order:1", TTL).wait(PATIENCE).tag("the-first");
        let (error, others) = queue_behind_rejected(&locks, first).await;
        assert_rejected(&error, refusal.split(' ').next().unwrap());
        assert_all_served(others).await;
    }
}

/// Each waiter sends a request and receives the error from Redis (guarantee 4).
#[tokio::test]
async fn every_waiter_gets_its_own_rejection() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let held = take(&locks).await.unwrap();
    let waiters: Vec<_> = (0..500)
        .map(|_| spawn_waiter(&locks, Duration::from_mins(1)))
        .collect();
    tokio::task::yield_now().await;
    let refusal = Fault::error("OOM command not allowed when used memory > 'maxmemory'.");
    proxy.every_where(
        |command| command.args.iter().any(|arg| arg == b"NX"),
        refusal.clone(),
    );
    proxy.every_where(
        |command| command.is("EVALSHA") && command.args.len() > 6,
        refusal,
    );
    held.release().await;
    for waiter in waiters {
        assert_rejected(&waiter.await.unwrap().unwrap_err(), "OOM");
    }
}
