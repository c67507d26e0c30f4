//! The released events, span, metrics and alert rules. The tests trigger events and metrics through
//! the public API, and match them by name.
//!
//! Two events need a slow or invasive setup and are checked elsewhere: `still_held` in
//! `reporting/warnings.rs`, and `no_thread` with `redis_lock_thread_failures_total` in
//! `tests/lock/lifecycle/background.rs`.

mod alert_rules;
mod cancellation_events;
mod lock_events;
mod metric_names;
mod server_events;

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::events::{Event, Recorder};
use tests::locks::hold;
use tokio::time::{sleep, timeout};
use tracing::Level;

const TTL: Duration = Duration::from_secs(10);
/// The fields of every event about one acquisition.
const LEASE: &str = "key template function token ttl_ms";
/// The fields of every event about a usage error.
const USAGE: &str = "key template function repeated error";

/// Waits for an event with this outcome, level and space-separated field names.
async fn assert_event(events: &Recorder, outcome: &str, level: Level, common: &str, extra: &str) {
    let has_fields = |event: &Event| {
        common
            .split_whitespace()
            .chain(extra.split_whitespace())
            .all(|name| event.fields.contains_key(name))
    };
    println!("expecting {level} {outcome:?} with the fields {common} {extra}");
    let event = events
        .wait_for(|event| event.field("outcome") == outcome && has_fields(event))
        .await;
    assert_eq!(
        (event.level, &*event.target),
        (level, "lock_runtime"),
        "{event}"
    );
}

#[redis_lock(key = "order:<id>", ttl = "10s", wait = "1s", tag = "trace", manager = locks)]
async fn work(
    locks: &LockManager,
    id: &str,
    body: impl Future<Output = ()>,
) -> Result<(), LockError> {
    body.await;
    Ok(())
}

#[redis_lock(key = "stock", ttl = "10s", wait = "1s", manager = locks)]
async fn stock(locks: &LockManager, body: impl Future<Output = ()>) -> Result<(), LockError> {
    body.await;
    Ok(())
}

#[redis_lock(key = "order:<id>", ttl = "10s", shared, manager = locks)]
async fn read(
    locks: &LockManager,
    id: &str,
    body: impl Future<Output = ()>,
) -> Result<(), LockError> {
    body.await;
    Ok(())
}

#[redis_lock(key = "slow", ttl = "10s", on_lost = cancel, manager = locks)]
async fn overrun(locks: &LockManager) -> Result<(), LockError> {
    sleep(TTL * 2).await;
    Ok(())
}

#[redis_lock(key = "order", ttl = "10s")]
async fn without_manager() -> Result<(), LockError> {
    Ok(())
}

/// Triggers every outcome that the in-memory backend can produce. Needs a paused clock.
async fn exercise(locks: &LockManager) {
    let faults = locks.faults().unwrap();
    work(locks, "tight", sleep(TTL * 9 / 10)).await.unwrap();
    work(locks, "expired", sleep(TTL * 2)).await.unwrap();
    work(locks, "taken", async {
        faults.give_to("order:taken", "other", TTL * 100);
    })
    .await
    .unwrap();
    work(locks, "taken", async {}).await.unwrap_err();
    timeout(
        TTL,
        locks
            .lock("order:taken", TTL)
            .wait(TTL * 2)
            .acquire(OnDrop::Release),
    )
    .await
    .unwrap_err();
    overrun(locks).await.unwrap_err();
    hold(locks.lock("limited", TTL).max_hold(TTL * 2))
        .await
        .lost()
        .await;
    let deleted = hold(locks.lock("deleted", TTL)).await;
    assert!(faults.take_away("deleted"));
    deleted.lost().await;

    work(locks, "", async {}).await.unwrap_err();
    locks
        .lock("order", Duration::ZERO)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    without_manager().await.unwrap_err();
    read(locks, "1", async {
        drop(work(locks, "1", async {}).await.unwrap_err());
    })
    .await
    .unwrap();
    work(locks, "2", async { stock(locks, async {}).await.unwrap() })
        .await
        .unwrap();
    stock(locks, async { work(locks, "2", async {}).await.unwrap() })
        .await
        .unwrap();

    faults.go_down();
    work(locks, "3", async {}).await.unwrap_err();
    faults.recover();
}
