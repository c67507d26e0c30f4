//! Conversions of `LockError` to other error types (guarantee 4).

use std::error::Error;
use std::time::Duration;

use lock_runtime::{FromLockError, Key, LockError, LockManager, OnDrop, redis_lock};

use super::{TTL, manager_with_held_lock};

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("no number: {0}")]
    Parse(#[from] std::num::ParseIntError),
}

// Defines an annotated function and a guard API function for each common return type. The
// annotated function's body also converts a parse error into that type.
macro_rules! returning {
    ($($name:ident, $guard_api:ident: $ty:ty;)+) => {
        $(
            #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks)]
            async fn $name(locks: &LockManager, id: u64, text: &str) -> $ty {
                Ok(text.parse::<u64>()?)
            }

            async fn $guard_api(locks: &LockManager, id: u64) -> $ty {
                let guard = locks.lock(Key::verbatim(format!("order:{id}")), TTL).acquire(OnDrop::Release).await?;
                guard.extend(TTL).await?;
                Ok(id)
            }
        )+
    };
}

returning! {
    anyhow_result, anyhow_guard_api: anyhow::Result<u64>;
    boxed, boxed_guard_api: Result<u64, Box<dyn Error + Send + Sync>>;
    boxed_local, boxed_local_guard_api: Result<u64, Box<dyn Error>>;
    enumeration, enumeration_guard_api: Result<u64, AppError>;
}

/// Checks that the annotated function and the guard API function return `Ok` for a free lock
/// and a converted `Busy` error for a held one, and that the body's own error reaches the
/// caller.
macro_rules! assert_conversions {
    ($name:ident, $guard_api:ident, |$error:ident| $is_busy:expr) => {{
        let locks = manager_with_held_lock().await;
        assert_eq!($name(&locks, 8, "12").await.unwrap(), 12);
        assert_eq!($guard_api(&locks, 8).await.unwrap(), 8);
        let own = $name(&locks, 8, "twelve").await.unwrap_err().to_string();
        assert!(own.ends_with("invalid digit found in string"), "{own}");
        for $error in [
            $name(&locks, 7, "12").await.unwrap_err(),
            $guard_api(&locks, 7).await.unwrap_err(),
        ] {
            assert!($is_busy, "{:?}", $error);
            assert!(
                $error
                    .to_string()
                    .starts_with("lock \"lock:order:7\" (template "),
                "{}",
                $error
            );
        }
    }};
}

fn is_busy(error: Option<&LockError>) -> bool {
    error.is_some_and(LockError::is_busy)
}

#[tokio::test]
async fn error_converts_into_anyhow() {
    assert_conversions!(anyhow_result, anyhow_guard_api, |error| is_busy(
        error.downcast_ref()
    ));
}

#[tokio::test]
async fn error_converts_into_a_boxed_error() {
    assert_conversions!(boxed, boxed_guard_api, |error| is_busy(
        error.downcast_ref()
    ));
    assert_conversions!(boxed_local, boxed_local_guard_api, |error| is_busy(
        error.downcast_ref()
    ));
}

#[tokio::test]
async fn error_converts_into_an_enum() {
    assert_conversions!(
        enumeration,
        enumeration_guard_api,
        |error| matches!(&error, AppError::Lock(lock) if lock.is_busy())
    );
}

/// A user-defined return type that is not a `Result`.
#[derive(Debug, PartialEq)]
enum Reply<T> {
    Done(T),
    Busy(String),
    Failed(String),
}

impl<T> FromLockError for Reply<T> {
    fn from_lock_error(error: LockError) -> Self {
        match error.key() {
            Some(key) if error.is_busy() => Self::Busy(key.to_owned()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

#[tokio::test]
async fn error_converts_into_a_custom_type_that_implements_from_lock_error() {
    #[redis_lock(key = "order:<id>", ttl = ttl, manager = locks)]
    async fn pay(locks: &LockManager, id: u64, ttl: Duration) -> Reply<u64> {
        if id == 9 {
            return Reply::Failed("there is no order 9".to_owned());
        }
        Reply::Done(id)
    }
    let locks = manager_with_held_lock().await;
    assert_eq!(pay(&locks, 8, TTL).await, Reply::Done(8));
    assert_eq!(
        pay(&locks, 9, TTL).await,
        Reply::Failed("there is no order 9".to_owned())
    );
    assert_eq!(
        pay(&locks, 7, TTL).await,
        Reply::Busy("lock:order:7".to_owned())
    );
    let Reply::Failed(message) = pay(&locks, 8, Duration::ZERO).await else {
        panic!("a zero ttl was accepted")
    };
    assert!(
        message.contains("`ttl` must be at least 10 ms"),
        "{message}"
    );
}
