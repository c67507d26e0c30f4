//! A nested call with `hold_at_least` retains every key of its lease, and warns if it has not
//! requested all of them.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tracing::Level;

use crate::support::{TTL, expect_busy, lock_exclusive};

const SHOPS: [&str; 3] = ["shop:1", "shop:2", "shop:3"];

#[redis_lock(key = "shop:<id>", ttl = "30s", hold_at_least = "20s", manager = locks)]
async fn report(locks: &LockManager, id: u8) -> Result<u8, LockError> {
    Ok(id)
}

#[tokio::test(start_paused = true)]
async fn retaining_the_other_keys_of_a_batch_is_logged_once_a_minute() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let warnings = || {
        let mut events = events.events();
        events.retain(|event| event.level == Level::WARN);
        events
    };

    // The first has no other key, and the second retains its keys itself.
    for batch in [
        locks.lock("shop:1", TTL),
        locks.lock_all(SHOPS, TTL).hold_after_ok(TTL),
    ] {
        batch.run(report(&locks, 1)).await.unwrap();
        tokio::time::sleep(TTL * 2).await;
    }
    assert!(warnings().is_empty(), "{:?}", warnings());

    for id in [1, 2, 3] {
        let batch = locks.lock_all(SHOPS, TTL);
        assert_eq!(batch.run(report(&locks, id)).await.unwrap(), id);
        for shop in SHOPS {
            expect_busy(lock_exclusive(&locks, shop).await);
        }
        tokio::time::sleep(Duration::from_secs(40)).await;
    }
    let warnings = warnings();
    let fields = warnings
        .iter()
        .map(|event| ["outcome", "key", "repeated"].map(|name| event.field(name)));
    assert_eq!(
        fields.collect::<Vec<_>>(),
        [
            ["other_keys_retained", "lock:shop:1", "0"],
            ["other_keys_retained", "lock:shop:3", "1"]
        ]
    );
    assert!(warnings[0].field("function").ends_with("::report"));
    assert!(warnings[0].field("held_function").contains(file!()));
}

#[tokio::test(start_paused = true)]
async fn warning_is_logged_only_if_the_nested_call_prolongs_the_retention() {
    #[redis_lock(key = "shop:2", ttl = "30s", hold_at_least = "20s", manager = locks)]
    async fn audit(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let (events, _installed) = Recorder::install();
    // The caller's retention, the time before the nested call, and the number of warnings.
    for (retention, delay, warnings) in [(60, 0, 0), (20, 0, 0), (25, 10, 1)] {
        let locks = LockManager::in_memory();
        let batch = locks.lock_all(SHOPS, TTL * 2);
        let batch = batch.hold_at_least(Duration::from_secs(retention));
        let body = async {
            tokio::time::sleep(Duration::from_secs(delay)).await;
            audit(&locks).await
        };
        batch.run(body).await.unwrap();
        let mut events = events.events();
        events.retain(|event| event.field("outcome") == "other_keys_retained");
        assert_eq!(events.len(), warnings, "{retention} s");
    }
}
