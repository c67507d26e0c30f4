//! `lock_key!` and `Key`: the same template names the same lock everywhere (guarantee 1).

#![cfg_attr(snapshot_compiler, deny(warnings))]

use std::borrow::Cow;
use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{
    IntoKey, Key, KeyFault, LockError, LockErrorKind, LockManager, LockRequest, OnDrop, Problem,
    ReleaseOutcome, lock_key, redis_lock,
};
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};
use serde_json::{Value, json};
use tests::calls::{is_send, run_with_keys};
use tests::locks::hold;
use tokio::runtime::Builder;
use tokio::time::sleep;

use super::templates::uniqueness::text;

pub(crate) const TTL: Duration = Duration::from_secs(30);
const REGION: &str = "eu/west";

/// The keys that a call has locked, or the key and the fault in its error.
pub(crate) type Outcome = Result<Vec<String>, (String, Option<KeyFault>)>;

/// The output of a body that returns its keys.
pub(crate) type Locked = Result<Vec<String>, LockError>;

pub(crate) fn outcome(result: Locked) -> Outcome {
    result.map_err(|error| {
        assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
        (error.key().unwrap().to_owned(), error.key_fault())
    })
}

pub(crate) async fn keys_of(request: LockRequest) -> Locked {
    request
        .run_with_lease(async |lease| lease.keys().map(str::to_owned).collect())
        .await
}

/// Runs a seeded property test, each case with the same in-memory manager.
pub(crate) fn for_all<S: Strategy>(
    values: &S,
    test: impl AsyncFn(&LockManager, S::Value) -> Result<(), TestCaseError>,
) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let locks = LockManager::in_memory();
    let mut runner = TestRunner::new(ProptestConfig {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let outcome = runner.run(values, move |value| runtime.block_on(test(&locks, value)));
    outcome.unwrap();
}

#[derive(Debug)]
struct Values {
    a: String,
    b: Option<String>,
    json: Value,
    set: HashSet<u8>,
}

#[redis_lock(key = key, ttl = TTL, manager = locks, lease = lease)]
async fn with_key(locks: &LockManager, key: &Key) -> Locked {
    Ok(lease.keys().map(str::to_owned).collect())
}

/// Asserts that the attribute's template and all uses of the macro's key have the same outcome.
macro_rules! compare {
    ($locks:ident, $values:ident: $($template:literal)*) => {$({
        #[redis_lock(key = $template, ttl = TTL, manager = locks, lease = lease)]
        async fn attribute(locks: &LockManager, $values: &Values) -> Locked {
            Ok(lease.keys().map(str::to_owned).collect())
        }

        let expected = outcome(attribute($locks, &$values).await);
        let key = lock_key!($template);
        for found in all_uses($locks, &key).await {
            prop_assert_eq!(&found, &expected, "{}", $template);
        }
        if let Ok(keys) = expected {
            prop_assert_eq!(keys, [format!("lock:{}", key.as_str().unwrap())]);
        }
    })*};
}

async fn all_uses(locks: &LockManager, key: &Key) -> [Outcome; 4] {
    [
        with_key(locks, key).await,
        keys_of(locks.lock(key, TTL)).await,
        keys_of(locks.lock(key.clone(), TTL)).await,
        keys_of(locks.lock_all([key, key], TTL)).await,
    ]
    .map(outcome)
}

/// The unit tests of the macro show that both generate the same code for random templates.
#[test]
fn attribute_and_macro_give_the_same_key_or_the_same_error() {
    let word = prop_oneof![4 => text(), 1 => Just("lock:a".to_owned())];
    for_all(&(word, prop::option::of(text())), async |locks, (a, b)| {
        let (json, set) = (json!({"id": b}), HashSet::new());
        let v = Values { a, b, json, set };
        compare! { locks, v:
            "<v.a>"
            "stock:<v.a>"
            "{<v.a>}:<v.b:?>/<REGION>"
            "<v.a:?>:<v.b:#?>"
            "<v.a:*^6.3>:<v.a.len():04x>"
            "coupon:<v.a.trim().to_lowercase()>"
            r#"event:<v.json["id"]>"#
            "<<a>>:<'{id}#id'>:<v.a>"
            "lock:<v.a>"
            "<'lock:'><v.a>"
            "<v.a>:<v.set:?>"
        }
        Ok(())
    });
}

fn stock(sku: &str) -> Key {
    lock_key!("stock:<sku>")
}

#[tokio::test]
async fn block_excludes_a_template_and_an_expression() {
    #[redis_lock(key = "stock:<sku>", ttl = TTL, manager = locks)]
    async fn template(locks: &LockManager, sku: &str) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = stock(sku), ttl = TTL, manager = locks)]
    async fn function(locks: &LockManager, sku: &str) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = lock_key!("stock:<sku>"), for sku in skus, ttl = TTL, manager = locks)]
    async fn inline(locks: &LockManager, skus: &[&str]) -> Result<(), LockError> {
        Ok(())
    }

    let server = tests::server::RedisServer::start().await;
    let connect = async || {
        tests::managers::patient()
            .connect(&server.url())
            .await
            .unwrap()
    };
    let (locks, other) = (connect().await, connect().await);
    for sku in ["TEE/M", "Blue Shirt", "2027-01-08T10:30:00Z"] {
        let guard = other.lock(stock(sku), TTL).acquire(OnDrop::Release);
        let guard = guard.await.unwrap();
        assert!(template(&locks, sku).await.unwrap_err().is_busy());
        assert!(function(&locks, sku).await.unwrap_err().is_busy());
        assert!(inline(&locks, &["a", sku]).await.unwrap_err().is_busy());

        let found = locks.inspect(stock(sku)).await.unwrap().unwrap();
        assert_eq!(found.key, guard.key());
        assert!(locks.remove(stock(sku), &guard.detach()).await.unwrap());
        template(&locks, sku).await.unwrap();
    }
}

#[test]
fn placeholders_borrow_anything_in_scope() {
    struct Shop<const N: usize> {
        name: String,
    }

    impl<const N: usize> Shop<N> {
        const KIND: &str = "shop";

        fn key(&self) -> Key {
            lock_key!("<Self::KIND>:<self.name>:<N>:<self::REGION>")
        }
    }

    macro_rules! in_a_macro {
        ($template:literal) => {{
            let key = "inner";
            (lock_key!("<key>"), lock_key!($template))
        }};
    }

    let shop = Shop::<3> { name: "a b".into() };
    assert_eq!(shop.key().as_str().unwrap(), "shop:a%20b:3:eu%2Fwest");

    let (key, redis_lock_key, r#type) = (String::from("outer"), 1, 2);
    let found = lock_key!("<key>:<redis_lock_key>:<type>:<key.len()>",);
    assert_eq!(found.as_str().unwrap(), "outer:1:2:5");
    let (inner, outer) = in_a_macro!("<key>");
    assert_eq!([inner, outer], ["inner", "outer"].map(Key::verbatim));
    drop(key);
}

#[test]
fn key_expression_does_not_move_a_stored_key() {
    struct Job {
        key: Key,
    }

    #[redis_lock(key = job.key, key = keys[0], key = *boxed, key = name, for name in names, ttl = TTL)]
    async fn run(
        job: &Job,
        keys: &[Key],
        boxed: Arc<Key>,
        names: &[&'static str],
    ) -> Result<String, LockError> {
        Ok([job.key.as_str()?, keys[0].as_str()?, boxed.as_str()?].join(" "))
    }

    let [a, b, c] = ["a", "b", "c"].map(Key::verbatim);
    let (text, _) = run_with_keys(run(&Job { key: a }, &[b], Arc::new(c), &["d"]));
    assert_eq!(text.unwrap(), "a b c");
}

#[test]
fn body_can_name_a_parameter_only_in_the_macro() {
    #[redis_lock(key = "shop", ttl = TTL, on_cancel = finish)]
    async fn key_of(id: String, mut n: u8) -> Result<Key, LockError> {
        n += 1;
        Ok(lock_key!("<id>:<n>"))
    }

    let (key, _) = run_with_keys(is_send(key_of("a".into(), 1)));
    assert_eq!(key.unwrap().as_str().unwrap(), "a:2");
}

#[tokio::test]
async fn constant_with_a_placeholder_is_an_invalid_key() {
    const TEXT: &str = "wallet:<id>";

    #[redis_lock(key = name, ttl = TTL, manager = locks, lease = lease)]
    async fn constant(locks: &LockManager, name: &'static str) -> Locked {
        Ok(lease.keys().map(str::to_owned).collect())
    }

    #[redis_lock(key = Key::verbatim(TEXT), ttl = TTL, manager = locks, lease = lease)]
    async fn on_purpose(locks: &LockManager) -> Locked {
        Ok(lease.keys().map(str::to_owned).collect())
    }

    let locks = LockManager::in_memory();
    let all_uses = async |name: &'static str| {
        [
            constant(&locks, name).await,
            keys_of(locks.lock(name, TTL)).await,
            keys_of(locks.lock_all([name, name], TTL)).await,
        ]
    };
    for name in [
        "wallet:<id>",
        "<self.id>",
        "a<7:< _id >",
        "a:<id:08>",
        "a:<ids[0]>",
        "a:<r#type>",
        "a:<::config::REGION>",
        "城市:<名字>",
    ] {
        for result in all_uses(name).await {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{name}");
            assert!(error.to_string().contains("-> Key { lock_key!("), "{error}");
            assert_eq!(Problem::from(error).status(), 500);
        }
    }
    for name in [
        "a<b",
        "a>b",
        "<>",
        "<7>",
        "a -> b",
        "<ann.lee@example.com>",
        "{jobs}:a",
    ] {
        for result in all_uses(name).await {
            assert_eq!(result.unwrap(), [format!("lock:{name}")]);
        }
    }
    assert_eq!(on_purpose(&locks).await.unwrap(), ["lock:wallet:<id>"]);
}

/// The text before the fault, `stock:`, is a valid key that all invalid values would share.
#[test]
fn invalid_key_never_names_another_lock() {
    let unordered = HashSet::from([1]);
    for (invalid, fault) in [
        (stock(""), KeyFault::EmptyPlaceholder("sku")),
        (stock(&"v".repeat(2000)), KeyFault::TooLong),
        (
            lock_key!("stock:<unordered:?>"),
            KeyFault::Unordered("unordered"),
        ),
        (Key::verbatim(""), KeyFault::Empty),
    ] {
        let error = invalid.as_str().unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::InvalidKey);
        assert_eq!(error.key_fault().as_ref(), Some(&fault));
        assert!(error.to_string().len() < 400, "{error}");
        assert_ne!(invalid, Key::verbatim("stock:"));

        let printed = format!("{invalid:?}");
        assert!(
            printed.contains(&fault.to_string()) && printed.len() < 200,
            "{printed}"
        );

        let tuple = (7, &invalid);
        for derived in [
            lock_key!("a:<invalid.as_str().unwrap_or_default()>"),
            lock_key!("a:<tuple:?>"),
            lock_key!("a:<tuple:#?>"),
        ] {
            assert!(derived.as_str().is_err(), "{derived:?}");
        }
    }
}

#[tokio::test]
async fn invalid_key_is_neither_inspected_nor_removed() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("stock:", TTL).acquire(OnDrop::Release);
    let (token, invalid) = (guard.await.unwrap().detach(), stock(""));
    for error in [
        locks.inspect(&invalid).await.unwrap_err(),
        locks.remove(&invalid, &token).await.unwrap_err(),
    ] {
        assert_eq!(error.key_fault(), Some(KeyFault::EmptyPlaceholder("sku")));
    }
}

#[test]
fn debug_placeholder_accepts_a_type_that_is_inferred_later() {
    let number = |id| lock_key!("a:<id:?>");
    assert_eq!(number(7), Key::verbatim("a:7"));
    let padded = |id| lock_key!("a:<id:03?>");
    assert_eq!(padded(7_u64), Key::verbatim("a:007"));
    let optional = |id: Option<_>| lock_key!("a:<id:?>");
    assert_eq!(optional(Some(true)), Key::verbatim("a:Some(true)"));
    assert!(optional(None).as_str().is_err());
}

#[test]
fn keys_compare_by_their_text() {
    assert_eq!(stock("A/1"), Key::verbatim("stock:A%2F1"));
    assert_ne!(stock("A/1"), Key::verbatim("stock:A/1"));
    assert_eq!(stock(""), stock(""));

    let mut keys = vec![stock("b"), Key::verbatim("stock:a"), stock("c"), stock("a")];
    assert_eq!(keys.iter().collect::<HashSet<_>>().len(), 3);
    keys.sort();
    keys.dedup();
    assert_eq!(keys, ["a", "b", "c"].map(stock));
}

#[tokio::test]
async fn generic_helper_passes_a_key_on() {
    #[redis_lock(key = key, ttl = TTL, manager = locks, lease = lease)]
    async fn attribute(locks: &LockManager, key: impl IntoKey) -> Locked {
        Ok(lease.keys().map(str::to_owned).collect())
    }

    async fn assert_locks<K: IntoKey>(key: K) {
        let locks = LockManager::in_memory();
        for result in [
            attribute(&locks, &key).await,
            keys_of(locks.lock_all([&key], TTL)).await,
            keys_of(locks.lock(key, TTL)).await,
        ] {
            assert_eq!(result.unwrap(), ["lock:stock:a"]);
        }
    }

    assert_locks(stock("a")).await;
    assert_locks(&&stock("a")).await;
    assert_locks("stock:a").await;
}

#[tokio::test]
async fn generic_helper_logs_compares_and_inspects_a_key() {
    async fn assert_names_stock(locks: &LockManager, key: impl IntoKey) {
        let key = key.into_key();
        assert_eq!(key, stock("a"));
        assert_eq!(format!("{key:?}"), r#"Key("stock:a")"#);
        assert!(locks.inspect(&key).await.unwrap().is_some());
    }

    let locks = LockManager::in_memory();
    let _guard = hold(locks.lock(stock("a"), TTL)).await;
    assert_names_stock(&locks, stock("a")).await;
    assert_names_stock(&locks, &&stock("a")).await;
    assert_names_stock(&locks, "stock:a").await;
    // The conversion does not hide a template that was never filled in.
    assert!("stock:<sku>".into_key().as_str().is_err());
}

#[tokio::test(start_paused = true)]
async fn faults_accept_what_inspection_accepts() {
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    let is_held = async || locks.inspect("stock:A%2F1").await.unwrap().is_some();
    macro_rules! assert_injected {
        ($($key:expr),*) => {$({
            let key = $key;
            faults.give_to(&key, "other", TTL);
            assert!(is_held().await && faults.take_away(&key) && !is_held().await);
            faults.give_to(&key, "other", TTL);
            is_send(faults.take_away_after(&key, TTL / 4, sleep(TTL / 2))).await;
            assert!(!is_held().await);
            faults.give_to(&key, "other", TTL);
            is_send(faults.take_away_at_poll(&key, 1, async {})).await;
            assert!(!is_held().await);
        })*};
    }
    assert_injected!(
        stock("A/1"),
        Arc::new(stock("A/1")),
        String::from("stock:A%2F1"),
        Rc::<str>::from("stock:A%2F1")
    );
}

/// The text of this invalid key is that of the valid key `stock:`.
#[tokio::test]
async fn invalid_key_injects_no_fault() {
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    let guard = hold(locks.lock("stock:", TTL)).await;
    assert!(!faults.take_away(stock("")));
    faults.give_to(stock(""), "other", TTL);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn inspection_accepts_whatever_dereferences_to_text() {
    struct Name(String);

    impl std::ops::Deref for Name {
        type Target = String;

        fn deref(&self) -> &String {
            &self.0
        }
    }

    let locks = LockManager::in_memory();
    let text = String::from("a:<b>");
    let guard = locks
        .lock(Key::verbatim(&text), TTL)
        .acquire(OnDrop::Release);
    let _guard = guard.await.unwrap();
    macro_rules! assert_found {
        ($($value:expr),*) => {$({
            let value = $value;
            assert!(is_send(locks.inspect(&value)).await.unwrap().is_some());
            assert!(!is_send(locks.remove(&value, "other")).await.unwrap());
        })*};
    }
    assert_found!(
        text.as_str(),
        text.clone(),
        Cow::from(&text),
        Rc::<str>::from(&*text),
        Box::new(Name(text.clone())),
        Arc::new(Key::verbatim(&text))
    );
    let task = tokio::spawn(async move { locks.inspect(&text).await });
    assert!(task.await.unwrap().unwrap().is_some());
}

/// Guarantee 6: a parameter that the key uses is dropped before the release.
#[tokio::test]
async fn parameter_of_a_key_expression_is_dropped_under_the_lock() {
    struct Ticket<'a>(&'a LockManager, &'a std::cell::Cell<usize>);

    impl std::fmt::Display for Ticket<'_> {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("ticket")
        }
    }

    impl Drop for Ticket<'_> {
        fn drop(&mut self) {
            self.1.set(self.1.get() + self.0.snapshot().held.len());
        }
    }

    #[redis_lock(key = Key::verbatim(&ticket), ttl = TTL)]
    async fn verbatim(ticket: Ticket<'_>) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = lock_key!("<ticket>"), ttl = TTL)]
    async fn template(ticket: Ticket<'_>) -> Result<(), LockError> {
        Ok(())
    }

    let (locks, held) = (LockManager::in_memory(), std::cell::Cell::new(0));
    locks.scope(verbatim(Ticket(&locks, &held))).await.unwrap();
    locks.scope(template(Ticket(&locks, &held))).await.unwrap();
    assert_eq!(held.get(), 2);
}
