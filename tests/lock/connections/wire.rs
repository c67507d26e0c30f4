//! The commands that are sent to Redis.

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::PATIENCE;
use tests::locks::hold;
use tests::managers::patient;
use tests::monitor::{Executed, Monitor};
use tests::server::RedisServer;

#[redis_lock(key = "order:<order_id>", ttl = "30s", manager = locks, lease = lock)]
async fn pay_order(locks: &LockManager, order_id: u64) -> Result<String, LockError> {
    Ok(lock.token().to_owned())
}

#[redis_lock(key = "order:<order_id>", ttl = "30s", manager = locks, lease = lock, release = background)]
async fn pay_order_quickly(locks: &LockManager, order_id: u64) -> Result<String, LockError> {
    Ok(lock.token().to_owned())
}

fn words(commands: &[Executed]) -> Vec<String> {
    commands.iter().map(ToString::to_string).collect()
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn uncontended_call_sends_one_set_and_one_evalsha() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let monitor = Monitor::attach(&server);
    monitor.settled().await;
    drop(monitor.take());

    let token = pay_order(&locks, 123).await.unwrap();

    let wire = monitor.wire().await;
    let wire = words(&wire);
    assert_eq!(wire.len(), 2, "{wire:#?}");
    assert_eq!(wire[0], format!("SET lock:order:123 {token} NX PX 30000"));
    let release: Vec<_> = wire[1].split(' ').collect();
    assert_eq!(
        release[0], "EVALSHA",
        "the handshake should have loaded the script"
    );
    assert_eq!(release[2..], ["1", "lock:order:123", &token]);
}

/// With `release = background`, the release still costs one command. The background thread sends a
/// second one only if the caller's thread stalls for several milliseconds (guarantee 5).
#[tokio::test]
async fn background_release_costs_no_extra_command() {
    const CALLS: u64 = 50;
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let monitor = Monitor::attach(&server);
    monitor.settled().await;
    drop(monitor.take());

    for order_id in 0..CALLS {
        pay_order_quickly(&locks, order_id).await.unwrap();
    }
    locks.shutdown(PATIENCE).await.unwrap();

    let wire = monitor.wire().await;
    let cost = |order_id| {
        let key = format!("lock:order:{order_id}");
        let sent = wire.iter().filter(|command| command.args.contains(&key));
        let (own, others): (Vec<_>, Vec<_>) =
            sent.partition(|command| command.client == wire[0].client);
        assert_eq!(own.len(), 2, "{own:#?}");
        own.len() + others.len()
    };
    let costs: Vec<_> = (0..CALLS).map(cost).collect();
    assert!(
        costs.iter().filter(|cost| **cost > 2).count() < costs.len() / 2,
        "{costs:?}"
    );
    assert_eq!(server.keys("*").await, [] as [std::string::String; 0]);
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn call_without_wait_on_a_held_lock_sends_only_one_set_command() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server
        .set_px("lock:order:123", "another holder", 60_000)
        .await;
    let monitor = Monitor::attach(&server);
    monitor.settled().await;
    drop(monitor.take());

    let error = pay_order(&locks, 123).await.unwrap_err();
    assert!(error.is_busy() && error.holder().is_none() && !error.is_done());

    let wire = words(&monitor.wire().await);
    assert_eq!(wire.len(), 1, "{wire:#?}");
    assert!(wire[0].starts_with("SET lock:order:123 "), "{wire:#?}");
    assert_eq!(
        server.get("lock:order:123").await.as_deref(),
        Some("another holder")
    );
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn invalid_key_sends_no_command() {
    #[redis_lock(key = "user:<name>", ttl = "30s", manager = locks)]
    async fn rename(locks: &LockManager, name: &str) -> Result<(), LockError> {
        Ok(())
    }
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let monitor = Monitor::attach(&server);
    monitor.settled().await;
    drop(monitor.take());

    for name in ["", &"n".repeat(1024)] {
        let error = rename(&locks, name).await.unwrap_err();
        assert!(error.kind() == LockErrorKind::InvalidKey, "{error}");
    }
    assert_eq!(words(&monitor.wire().await), Vec::<String>::new());
}

/// Scripts are uploaded again after `SCRIPT FLUSH` or a restart has removed them (guarantee 9).
#[tokio::test]
async fn scripts_are_reloaded_after_script_flush() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server.script_flush().await;
    let guard = hold(locks.lock("order:1", Duration::from_secs(30))).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert!(!server.exists("lock:order:1").await);

    let guard = hold(locks.lock("order:1", Duration::from_secs(30))).await;
    server.script_flush().await;
    guard.extend(Duration::from_secs(90)).await.unwrap();
    assert!(server.pttl("lock:order:1").await > 80_000);
    server.script_flush().await;
    drop(guard);
    locks.shutdown(Duration::from_secs(5)).await.unwrap();
    assert!(!server.exists("lock:order:1").await);
}

/// Covers guarantee 2 (ownership).
#[tokio::test]
async fn lock_value_consists_of_the_owner_a_uuid_and_the_tag() {
    #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks, tag = format_args!("trace {}", id + 1), lease = lock)]
    async fn tagged(
        locks: &LockManager,
        id: u64,
        server: &RedisServer,
    ) -> Result<(String, Option<String>), LockError> {
        Ok((lock.token().to_owned(), server.get("mine:order:7").await))
    }
    let server = RedisServer::start().await;
    let locks = patient()
        .prefix("mine:")
        .owner("orders-7f9c")
        .connect(&server.url())
        .await
        .unwrap();

    let (token, value) = tagged(&locks, 7, &server).await.unwrap();

    assert_eq!(value.as_deref(), Some(&*token));
    let parts: Vec<_> = token.split(':').collect();
    assert_eq!(
        (parts[0], parts[1].len(), parts[2]),
        ("orders-7f9c", 36, "trace%208")
    );
}

/// Covers guarantee 2 (ownership).
#[tokio::test]
async fn extend_never_shortens_the_lease_or_recreates_a_deleted_key() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let guard = hold(locks.lock("order:1", Duration::from_secs(30))).await;

    guard.extend(Duration::from_secs(10)).await.unwrap();
    assert!(server.pttl("lock:order:1").await > 25_000, "not shortened");
    guard.extend(Duration::from_mins(1)).await.unwrap();
    assert!(server.pttl("lock:order:1").await > 55_000);
    assert!(guard.remaining() > Duration::from_secs(55));

    server.del("lock:order:1").await;
    let error = guard.extend(Duration::from_mins(1)).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Lost, "{error}");
    assert!(guard.is_lost());
    assert!(!server.exists("lock:order:1").await, "not re-created");

    server
        .set_px("lock:order:1", "another holder", 60_000)
        .await;
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some("another holder")
    );
}

/// If the key holds a list instead of a string, the manager treats it as another client's lock
/// (guarantee 2, guarantee 4).
#[tokio::test]
async fn non_string_key_is_busy_and_left_unchanged() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let _: i64 = server.call(&["RPUSH", "lock:order:1", "a list"]).await;
    assert!(
        locks
            .lock("order:1", Duration::from_secs(30))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );

    server.del("lock:order:1").await;
    let guard = hold(locks.lock("order:1", Duration::from_secs(30))).await;
    server.del("lock:order:1").await;
    let _: i64 = server.call(&["RPUSH", "lock:order:1", "a list"]).await;
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert!(server.exists("lock:order:1").await);
}
