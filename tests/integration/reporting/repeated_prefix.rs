//! A key template that begins with the manager's prefix keeps its key, and is logged once.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::{Event, Recorder};
use tracing::Level;

/// Defines a function that returns the keys that it has locked.
macro_rules! locked {
    ($name:ident($value:ident): $($keys:tt)*) => {
        #[redis_lock($($keys)*, ttl = "30s", manager = locks, lease = lease)]
        async fn $name(locks: &LockManager, $value: &str) -> Result<String, LockError> {
            Ok(lease.keys().collect::<Vec<_>>().join(" "))
        }
    };
}

locked!(copied(id): key = "lock:order:<id>");
locked!(first(id): key = "lock:a:<id>", key = "b", key = "z");
locked!(middle(id): key = "a", key = "lock:b:<id>", key = "z");
locked!(each(ids): key = "a", key = "lock:c:<id>", for id in ids.split(','));
locked!(quoted(id): key = "lo<'ck:'>order:<id>");
locked!(configured(id): key = "shop:order:<id>");

locked!(similar(id): key = "locker:<id>");
locked!(inside(id): key = "order:lock:<id>");
locked!(whole(name): key = "<name>", verbatim);
locked!(completed(end): key = "lock<end>", verbatim);
locked!(started(kind): key = "<kind>:order:7");
locked!(expression(lock_name): key = lock_name);

fn warnings(recorder: &Recorder) -> Vec<Event> {
    let mut events = recorder.events();
    events.retain(|event| event.level == Level::WARN);
    events
}

fn with_prefix(prefix: &str) -> LockManager {
    LockManager::builder().prefix(prefix).build_in_memory()
}

#[tokio::test(start_paused = true)]
async fn each_function_is_logged_once_and_keeps_its_key() {
    let (events, _installed) = Recorder::install();
    let (locks, shop) = (LockManager::in_memory(), with_prefix("shop:"));
    for _ in 0..2 {
        assert_eq!(copied(&locks, "7").await.unwrap(), "lock:lock:order:7");
        first(&locks, "7").await.unwrap();
        middle(&locks, "7").await.unwrap();
        each(&locks, "7,8").await.unwrap();
        quoted(&locks, "7").await.unwrap();
        assert_eq!(configured(&shop, "7").await.unwrap(), "shop:shop:order:7");
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
    let warnings = warnings(&events);
    let functions = warnings.iter().map(|event| {
        assert_eq!(event.field("outcome"), "repeated_prefix");
        event.field("function").rsplit("::").next().unwrap()
    });
    let expected = ["copied", "first", "middle", "each", "quoted", "configured"];
    assert_eq!(functions.collect::<Vec<_>>(), expected);
    assert_eq!(warnings[0].field("key"), "lock:lock:order:7");
    assert!(warnings[5].message.contains("`shop:`"), "{}", warnings[5]);
}

#[tokio::test]
async fn values_and_other_text_are_not_logged() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    for key in [
        whole(&locks, "lock:order:7").await,
        completed(&locks, ":order:7").await,
        started(&locks, "lock").await,
        expression(&locks, "lock:order:7").await,
    ] {
        assert_eq!(key.unwrap(), "lock:lock:order:7");
    }
    expression(&with_prefix("lock"), "7").await.unwrap();
    similar(&locks, "7").await.unwrap();
    inside(&locks, "7").await.unwrap();
    inside(&with_prefix(""), "7").await.unwrap();
    let guard = locks.lock("lock:order:7", Duration::from_secs(30)).await;
    guard.unwrap().release().await;
    assert!(warnings(&events).is_empty(), "{:?}", warnings(&events));
}
