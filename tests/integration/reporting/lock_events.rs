//! The events of acquisitions and releases, and their fields.

use std::collections::BTreeMap;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tests::locks::hold;
use tracing::Level;

use super::work;

#[tokio::test(start_paused = true)]
async fn release_logs_a_debug_event_with_all_fields() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    work(&locks, 7, 2).await.unwrap();

    let event = events
        .wait_for(|event| event.message == "lock released")
        .await;
    assert_eq!(
        (event.level, &*event.target),
        (Level::DEBUG, "lock_runtime")
    );
    let fields: BTreeMap<_, _> = event
        .fields
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    let token = fields["token"];
    assert!(token.ends_with(":trace-9"));
    let share: f64 = fields["share"].parse().unwrap();
    assert!((0.2..0.201).contains(&share));
    assert_eq!(
        fields,
        BTreeMap::from([
            ("key", "lock:order:7"),
            ("template", "order:<id>"),
            ("function", "integration::reporting::work"),
            ("token", token),
            ("tag", "trace-9"),
            ("ttl_ms", "10000"),
            ("held_ms", fields["held_ms"]),
            ("share", fields["share"]),
            ("outcome", "released"),
        ])
    );
    assert!((2_000..2_010).contains(&fields["held_ms"].parse::<u64>().unwrap()));
}

/// Methods with the same name on different types are reported as different functions.
#[tokio::test]
async fn method_is_reported_with_its_type() {
    struct Orders;
    struct Refunds;

    macro_rules! pay {
        ($type:ident) => {
            impl $type {
                #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
                async fn pay(&self, locks: &LockManager, id: u64) -> Result<(), LockError> {
                    Ok(())
                }
            }
        };
    }
    pay!(Orders);
    pay!(Refunds);

    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    Orders.pay(&locks, 1).await.unwrap();
    Refunds.pay(&locks, 2).await.unwrap();
    let function_of = |key| events.for_key(key).events()[0].field("function").to_owned();
    let here = "integration::reporting::lock_events::method_is_reported_with_its_type";
    assert_eq!(
        [function_of("order:1"), function_of("order:2")],
        ["Orders", "Refunds"].map(|name| format!("{here}::{name}::pay"))
    );
}

/// A release that is not awaited is reported like any other release.
#[tokio::test(start_paused = true)]
async fn background_release_is_reported() {
    #[redis_lock(key = "order:<id>", ttl = "10s", manager = locks, release = background)]
    async fn quick(locks: &LockManager, id: u64, seconds: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    quick(&locks, 1, 1).await.unwrap();
    quick(&locks, 2, 11).await.unwrap();
    let outcome = |key: &str| {
        events
            .for_key(key)
            .events()
            .last()
            .map(|event| event.field("outcome").to_owned())
    };
    assert_eq!(outcome("order:1").as_deref(), Some("released"));
    let overrun_events = events.for_key("order:2").events();
    assert!(
        overrun_events
            .iter()
            .any(|event| event.level == Level::WARN && event.field("outcome") == "expired")
    );
}

#[tokio::test(start_paused = true)]
async fn acquisitions_are_reported_by_outcome() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let held = hold(
        locks
            .lock("order:7", Duration::from_mins(1))
            .wait(Duration::ZERO),
    )
    .await;
    let error = work(&locks, 7, 0).await.unwrap_err();
    for part in ["lock:order:7", "order:<id>", "integration::reporting::work"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    assert_eq!(
        (error.key(), error.template()),
        (Some("lock:order:7"), Some("order:<id>"))
    );
    assert_eq!(
        error.function().as_deref(),
        Some("integration::reporting::work")
    );
    drop(held);
    let outcomes: Vec<_> = events
        .events()
        .iter()
        .filter(|event| event.fields.contains_key("wait_ms"))
        .map(|event| (event.level, event.field("outcome").to_owned()))
        .collect();
    assert_eq!(
        outcomes,
        [
            (Level::DEBUG, "granted".to_owned()),
            (Level::DEBUG, "busy".to_owned())
        ]
    );
}
