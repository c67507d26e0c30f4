//! A key that begins with the manager's prefix is rejected if that is the default prefix. With
//! another prefix, it is locked and logged once.

use std::time::Duration;

use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, LockRequest, OnDrop, Problem, redis_lock,
};
use tests::events::{Event, Recorder};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::Command;
use tracing::Level;

const TTL: Duration = Duration::from_secs(30);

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

locked!(expression(lock_name): key = Key::verbatim(lock_name));
locked!(formatted(id): key = Key::verbatim(format!("lock:order:{id}")));
locked!(beside_a_template(name): key = "a", key = Key::verbatim(name));
locked!(each_expression(names): key = Key::verbatim(name), for name in names.split(','));

/// Returns the keys that a request has locked.
async fn keys_of(request: LockRequest) -> Result<String, LockError> {
    let keys = request.run_with_lease(async |lease| lease.keys().collect::<Vec<_>>().join(" "));
    keys.await
}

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
async fn default_prefix_is_rejected_in_a_key_without_a_template() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let request = || locks.lock("lock:order:7", TTL);
    let among = |others: [&str; 2]| {
        locks.lock_all(
            [others[0], "lock:order:7", others[1]].map(Key::verbatim),
            TTL,
        )
    };
    for result in [
        formatted(&locks, "7").await,
        beside_a_template(&locks, "lock:order:7").await,
        each_expression(&locks, "a,lock:order:7,z").await,
        request().run(async { Ok(String::new()) }).await,
        request()
            .acquire(OnDrop::Release)
            .await
            .map(|it| it.key().to_owned()),
        keys_of(request()).await,
        keys_of(among(["y", "z"])).await,
        keys_of(among(["a", "z"])).await,
        keys_of(among(["a", "b"])).await,
    ] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
        assert_eq!(error.key(), Some("lock:lock:order:7"));
        assert_eq!(Problem::from(error.clone()).status(), 500);
        let message = error.to_string();
        for advice in ["Remove", "stop all processes", r#"`.prefix("")`"#] {
            assert!(message.contains(advice), "{message}");
        }
        // Outside a template, the quotes would become part of the key.
        assert!(!message.contains("<'lock:'>"), "{message}");
    }
    assert!(!proxy.commands().iter().any(Command::is_about_a_lock));
}

#[tokio::test]
async fn key_without_the_prefix_excludes_the_old_code() {
    let (server, _proxy, locks) = patient_behind_a_proxy().await;
    server.set_px("lock:order:7", "old code", 60_000).await;
    for result in [
        corrected(&locks, "7").await,
        expression(&locks, "order:7").await,
        keys_of(locks.lock("order:7", TTL)).await,
        keys_of(locks.lock_all(["a", "order:7"], TTL)).await,
    ] {
        assert!(result.unwrap_err().is_busy());
    }
}

#[tokio::test]
async fn second_manager_without_a_prefix_keeps_the_key() {
    let (events, _installed) = Recorder::install();
    let (server, _proxy, locks) = patient_behind_a_proxy().await;
    let second = patient().prefix("").connect(&server.url()).await.unwrap();
    let doubled = "lock:lock:order:7";
    assert_eq!(expression(&second, doubled).await.unwrap(), doubled);
    let several = second.lock_all(["lock:cart:1", doubled], TTL);
    let results = several.run_with_lease(async |_| {
        [
            quoted(&locks, "7").await,
            expression(&locks, "cart:1").await,
        ]
    });
    for result in results.await.unwrap() {
        assert!(result.unwrap_err().is_busy());
    }
    let is_repeated = |event: &Event| event.field("outcome") == "repeated_prefix";
    assert!(!events.events().iter().any(is_repeated));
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
        tokio::time::sleep(Duration::from_hours(1)).await;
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
async fn chosen_prefix_is_logged_for_a_key_without_a_template() {
    let (events, _installed) = Recorder::install();
    let shop = with_prefix("shop:");
    for _ in 0..2 {
        expression(&shop, "shop:a").await.unwrap();
        keys_of(shop.lock("shop:b", TTL)).await.unwrap();
        keys_of(shop.lock_all(["a", "shop:c"], TTL)).await.unwrap();
    }
    let warnings = warnings(&events);
    let keys: Vec<_> = warnings.iter().map(|event| event.field("key")).collect();
    assert_eq!(keys, ["shop:shop:a", "shop:shop:b", "shop:shop:c"]);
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
    for key in ["lock", "locker:7", "order:lock:7"] {
        expression(&locks, key).await.unwrap();
        keys_of(locks.lock(key, TTL)).await.unwrap();
    }
    formatted(&with_prefix("shop:"), "7").await.unwrap();
    assert!(warnings(&events).is_empty(), "{:?}", warnings(&events));
}
