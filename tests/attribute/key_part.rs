//! `key_part` lets a guard, a key expression or `inspect` name the key of a template (guarantee 1).

use std::fmt::{self, Display};
use std::time::Duration;

use lock_runtime::{
    Key, KeyFault, LockError, LockManager, MAX_KEY_BYTES, OnDrop, key_part, redis_lock,
};
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};
use tokio::runtime::Builder;

use super::templates::uniqueness::text;

const TTL: Duration = Duration::from_secs(30);

#[redis_lock(key = "stock:<sku>", ttl = "30s", manager = locks, lease = lease)]
async fn template(locks: &LockManager, sku: &str) -> Result<String, LockError> {
    Ok(lease.key().to_owned())
}

#[redis_lock(key = Key::verbatim(format!("stock:{}", key_part(sku))), ttl = "30s", manager = locks, lease = lease)]
async fn expression(locks: &LockManager, sku: &str) -> Result<String, LockError> {
    Ok(lease.key().to_owned())
}

#[tokio::test]
async fn guard_excludes_a_template_and_an_expression() {
    let locks = LockManager::in_memory();
    for sku in ["TEE-M", "TEE/M", "TEE M", "gid://shop/Variant/7", "10:30"] {
        let key = format!("stock:{}", key_part(sku));
        let _guard = locks
            .lock(Key::verbatim(&key), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert!(expression(&locks, sku).await.unwrap_err().is_busy());
        let error = template(&locks, sku).await.unwrap_err();
        assert!(error.is_busy(), "{error}");
        let found = locks.inspect(&key).await.unwrap().unwrap();
        assert_eq!(Some(&*found.key), error.key());
    }
}

#[tokio::test]
async fn formatted_value_matches_a_placeholder_with_that_format() {
    #[redis_lock(key = "order:<id:08>:<sku:6>", ttl = "30s", manager = locks)]
    async fn padded(locks: &LockManager, id: u64, sku: &str) -> Result<(), LockError> {
        Ok(())
    }

    let (locks, id, sku) = (LockManager::in_memory(), 7, "A/B");
    let parts = [key_part(format!("{id:08}")), key_part(format!("{sku:6}"))];
    let key = format!("order:{}:{}", parts[0], parts[1]);
    let _guard = locks
        .lock(Key::verbatim(key), TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    assert!(padded(&locks, id, sku).await.unwrap_err().is_busy());
}

#[test]
fn any_text_gives_the_key_or_the_fault_of_a_placeholder() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let locks = LockManager::in_memory();
    let mut runner = TestRunner::new(ProptestConfig {
        cases: 1000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let fault = |error: LockError| error.key_fault().unwrap();
    let outcome = runner.run(&text(), |sku| {
        let found = runtime.block_on(expression(&locks, &sku)).map_err(fault);
        match runtime.block_on(template(&locks, &sku)).map_err(fault) {
            // Only a placeholder rejects a blank value.
            Err(KeyFault::EmptyPlaceholder(_)) => prop_assert!(found.is_ok()),
            expected => prop_assert_eq!(found, expected),
        }
        Ok(())
    });
    outcome.unwrap();
}

/// Asserts that the value is rejected even as a whole key, and returns the error message.
async fn rejection(value: impl Display) -> String {
    let lock = LockManager::in_memory().lock(Key::verbatim(key_part(value)), TTL);
    let error = lock.acquire(OnDrop::Release).await.unwrap_err();
    assert_eq!(error.key_fault(), Some(KeyFault::TooLong));
    error.to_string()
}

#[tokio::test]
async fn overlong_value_is_an_invalid_key() {
    let longest = "v".repeat(MAX_KEY_BYTES);
    assert_eq!(key_part(&longest), longest);
    for more in ["v", "/", "上", &longest] {
        let message = rejection(format!("{longest}{more}")).await;
        assert!(message.contains("lock:vvv"), "{message}");
    }
    rejection("/".repeat(MAX_KEY_BYTES / 3 + 1)).await;
}

#[tokio::test]
async fn failing_display_is_an_invalid_key() {
    struct FailsAfter(usize);

    impl Display for FailsAfter {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(&"v".repeat(self.0))?;
            Err(fmt::Error)
        }
    }

    for bytes in [0, 4, MAX_KEY_BYTES] {
        let message = rejection(FailsAfter(bytes)).await;
        assert!(message.contains("Display"), "{message}");
    }
}
