//! A value of the `secrecy` crate in a key. Its `Debug` output is the same for every value, which
//! must not give unrelated calls one lock.

use std::fmt::Debug;
use std::sync::Arc;

use lock_runtime::{KeyFault, LockError, LockManager, redis_lock};
use secrecy::{SecretBox, SecretString};

#[redis_lock(key = "welcome:<email:?>", ttl = "30s", lease = lock, manager = locks)]
async fn welcome(locks: &LockManager, email: &(dyn Debug + Sync)) -> Result<String, LockError> {
    Ok(lock.key().to_owned())
}

#[redis_lock(key = "welcome:<email:#?>", ttl = "30s", manager = locks)]
async fn with_format(locks: &LockManager, email: impl Debug) -> Result<(), LockError> {
    Ok(())
}

fn secret() -> SecretString {
    "ann@example.com".into()
}

#[track_caller]
fn assert_rejected<T: Debug>(result: Result<T, LockError>) {
    let error = result.unwrap_err();
    assert_eq!(error.key_fault(), Some(KeyFault::EmptyPlaceholder("email")));
    assert!(!error.to_string().contains("example.com"), "{error}");
}

#[tokio::test]
async fn secret_is_rejected_behind_any_pointer_or_wrapper() {
    #[derive(Debug)]
    #[expect(dead_code, reason = "only `Debug` reads it")]
    struct Email(SecretString);

    let locks = LockManager::in_memory();
    assert_rejected(welcome(&locks, &secret()).await);
    assert_rejected(welcome(&locks, &Email(secret())).await);
    assert_rejected(with_format(&locks, secret()).await);
    assert_rejected(with_format(&locks, Email(secret())).await);
    assert_rejected(with_format(&locks, Some(Arc::new(secret()))).await);
    assert_rejected(with_format(&locks, [secret(), secret()]).await);
    assert_rejected(with_format(&locks, SecretBox::new(Box::new(7_u64))).await);
}

#[tokio::test]
async fn text_that_looks_like_a_secret_keeps_its_key() {
    let locks = LockManager::in_memory();
    let key = welcome(&locks, &"SecretBox<str>([REDACTED])").await;
    assert_eq!(key.unwrap(), r#"lock:welcome:"SecretBox<str>([REDACTED])""#);
}
