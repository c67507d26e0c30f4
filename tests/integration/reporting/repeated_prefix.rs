//! A key template that begins with the manager's prefix is rejected if that is the default prefix.
//! With another prefix, it keeps its key and is logged once.

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, OnDrop, Problem, redis_lock};
use tests::events::{Event, Recorder};
use tests::managers::patient_behind_a_proxy;
use tests::proxy::Command;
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
locked!(configured(id): key = "shop:order:<id>");

locked!(corrected(id): key = "order:<id>");
locked!(quoted(id): key = "<'lock:'>order:<id>");
locked!(quoted_configured(id): key = "<'shop:'>order:<id>");
locked!(after_blank(tenant): key = "<tenant>lock:order");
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

#[tokio::test]
async fn default_prefix_is_rejected_without_a_request() {
    let (events, _installed) = Recorder::install();
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    for result in [
        copied(&locks, "7").await,
        first(&locks, "7").await,
        middle(&locks, "7").await,
        each(&locks, "7,8").await,
        copied(&with_prefix("lock:"), "7").await,
    ] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
        assert_eq!(Problem::from(error.clone()).status(), 500);
        for advice in ["Remove", "stop all processes", "<'lock:'>"] {
            assert!(error.to_string().contains(advice), "{error}");
        }
    }
    assert!(!proxy.commands().iter().any(Command::is_about_a_lock));
    let warnings = warnings(&events);
    let outcomes: Vec<_> = warnings
        .iter()
        .map(|event| event.field("outcome"))
        .collect();
    assert_eq!(outcomes, ["invalid_key"; 4]);
}

#[tokio::test]
async fn template_without_the_prefix_excludes_the_old_code() {
    let (server, _proxy, locks) = patient_behind_a_proxy().await;
    server.set_px("lock:order:7", "old code", 60_000).await;
    assert!(corrected(&locks, "7").await.unwrap_err().is_busy());
}

/// The text after an empty value is not the start of the template.
#[tokio::test]
async fn empty_value_is_still_the_fault_of_the_request() {
    let error = after_blank(&LockManager::in_memory(), "").await;
    assert_eq!(Problem::from(error.unwrap_err()).status(), 400);
}

#[tokio::test(start_paused = true)]
async fn chosen_prefix_is_logged_once_and_keeps_its_key() {
    let (events, _installed) = Recorder::install();
    let shop = with_prefix("shop:");
    for _ in 0..2 {
        assert_eq!(configured(&shop, "7").await.unwrap(), "shop:shop:order:7");
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
    let [warning] = &warnings(&events)[..] else {
        panic!("{:?}", events.events());
    };
    assert_eq!(warning.field("outcome"), "repeated_prefix");
    assert_eq!(warning.field("key"), "shop:shop:order:7");
    assert!(warning.field("function").ends_with("::configured"));
    assert!(warning.message.contains("`shop:`"), "{warning}");
}

#[tokio::test]
async fn values_and_quoted_or_other_text_are_accepted() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    for key in [
        quoted(&locks, "7").await,
        whole(&locks, "lock:order:7").await,
        completed(&locks, ":order:7").await,
        started(&locks, "lock").await,
        expression(&locks, "lock:order:7").await,
    ] {
        assert_eq!(key.unwrap(), "lock:lock:order:7");
    }
    expression(&with_prefix("lock"), "7").await.unwrap();
    quoted_configured(&with_prefix("shop:"), "7").await.unwrap();
    for (prefix, key) in [("", "lock:order:7"), ("shop:", "shop:lock:order:7")] {
        assert_eq!(copied(&with_prefix(prefix), "7").await.unwrap(), key);
    }
    similar(&locks, "7").await.unwrap();
    inside(&locks, "7").await.unwrap();
    inside(&with_prefix(""), "7").await.unwrap();
    let guard = locks
        .lock("lock:order:7", Duration::from_secs(30))
        .acquire(OnDrop::Release)
        .await;
    guard.unwrap().release().await;
    assert!(warnings(&events).is_empty(), "{:?}", warnings(&events));
}
