//! The event, field values and alert rule that 823177b added. It added no metrics.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, Tls, redis_lock};
use tests::events::Recorder;
use tests::free_port;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tracing::Level;

use super::telemetry_408c863::{LEASE, assert_event};

#[tokio::test]
async fn unverified_tls_keeps_its_event() {
    let (authority, port) = (Authority::new(), free_port());
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let args = files.args(port);
    let mut args: Vec<_> = args.iter().map(String::as_str).collect();
    args.extend(["--tls-auth-clients", "no"]);
    let _server = RedisServer::start_with(&args).await;

    let (events, _installed) = Recorder::install();
    patient()
        .tls(Tls::new().danger_accept_invalid_certs())
        .connect(&format!("rediss://127.0.0.1:{port}"))
        .await
        .unwrap();
    assert_event(&events, "unverified_tls", Level::WARN, "", "").await;
}

#[redis_lock(key = name, ttl = "10m", if = is_locked, manager = locks)]
async fn named(locks: &LockManager, name: &str, is_locked: bool) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn key_expression_is_reported_as_the_template() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    named(&locks, "report", false).await.unwrap();
    assert!(events.events().is_empty() && events.spans().is_empty());

    named(&locks, "report", true).await.unwrap();
    let event = &events.events()[0];
    assert_eq!(
        ["outcome", "key", "template"].map(|name| event.field(name)),
        ["granted", "lock:report", "name"]
    );
}

#[tokio::test]
async fn run_reports_like_the_attribute() {
    let (events, _installed) = Recorder::install();
    LockManager::in_memory()
        .lock("report", Duration::from_secs(600))
        .run(async { Ok::<_, LockError>(()) })
        .await
        .unwrap();
    assert_event(&events, "granted", Level::DEBUG, LEASE, "wait_ms").await;
    assert_event(&events, "released", Level::DEBUG, LEASE, "held_ms share").await;
    assert_eq!(events.events()[0].field("template"), "(by hand)");
    assert_eq!(events.spans()[0].name, "redis_lock");
}

/// Renaming an alert would break the routing and silencing rules of users.
#[test]
fn alert_rules_keep_their_names() {
    let rules = include_str!("../../../lock-runtime/monitoring/prometheus-rules.yml");
    for name in [
        "RedisLockUnavailable",
        "RedisLockNeverAvailable",
        "RedisLockOverrun",
        "RedisLockReleaseUnknown",
        "RedisLockLost",
        "RedisLockMistake",
        "RedisLockTtlTight",
        "RedisLockContended",
        "RedisLockHeldForLong",
        "RedisLockWaitedForLong",
        "RedisLockThreadFailed",
    ] {
        let line = format!("alert: {name}\n");
        assert!(rules.contains(&line), "the rule {name} is missing");
    }
}
