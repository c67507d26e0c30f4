//! Extreme input: durations that overflow a clock, endless iterators and endless tags.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{Key, LockErrorKind, LockManager, OptionFault, ReleaseOutcome};
use tests::managers::{both, patient};
use tests::monitor::Monitor;
use tests::poll::poll_once;
use tests::server::RedisServer;

const TTL: Duration = Duration::from_mins(1);

/// `Duration::MAX` means "no limit", and so does any duration that would overflow the clock
/// (guarantee 5).
mod huge_durations {
    use lock_runtime::OnDrop;
    use tests::locks::hold;

    use super::*;

    const HUGE: [Duration; 4] = [
        Duration::MAX,
        Duration::from_secs(u64::MAX / 2),
        Duration::from_secs(u64::MAX / 2 - 10_000_000),
        Duration::from_secs(u64::MAX / 4),
    ];

    #[tokio::test]
    async fn huge_wait_duration_is_accepted() {
        let (_server, managers) = both().await;
        for locks in &managers {
            for wait in HUGE {
                let guard = hold(locks.lock("order:1", TTL).wait(wait)).await;
                let mut waiter = pin!(
                    locks
                        .lock("order:1", TTL)
                        .wait(wait)
                        .acquire(OnDrop::Release)
                );
                assert!(poll_once(waiter.as_mut()).is_pending());
                assert_eq!(guard.release().await, ReleaseOutcome::Released);
                assert_eq!(
                    waiter.await.unwrap().release().await,
                    ReleaseOutcome::Released
                );
            }
        }
    }

    #[tokio::test]
    async fn huge_max_hold_does_not_stop_renewals() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let ttl = Duration::from_secs(3);
        let plain = hold(locks.lock("order:1", ttl).renew()).await;
        let mut held = Vec::new();
        for (n, limit) in HUGE.into_iter().enumerate() {
            held.push(
                hold(
                    locks
                        .lock(Key::verbatim(format!("bounded:{n}")), ttl)
                        .max_hold(limit),
                )
                .await,
            );
        }
        let monitor = Monitor::attach(&server);
        for key in std::iter::once(plain.key()).chain(held.iter().map(|guard| guard.key())) {
            let mut renewals = 0;
            monitor
                .wait_for(|command| {
                    renewals += usize::from(command.is_script_on(key));
                    renewals == 2
                })
                .await;
        }
        for guard in std::iter::once(plain).chain(held) {
            assert!(!guard.is_lost(), "{}", guard.key());
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn huge_max_hold_is_accepted_in_memory() {
        let locks = LockManager::in_memory();
        for limit in HUGE {
            let guard = hold(locks.lock("order:1", TTL).max_hold(limit)).await;
            tokio::time::sleep(TTL * 100).await;
            assert!(!guard.is_lost());
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }

    #[tokio::test]
    async fn huge_manager_settings_are_accepted() {
        let server = RedisServer::start().await;
        for span in HUGE {
            let builder = || {
                LockManager::builder()
                    .response_timeout(span)
                    .connect_timeout(span)
                    .fence_expiry(span)
            };
            for locks in [
                builder().connect(&server.url()).await.unwrap(),
                builder().build_in_memory(),
            ] {
                let guard = hold(locks.lock("order:1", TTL).fenced()).await;
                let mut waiter = pin!(
                    locks
                        .lock("order:1", TTL)
                        .wait(span)
                        .acquire(OnDrop::Release)
                );
                assert!(poll_once(waiter.as_mut()).is_pending());
                assert!(guard.fence() > Some(0));
                assert_eq!(guard.release().await, ReleaseOutcome::Released);
                drop(waiter.await.unwrap());
                locks.shutdown(span).await.unwrap();
            }
        }
        assert!(!server.exists("lock:order:1").await);
    }

    #[tokio::test]
    async fn huge_ttl_is_rejected() {
        let locks = LockManager::in_memory();
        for ttl in HUGE {
            let error = locks
                .lock("order:1", ttl)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err();
            assert!(
                error.option_fault() == Some(OptionFault::TtlTooLong),
                "{error}"
            );
            let guard = hold(locks.lock("order:1", TTL)).await;
            assert!(
                guard
                    .extend(ttl)
                    .await
                    .as_ref()
                    .is_err_and(|error| error.kind() == LockErrorKind::InvalidOption)
            );
            assert!(!guard.is_lost());
        }
    }
}

/// Covers guarantee 5 (bounded time and memory).
mod endless_input {
    use std::cell::Cell;
    use std::fmt;

    use lock_runtime::{KeyFault, LockError, MAX_KEYS, OnDrop, redis_lock};
    use tests::locks::hold;

    use super::*;

    #[redis_lock(key = "stock:<sku>", for sku in skus, ttl = TTL, manager = locks, lease = lock)]
    async fn reserve(
        locks: &LockManager,
        skus: impl Iterator<Item = String>,
    ) -> Result<usize, LockError> {
        Ok(lock.keys().len())
    }

    /// Locks an endless sequence of keys through the attribute's `for` option and through
    /// `lock_all`. Returns the `KeyFault` and the number of keys consumed, and asserts that both
    /// ways agree.
    async fn rejected(sku: fn(usize) -> String) -> (Option<KeyFault>, usize) {
        let locks = LockManager::in_memory();
        let consumed = Cell::new(0);
        let skus = || std::iter::repeat_with(|| sku(consumed.replace(consumed.get() + 1)));
        let attribute = (
            reserve(&locks, skus()).await.unwrap_err().key_fault(),
            consumed.take(),
        );
        let guard_api = (
            locks
                .lock_all(skus().into_iter().map(Key::verbatim), TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .key_fault(),
            consumed.take(),
        );
        assert_eq!(attribute, guard_api);
        attribute
    }

    #[tokio::test]
    async fn iteration_stops_at_the_first_key_over_the_limit() {
        assert_eq!(
            rejected(|n| n.to_string()).await,
            (Some(KeyFault::TooManyKeys), MAX_KEYS + 1)
        );
    }

    #[tokio::test]
    async fn iteration_stops_at_the_first_invalid_key() {
        assert_eq!(
            rejected(|_| "x".repeat(2000)).await,
            (Some(KeyFault::TooLong), 1)
        );
    }

    #[tokio::test]
    async fn endless_iterator_of_duplicate_keys_is_rejected() {
        assert_eq!(
            rejected(|_| "a".to_owned()).await,
            (Some(KeyFault::TooManyKeys), 1_000_001)
        );
    }

    #[tokio::test]
    async fn duplicates_do_not_count_towards_max_keys() {
        let skus = (0..3 * MAX_KEYS).map(|n| (n % MAX_KEYS).to_string());
        assert_eq!(
            reserve(&LockManager::in_memory(), skus).await.unwrap(),
            MAX_KEYS
        );
    }

    #[tokio::test]
    async fn endless_tag_is_truncated() {
        struct Endless;

        impl fmt::Display for Endless {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                loop {
                    f.write_str("🔒")?;
                }
            }
        }

        #[redis_lock(key = "order:1", ttl = TTL, manager = locks, tag = Endless, lease = lock)]
        async fn token(locks: &LockManager) -> Result<String, LockError> {
            Ok(lock.token().to_owned())
        }

        let locks = LockManager::in_memory();
        let suffix = format!(":{}", "🔒".repeat(128));
        assert!(token(&locks).await.unwrap().ends_with(&suffix));
        assert!(
            hold(locks.lock("order:1", TTL).tag(Endless))
                .await
                .token()
                .ends_with(&suffix)
        );
    }
}
