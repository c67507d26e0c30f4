//! A secret in a key. Its `Debug` output is the same mask for every value, which must not give
//! unrelated calls one lock. `checks/frameworks/oauth2.rs` has the secrets of `oauth2`.

use std::fmt::Debug;
use std::sync::Arc;

use lock_runtime::{LockError, LockErrorKind, LockManager, Problem, redis_lock};
use secrecy::{SecretBox, SecretString};
use zeroize::Zeroizing;

#[redis_lock(key = "welcome:<email:?>", ttl = "30s", lease = lock, manager = locks)]
async fn welcome(locks: &LockManager, email: &(dyn Debug + Sync)) -> Result<String, LockError> {
    Ok(lock.key().to_owned())
}

#[redis_lock(key = "welcome:<email:#?>", ttl = "30s", manager = locks)]
async fn with_format(locks: &LockManager, email: impl Debug) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "welcome:<email:?>", verbatim, ttl = "30s", manager = locks)]
async fn unencoded(locks: &LockManager, email: impl Debug) -> Result<(), LockError> {
    Ok(())
}

fn secret() -> SecretString {
    "ann@example.com".into()
}

#[track_caller]
fn assert_rejected<T: Debug>(result: Result<T, LockError>) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidKey);
    assert_eq!(error.key_fault(), None);
    assert!(!error.to_string().contains("example.com"), "{error}");
    assert_eq!(Problem::from(error).status(), 500, "no input can succeed");
}

#[tokio::test]
async fn error_names_the_placeholder_and_its_mask() {
    let locks = LockManager::in_memory();
    let masked: [(&(dyn Debug + Sync), _); 2] = [
        (&secret(), "[REDACTED]"),
        (&Zeroizing::new(7_u64), "{ .. }"),
    ];
    for (value, mask) in masked {
        let message = welcome(&locks, value).await.unwrap_err().to_string();
        assert!(
            message.contains(&format!("<email> prints the mask `{mask}`")),
            "{message}"
        );
        assert!(!message.contains("empty"), "{message}");
    }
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

#[tokio::test]
async fn mask_is_rejected_alone_and_beside_other_values() {
    #[derive(Debug)]
    #[expect(dead_code, reason = "only `Debug` reads it")]
    struct Login<'a> {
        name: &'a str,
        password: &'a (dyn Debug + Sync),
    }

    let locks = LockManager::in_memory();
    let masked: [&(dyn Debug + Sync); 3] =
        [&secret(), &redact::Secret::new(7), &Zeroizing::new(7_u64)];
    for password in masked {
        // The quotes and backslashes before the mask must not hide it.
        let logins = ["ann", "\"", "\\", "'"].map(|name| Login { name, password });
        let others: [&(dyn Debug + Sync); 4] = [
            password,
            &(7, password),
            &('"', password, '"'),
            &(Inches(5), password),
        ];
        for value in logins.iter().map(|login| login as _).chain(others) {
            assert_rejected(welcome(&locks, value).await);
            assert_rejected(with_format(&locks, value).await);
            assert_rejected(unencoded(&locks, value).await);
        }
    }
}

/// Prints a quote that opens no string.
struct Inches(u8);

impl Debug for Inches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\"", self.0)
    }
}

#[tokio::test]
async fn quoted_string_is_never_a_mask() {
    let locks = LockManager::in_memory();
    for text in [
        "[redacted]",
        "[REDACTED]",
        "A { .. }",
        "\"[redacted]",
        "\\\"{ .. }",
        "'[redacted]'",
    ] {
        let values: [&(dyn Debug + Sync); 4] = [
            &text,
            &Some(text),
            &('"', text, '\'', text),
            &serde_json::json!({text: text}),
        ];
        for value in values {
            welcome(&locks, value).await.unwrap();
            with_format(&locks, value).await.unwrap();
            unencoded(&locks, value).await.unwrap();
        }
    }
}
