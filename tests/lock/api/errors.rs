//! Errors: accessors, conversions, messages and size.

mod accessors;
mod conversions;
mod messages;

use std::error::Error;
use std::time::Duration;

use lock_runtime::{
    Key, KeyFault, LockError, LockErrorKind, LockManager, StoreError, StoreErrorKind, redis_lock,
};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;

const TTL: Duration = Duration::from_mins(1);

/// Returns a manager whose lock `order:7` has another holder.
async fn manager_with_held_lock() -> LockManager {
    let locks = LockManager::in_memory();
    let guard = hold(locks.lock("order:7", TTL)).await;
    // Leak the guard, so that the lock stays held for the rest of the test.
    std::mem::forget(guard);
    locks
}

/// Covers guarantee 4 (accurate errors).
#[test]
fn error_is_pointer_sized_send_and_sync() {
    fn assert_error_traits<T: Error + Send + Sync + 'static>() {}
    assert_error_traits::<LockError>();
    assert_eq!(size_of::<LockError>(), size_of::<usize>());
    // Wrapping the error in a `Result` adds no size.
    assert_eq!(size_of::<Result<(), LockError>>(), size_of::<LockError>());
}

/// Covers guarantee 5 (bounded time and memory).
mod oversized_key {
    use lock_runtime::OnDrop;

    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
    async fn pay(locks: &LockManager, id: &str) -> Result<(), LockError> {
        Ok(())
    }

    #[tokio::test]
    async fn oversized_key_is_truncated_in_the_message() {
        let locks = LockManager::in_memory();
        let long = "长".repeat(1_000_000);
        let guard_api = locks
            .lock(Key::verbatim(&long), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let multi_key = locks
            .lock_all(["short", &long].map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let in_a_template = pay(&locks, &long).await.unwrap_err();
        for error in [guard_api, multi_key, in_a_template] {
            let Some(fault) = error.key_fault() else {
                panic!("{}", error.to_string().len())
            };
            assert_eq!(fault, KeyFault::TooLong);
            let shown = error.to_string();
            let debug = format!("{error:?}");
            assert!(
                shown.len() < 1_000 && debug.len() < 1_000,
                "{} and {} bytes",
                shown.len(),
                debug.len()
            );
            assert!(
                shown.contains("长长长") && shown.contains("1024 bytes"),
                "{shown}"
            );
        }
    }
}

/// A permission error is reported as such, and not mistaken for the wrong kind of server
/// (guarantee 4).
#[tokio::test]
async fn noperm_is_not_reported_as_wrong_server_type() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    for (command, address) in [
        (
            "SENTINEL",
            format!("redis+sentinel://127.0.0.1:{}/locks", proxy.port()),
        ),
        (
            "CLUSTER",
            format!("redis+cluster://127.0.0.1:{}", proxy.port()),
        ),
    ] {
        let rejection =
            format!("NOPERM this user has no permissions to run the '{command}' command");
        proxy.every(command, Fault::error(&rejection));
        let error = patient().connect(&address).await.unwrap_err().to_string();
        assert!(
            error.contains("no permissions") && !error.contains("data server"),
            "{error}"
        );
        assert!(!error.contains("not a node of a cluster"), "{error}");
    }
}

/// The `Display` output and `source` of a `Problem` are those of its `LockError`, so that a server
/// can log the details that the HTTP response omits (guarantee 4).
#[test]
fn http_problem_has_the_message_and_source_of_its_lock_error() {
    let error = LockError::builder(LockErrorKind::Unavailable)
        .store_error(StoreErrorKind::Timeout)
        .build();
    let problem = lock_runtime::Problem::from(error.clone());
    assert_eq!(problem.to_string(), error.to_string());
    assert!(problem.source().unwrap().is::<StoreError>());
}

/// Covers guarantee 8 (no panics, no secrets).
#[test]
fn debug_output_shows_settings_but_no_secrets() {
    let tls = lock_runtime::Tls::new().client_pem("secret", "secret");
    let error = || LockError::builder(LockErrorKind::Busy).holder("orders-7f9c", false);
    for (shown, part) in [
        (format!("{tls:?}"), "client_certificate: true"),
        (format!("{:?}", patient().prefix("shop:").tls(tls)), "shop:"),
        (format!("{:?}", error()), "Busy"),
        (format!("{:?}", error().build().holder()), "orders-7f9c"),
    ] {
        assert!(shown.contains(part) && !shown.contains("secret"), "{shown}");
    }
}
