//! The span and the events of acquiring, holding and releasing a lock.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::{self, Recorder};
use tests::process::ran_in_separate_process;
use tracing::Level;

use super::{LEASE, USAGE, assert_event, exercise};

// Usage errors are rate-limited per process, so each test that calls `exercise` runs in a separate
// process.
#[tokio::test]
async fn lock_events_and_the_span_keep_their_names_and_fields() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    tokio::time::pause();
    exercise(&LockManager::in_memory()).await;
    for (outcome, level, common, extra) in [
        ("granted", Level::DEBUG, LEASE, "tag wait_ms"),
        ("busy", Level::DEBUG, LEASE, "tag wait_ms"),
        ("cancelled", Level::DEBUG, LEASE, "wait_ms"),
        ("unavailable", Level::WARN, LEASE, "tag wait_ms error"),
        ("released", Level::DEBUG, LEASE, "tag held_ms share"),
        ("expired", Level::WARN, LEASE, "tag held_ms share"),
        (
            "held_by_other",
            Level::WARN,
            LEASE,
            "tag held_ms share found",
        ),
        // The warning about a body that uses most of its ttl has no `outcome` field.
        ("", Level::INFO, LEASE, "tag held_ms share"),
        ("deadline", Level::WARN, LEASE, "held_ms"),
        ("gone", Level::WARN, LEASE, "held_ms"),
        ("max_hold", Level::WARN, LEASE, "held_ms"),
        (
            "lock_order",
            Level::WARN,
            LEASE,
            "held_template held_function opposite",
        ),
        ("invalid_key", Level::WARN, USAGE, ""),
        ("invalid_option", Level::WARN, USAGE, ""),
        ("not_configured", Level::WARN, USAGE, ""),
        ("reentrant", Level::WARN, USAGE, ""),
    ] {
        assert_event(&events, outcome, level, common, extra).await;
    }
    let span = &events.spans()[0];
    assert_eq!(
        (&*span.name, span.level, &*span.target),
        ("redis_lock", Level::INFO, "lock_runtime")
    );
    for field in [
        "key", "template", "function", "token", "tag", "wait_ms", "outcome",
    ] {
        assert!(
            span.fields.contains_key(field),
            "the span has no field {field}"
        );
    }
}

#[redis_lock(key = name, ttl = "10m", if = is_locked, manager = locks)]
async fn named(locks: &LockManager, name: &'static str, is_locked: bool) -> Result<(), LockError> {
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
        .lock("report", Duration::from_mins(10))
        .run(async { Ok::<_, LockError>(()) })
        .await
        .unwrap();
    assert_event(&events, "granted", Level::DEBUG, LEASE, "wait_ms").await;
    assert_event(&events, "released", Level::DEBUG, LEASE, "held_ms share").await;
    assert_eq!(events.events()[0].field("template"), "(by hand)");
    assert_eq!(events.spans()[0].name, "redis_lock");
}
