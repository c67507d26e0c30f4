//! The text of error messages (guarantee 4).

use std::error::Error;
use std::time::Duration;

use lock_runtime::{
    Key, KeyFault, LockError, LockErrorKind, LockManager, OnDrop, OptionFault, StoreError,
    StoreErrorKind, redis_lock,
};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, free_port};

use super::{TTL, manager_with_held_lock};

#[redis_lock(key = "order:<id>", ttl = ttl)]
async fn pay(id: &str, ttl: Duration) -> Result<(), LockError> {
    Ok(())
}

/// The prefix of every message about the lock of [`pay`].
const PAY: &str =
    "lock \"lock:order:7\" (template \"order:<id>\", function api::errors::messages::pay) ";

/// Asserts that an error names the key, template and function of [`pay`], and returns the rest
/// of its message.
#[track_caller]
fn message_after_lock_name(error: &LockError) -> String {
    assert_eq!(error.key(), Some("lock:order:7"));
    assert_eq!(error.template(), Some("order:<id>"));
    assert_eq!(
        error.function().as_deref(),
        Some("api::errors::messages::pay")
    );
    let message = error.to_string();
    let rest = message
        .strip_prefix(PAY)
        .unwrap_or_else(|| panic!("{message:?} does not begin with {PAY:?}"));
    rest.to_owned()
}

/// Removes all digits from a message, because its durations vary.
fn without_digits(message: &str) -> String {
    message.replace(|c: char| c.is_ascii_digit(), "")
}

#[tokio::test]
async fn busy_message_includes_the_time_waited() {
    let locks = manager_with_held_lock().await;
    let error = locks.scope(pay("7", TTL)).await.unwrap_err();
    assert!(error.is_busy() && !error.is_unavailable());
    let Some(waited) = error.waited() else {
        panic!("{error}")
    };
    let waited = format!("is already held (waited {} ms)", waited.as_millis());
    assert_eq!(message_after_lock_name(&error), waited);
}

#[tokio::test]
async fn unavailable_message_includes_the_cause() {
    let locks = LockManager::in_memory();
    locks.shutdown(PATIENCE).await.unwrap();
    let error = locks.scope(pay("7", TTL)).await.unwrap_err();
    assert!(error.is_unavailable() && !error.is_busy());
    let text = "this manager has been shut down";
    assert_eq!(
        message_after_lock_name(&error),
        format!("is unavailable: {text}")
    );
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(
        (cause.kind(), &*cause.to_string()),
        (StoreErrorKind::ShutDown, text)
    );
}

#[tokio::test(start_paused = true)]
async fn lost_message_includes_the_time_held() {
    #[redis_lock(key = "order:<id>", ttl = "30s", lease = lock)]
    async fn slow(id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(40)).await;
        lock.extend(TTL).await
    }
    let error = LockManager::in_memory().scope(slow(7)).await.unwrap_err();
    let Some(held) = error.held() else {
        panic!("{error}")
    };
    assert!(held >= Duration::from_secs(40));
    assert_eq!(
        without_digits(&error.to_string()),
        "lock \"lock:order:\" (template \"order:<id>\", function \
         api::errors::messages::lost_message_includes_the_time_held::slow) was lost after  ms: its local \
         deadline has passed"
    );
    assert_eq!(
        (error.key(), error.template()),
        (Some("lock:order:7"), Some("order:<id>"))
    );
}

#[tokio::test]
async fn invalid_key_message_names_the_empty_placeholder() {
    let error = LockManager::in_memory()
        .scope(pay("", TTL))
        .await
        .unwrap_err();
    let Some(fault) = error.key_fault() else {
        panic!("{error}")
    };
    assert_eq!(fault, KeyFault::EmptyPlaceholder("id"));
    assert_eq!(error.key(), Some("lock:order:"));
    assert_eq!(
        error.to_string(),
        "lock \"lock:order:\" (template \"order:<id>\", function api::errors::messages::pay) has no valid key: \
         <id> has no value: it is empty, blank, `None`, \
         or a JSON field that is missing or null; check it before the call"
    );
}

#[tokio::test]
async fn invalid_option_message_states_the_limit() {
    let locks = LockManager::in_memory();
    // `humantime`, which parses the attribute's durations, counts a year as 31,557,600 s.
    let years = |n: u64| Duration::from_secs(n * 31_557_600);
    for (ttl, expected, text) in [
        (
            Duration::from_micros(9_999),
            OptionFault::TtlTooShort,
            "`ttl` must be at least 10 ms",
        ),
        (
            years(10) + Duration::from_nanos(1),
            OptionFault::TtlTooLong,
            "`ttl` must be at most 10 years",
        ),
        (
            Duration::MAX,
            OptionFault::TtlTooLong,
            "`ttl` must be at most 10 years",
        ),
    ] {
        let error = locks.scope(pay("7", ttl)).await.unwrap_err();
        let Some(fault) = error.option_fault() else {
            panic!("{error}")
        };
        assert_eq!(fault, expected);
        assert_eq!(
            message_after_lock_name(&error),
            format!("has an invalid option: {text}")
        );
    }
    locks
        .scope(pay("7", Duration::from_millis(10)))
        .await
        .unwrap();
    locks.scope(pay("7", years(10))).await.unwrap();
}

/// A `max_hold` that overflows the clock means no limit. `max_hold` must be longer than the
/// ttl, so clamping it to the longest allowed ttl (10 years) would wrongly reject a lock with
/// that ttl.
#[tokio::test]
async fn overflowing_max_hold_means_no_limit() {
    #[redis_lock(key = "order:<id>", ttl = ttl, renew, max_hold = limit)]
    async fn renewed(id: u64, ttl: Duration, limit: Duration) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let years = |n: u64| Duration::from_secs(n * 365 * 86_400);
    for limit in [Duration::MAX, years(11)] {
        let guard = hold(locks.lock("order:7", years(10)).max_hold(limit)).await;
        guard.release().await;
        locks.scope(renewed(7, years(10), limit)).await.unwrap();
    }
    let too_short = locks
        .lock("order:7", years(10))
        .max_hold(years(10))
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        too_short.option_fault() == Some(OptionFault::MaxHoldTooShort),
        "{too_short}"
    );
    assert!(locks.scope(renewed(7, years(10), years(10))).await.is_err());
}

/// An error quotes only the beginning of a long error reply or unexpected reply (guarantee 8).
#[tokio::test]
async fn long_server_reply_is_truncated() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let long = "é".repeat(1 << 20);
    let replies = [
        (
            Fault::error(&format!("OOM {long}")),
            StoreErrorKind::Refused,
            "OOM é",
        ),
        (
            Fault::Reply(format!("${}\r\n{long}\r\n", long.len()).into_bytes()),
            StoreErrorKind::Nonsense,
            "unexpected reply: ",
        ),
    ];
    for (fault, kind, beginning) in replies {
        proxy.next("SET", fault);
        let error = locks
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let Some(cause) = error.store_error() else {
            panic!("{}", error.to_string().len())
        };
        assert_eq!(cause.kind(), kind);
        let text = cause.to_string();
        assert!(text.len() < 1024, "{} bytes", text.len());
        assert!(text.starts_with(beginning) && text.ends_with('…'), "{text}");
    }
}

/// The fencing counter must be in the same Cluster slot as its lock, which is impossible if the
/// key has a `}` but no valid hash tag.
#[tokio::test]
async fn fenced_key_with_a_stray_brace_is_rejected() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let managers = [
        patient().connect(&proxy.url()).await.unwrap(),
        LockManager::in_memory(),
    ];
    let by_prefix = patient()
        .prefix("a}b:")
        .connect(&proxy.url())
        .await
        .unwrap();
    drop(proxy.take_commands());
    let cases = managers
        .iter()
        .flat_map(|locks| ["a}b", "{}x", "}{x", "a}b{x", "{}x{y}"].map(|key| (locks, key)))
        .chain([(&by_prefix, "x")]);
    for (locks, key) in cases {
        let error = locks
            .lock(key, TTL)
            .fenced()
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.kind() == LockErrorKind::InvalidKey, "{error}");
        assert!(error.to_string().contains("`}`"), "{error}");
        assert_eq!(proxy.take_commands(), [], "{key}");
        // Without `fenced`, the key is accepted, because no counter has to share its slot.
        hold(locks.lock(key, TTL)).await.release().await;
        drop(proxy.take_commands());
    }
    for key in ["x", "{x}", "a{x}b", "{{x}}", "a}{x}", "{x", "{x}}"] {
        let guard = hold(managers[0].lock(key, TTL).fenced()).await;
        assert!(guard.fence().is_some());
        guard.release().await;
    }
}

/// The runtime accepts the largest literals that the attribute accepts. Larger ones are compile
/// errors: see `durations_too_long.rs`.
#[tokio::test]
async fn largest_duration_literals_are_accepted() {
    #[redis_lock(key = "ttl", ttl = "10years")]
    async fn ttl() -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "wait", ttl = "30s", wait = "18446744073709551s 615ms")]
    async fn wait() -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(
        key = "max_hold",
        ttl = "30s",
        renew,
        max_hold = "18446744073709551s 615ms"
    )]
    async fn max_hold() -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "hold_at_least", ttl = "10years", hold_at_least = "10years")]
    async fn hold_at_least() -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(
        key = "hold_after_ok",
        ttl = "30s",
        hold_after_ok = "18446744073709551s 615ms"
    )]
    async fn hold_after_ok() -> Result<(), LockError> {
        Ok(())
    }
    let server = RedisServer::start().await;
    for locks in [
        LockManager::in_memory(),
        patient().connect(&server.url()).await.unwrap(),
    ] {
        locks.scope(ttl()).await.unwrap();
        locks.scope(wait()).await.unwrap();
        locks.scope(max_hold()).await.unwrap();
        locks.scope(hold_at_least()).await.unwrap();
        locks.scope(hold_after_ok()).await.unwrap();
    }
    for key in ["lock:hold_at_least", "lock:hold_after_ok"] {
        assert!(server.exists(key).await, "{key}");
    }
}

/// A nested call cannot re-enter a lease that has been lost.
#[tokio::test(start_paused = true)]
async fn reentering_a_lost_lease_fails_with_reentrant_instead_of_busy() {
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    async fn outer(id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(40)).await;
        pay("7", TTL).await
    }
    let error = LockManager::in_memory().scope(outer(7)).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Reentrant, "{error}");
    assert!(!error.is_busy() && !error.is_unavailable());
    assert_eq!(
        message_after_lock_name(&error),
        "is already held by the caller and cannot be re-entered: the caller's lease is lost"
    );
}

/// The key in a `NotConfigured` error has no prefix, because there is no manager to supply one.
#[tokio::test]
async fn not_configured_message_explains_how_to_install_a_manager() {
    let error = pay("7", TTL).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::NotConfigured, "{error}");
    assert_eq!(error.key(), Some("order:7"));
    assert_eq!(
        error.to_string(),
        "lock \"order:7\" (template \"order:<id>\", function api::errors::messages::pay) was requested, but no lock \
         manager is installed: call `lock_runtime::set_global_manager(lock_runtime::LockManager::connect(\
         \"redis://…\").await?)?` once at startup, or pass one with `manager = …`. In a web service, add \
         `locks.layer().finish_on_cancel()`, which covers handlers but not the tasks and streams that they \
         start. In a unit test, run the call inside `LockManager::in_memory().scope(…)`"
    );
}

/// Connection and configuration errors do not concern a particular lock.
#[tokio::test]
async fn connect_errors_have_a_source_but_no_key() {
    let source_kind = |error: &LockError| {
        let source = error.source()?.downcast_ref::<StoreError>();
        source.map(StoreError::kind)
    };
    let url = format!("redis://svc:hunter2@127.0.0.1:{}", free_port());
    let error = LockManager::connect(&url).await.unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::Connection);
    assert_eq!(source_kind(&error), Some(cause.kind()));
    let message = error.to_string();
    let address = url.split_once('@').expect("a URL with a password").1;
    assert!(
        message.starts_with(&format!("cannot connect to Redis: {address}: ")),
        "{message}"
    );
    assert!(!message.contains("hunter2"), "{message}");
    assert_eq!(
        (error.key(), error.template(), error.function()),
        (None, None, None)
    );

    let error = LockManager::connect("http://127.0.0.1").await.unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::Configuration);
    assert_eq!(source_kind(&error), Some(cause.kind()));
    assert!(
        error.to_string().contains("write redis://host:6379"),
        "{error}"
    );
}

#[tokio::test]
async fn guard_api_error_names_the_call_site() {
    let locks = manager_with_held_lock().await;
    let call_site = |line: u32| format!("{}:{line}", file!());

    let call = locks.lock("order:7", TTL).acquire(OnDrop::Release);
    let line = line!() - 1;
    let error = call.await.unwrap_err();
    assert_eq!(error.key(), Some("lock:order:7"));
    assert_eq!(error.template(), Some("(by hand)"));
    assert_eq!(error.function(), Some(call_site(line)));
    let names = format!(
        "lock \"lock:order:7\" (template \"(by hand)\", function {}) is already held",
        call_site(line)
    );
    assert!(error.to_string().starts_with(&names), "{error}");

    for (key, expected, text) in [
        (String::new(), KeyFault::Empty, "the key is empty"),
        (
            "n".repeat(1025),
            KeyFault::TooLong,
            "the key is longer than 1024 bytes",
        ),
    ] {
        let error = locks
            .lock(Key::verbatim(key), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let Some(fault) = error.key_fault() else {
            panic!("{error}")
        };
        assert_eq!(fault, expected);
        assert!(error.to_string().ends_with(text), "{error}");
    }
}
