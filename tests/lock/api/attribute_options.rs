//! Options of `#[redis_lock]` against a real server, alone and in combination.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{Key, LockError, LockErrorKind, LockManager, redis_lock};
use tests::locks::hold;
use tests::locks::{Backend, backends, two_processes};
use tests::managers::{both, patient};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);

/// Covers guarantee 5 (bounded time and memory).
mod retention_longer_than_the_ttl {

    use super::*;

    #[redis_lock(key = "job", ttl = "30s", max_hold = "1m", hold_at_least = "5m", manager = locks)]
    async fn job(locks: &LockManager, server: &RedisServer) -> Result<i64, LockError> {
        Ok(server.pttl("lock:job").await)
    }

    #[tokio::test]
    async fn release_applies_retention_longer_than_the_ttl() {
        let (server, locks, other) = two_processes().await;
        let while_running = job(&locks, &server).await.unwrap();
        assert!(
            (1..=30_000).contains(&while_running),
            "a killed process blocks others for one ttl at most"
        );
        assert!((240_000..=300_000).contains(&server.pttl("lock:job").await));
        assert!(job(&other, &server).await.unwrap_err().is_busy());
    }

    #[tokio::test]
    async fn retention_can_be_unlimited() {
        let (_server, managers) = both().await;
        for locks in &managers {
            hold(locks.lock("job", TTL).renew().hold_at_least(Duration::MAX))
                .await
                .release()
                .await;
            assert!(locks.inspect("job").await.unwrap().unwrap().expires_in > Some(TTL * 1000));
        }
    }
}

/// Covers guarantee 7 (re-entrancy).
mod nested_readers {
    use lock_runtime::OnDrop;

    use super::*;

    #[redis_lock(key = "doc", ttl = "10s", shared, manager = locks, lease = lock)]
    async fn read(locks: &LockManager) -> Result<String, LockError> {
        Ok(lock.token().to_owned())
    }

    #[redis_lock(key = "doc", ttl = "10s", manager = locks)]
    async fn write(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = "doc", ttl = "10s", permits = 5, manager = locks)]
    async fn limited(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    #[tokio::test]
    async fn nested_reader_reenters_while_a_writer_waits() {
        #[redis_lock(key = "doc", ttl = "60s", shared, manager = locks, lease = lock)]
        async fn read_twice(locks: &LockManager) -> Result<(), LockError> {
            let writer = tokio::spawn(
                locks
                    .lock("doc", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release),
            );
            eventually("the writer waits", PATIENCE, async || {
                !locks.snapshot().waiting.is_empty()
            })
            .await;
            let (one, other) = tokio::try_join!(read(locks), read(locks))?;
            assert_eq!([one, other], [lock.token(); 2]);
            assert_eq!(locks.inspect("doc").await?.unwrap().count, 1);
            assert!(!writer.is_finished());
            Ok(())
        }

        let (_server, managers) = both().await;
        for locks in &managers {
            read_twice(locks).await.unwrap();
        }
    }

    #[tokio::test]
    async fn read_lock_cannot_be_upgraded() {
        #[redis_lock(key = "doc", ttl = "60s", shared, manager = locks)]
        async fn upgrade(locks: &LockManager) -> Result<[LockErrorKind; 2], LockError> {
            Ok([write(locks).await, limited(locks).await].map(|result| result.unwrap_err().kind()))
        }

        let (_server, locks, _) = two_processes().await;
        assert_eq!(
            upgrade(&locks).await.unwrap(),
            [LockErrorKind::Reentrant; 2]
        );
    }
}

/// A key expression is used verbatim, so it can match the key that existing code locks
/// (guarantee 1).
mod key_expressions {
    use std::cell::Cell;

    use lock_runtime::KeyFault;

    use super::*;

    const BOOTSTRAP_KEY: &str = "chat:bootstrap:lock";

    fn lock_key(tenant: &str, id: u64) -> String {
        format!("{tenant}/job:{id}")
    }

    #[redis_lock(key = BOOTSTRAP_KEY, ttl = "30s", manager = locks)]
    async fn bootstrap(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = Key::verbatim(&key), ttl = "30s", manager = locks, lease = lock)]
    async fn lock_given_key(
        locks: &LockManager,
        key: String,
    ) -> Result<(String, String), LockError> {
        Ok((lock.key().to_owned(), key))
    }

    #[tokio::test]
    async fn key_from_a_constant_is_busy_while_a_set_nx_client_holds_it() {
        let server = RedisServer::start().await;
        let locks = patient().prefix("").connect(&server.url()).await.unwrap();
        server.set_px(BOOTSTRAP_KEY, "old code", 60_000).await;
        let error = bootstrap(&locks).await.unwrap_err();
        assert!(error.is_busy());
        assert_eq!(
            (error.key(), error.template()),
            (Some(BOOTSTRAP_KEY), Some("BOOTSTRAP_KEY"))
        );
        server.del(BOOTSTRAP_KEY).await;
        bootstrap(&locks).await.unwrap();
    }

    #[tokio::test]
    async fn key_expression_is_not_moved_or_percent_encoded() {
        let (_server, locks, _) = two_processes().await;
        let (key, parameter) = lock_given_key(&locks, "a b:{c}/<d>%".to_owned())
            .await
            .unwrap();
        assert_eq!(key, format!("lock:{parameter}"));
    }

    #[tokio::test]
    async fn key_expressions_combine_with_templates_and_are_evaluated_once() {
        #[redis_lock(
            key = Key::verbatim(lock_key(&tenant, id)), for id in ids,
            key = Key::verbatim(calls.replace(calls.get() + 1)),
            key = "tenant:<tenant>",
            ttl = "30s", manager = locks, lease = lock,
        )]
        async fn keys(
            locks: &LockManager,
            tenant: String,
            ids: Vec<u64>,
            calls: &Cell<u8>,
        ) -> Result<String, LockError> {
            Ok(lock.keys().collect::<Vec<_>>().join(" "))
        }

        let (_server, locks, _) = two_processes().await;
        let calls = Cell::new(0);
        let keys = keys(&locks, "a:b".to_owned(), vec![1, 2], &calls)
            .await
            .unwrap();
        assert_eq!(
            keys,
            "lock:0 lock:a:b/job:1 lock:a:b/job:2 lock:tenant:a%3Ab"
        );
        assert_eq!(calls.get(), 1);
    }

    #[tokio::test]
    async fn blank_or_overlong_key_is_rejected() {
        let (_server, locks, _) = two_processes().await;
        for (key, fault) in [
            ("", KeyFault::Empty),
            (" \n", KeyFault::Empty),
            (&"x".repeat(1025), KeyFault::TooLong),
        ] {
            assert_eq!(
                lock_given_key(&locks, key.to_owned())
                    .await
                    .unwrap_err()
                    .key_fault(),
                Some(fault)
            );
        }
    }

    #[tokio::test]
    async fn parameter_name_without_brackets_is_literal_text() {
        #[redis_lock(key = "order:<id>:status", ttl = "30s", manager = locks, lease = lock)]
        async fn set_status(
            locks: &LockManager,
            id: u64,
            status: &str,
        ) -> Result<String, LockError> {
            Ok(format!("{} {status}", lock.key()))
        }

        #[redis_lock(key = "order:<'id'>", ttl = "30s", manager = locks, lease = lock)]
        async fn quoted(locks: &LockManager, id: u64) -> Result<String, LockError> {
            Ok(format!("{} {id}", lock.key()))
        }

        let (_server, locks, _) = two_processes().await;
        assert_eq!(
            set_status(&locks, 7, "paid").await.unwrap(),
            "lock:order:7:status paid"
        );
        assert_eq!(quoted(&locks, 7).await.unwrap(), "lock:order:id 7");
    }
}

/// Covers guarantee 1 (mutual exclusion).
mod conditional_locking {

    use super::*;

    struct Service {
        locks: Option<LockManager>,
    }

    impl Service {
        #[redis_lock(
            key = "order:<id.unwrap()>", ttl = "30s", on_lost = cancel,
            if = self.locks.is_some(), manager = self.locks.as_ref().unwrap(),
        )]
        async fn pay(
            &self,
            id: Option<u64>,
            server: &RedisServer,
        ) -> Result<Vec<String>, LockError> {
            Ok(server.keys("*").await)
        }
    }

    #[tokio::test]
    async fn call_acquires_the_lock_when_its_if_option_is_true() {
        let (server, locks, other) = two_processes().await;
        let service = Service { locks: Some(locks) };
        assert_eq!(
            service.pay(Some(7), &server).await.unwrap(),
            ["lock:order:7"]
        );
        let _held = hold(other.lock("order:7", TTL)).await;
        assert!(service.pay(Some(7), &server).await.unwrap_err().is_busy());
    }

    /// The `key` and `manager` options of `Service::pay` each call `unwrap`, and would panic here
    /// if they were evaluated.
    #[tokio::test]
    async fn key_and_manager_are_not_evaluated_when_the_if_option_is_false() {
        let server = RedisServer::start().await;
        assert_eq!(
            Service { locks: None }.pay(None, &server).await.unwrap(),
            [] as [std::string::String; 0]
        );
    }
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn skip_handler_returns_the_default_value_only_for_busy_errors() {
    #[redis_lock(key = "sweep", ttl = "30s", manager = locks, or_else = lock_runtime::skip)]
    async fn sweep(locks: &LockManager) -> anyhow::Result<Option<u8>> {
        Ok(Some(3))
    }

    let (server, locks, other) = two_processes().await;
    assert_eq!(sweep(&locks).await.unwrap(), Some(3));
    let held = hold(other.lock("sweep", TTL)).await;
    assert_eq!(sweep(&locks).await.unwrap(), None);
    held.release().await;
    server.config_set("maxmemory", "1").await;
    assert!(
        sweep(&locks)
            .await
            .unwrap_err()
            .downcast::<LockError>()
            .unwrap()
            .is_unavailable()
    );
}

/// Covers guarantee 6 (transparency).
#[tokio::test]
async fn manager_option_accepts_types_that_wrap_a_lock_manager() {
    use std::borrow::Borrow;
    use std::sync::Arc;

    struct AppState(LockManager);

    impl Borrow<LockManager> for AppState {
        fn borrow(&self) -> &LockManager {
            &self.0
        }
    }

    macro_rules! assert_locks {
        ($($wrapper:ty = $value:expr;)*) => {$({
            #[redis_lock(key = "order:7", ttl = "30s", manager = locks)]
            async fn pay(locks: $wrapper) -> Result<(), LockError> {
                Ok(())
            }
            assert!(pay($value).await.unwrap_err().is_busy(), stringify!($wrapper));
        })*};
    }

    let (_server, locks, other) = two_processes().await;
    let _held = hold(other.lock("order:7", TTL)).await;
    assert_locks! {
        actix_web::web::Data<LockManager> = actix_web::web::Data::new(locks.clone());
        axum::extract::State<Arc<LockManager>> = axum::extract::State(Arc::new(locks.clone()));
        &Arc<LockManager> = &Arc::new(locks.clone());
        AppState = AppState(locks.clone());
        Arc<AppState> = Arc::new(AppState(locks.clone()));
    }
}

/// Covers guarantee 5 (bounded time and memory).
mod waiting_for_finished_work {
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    #[redis_lock(key = "pay", ttl = "30m", wait = "1h", hold_after_ok = retention, manager = locks)]
    async fn pay(
        locks: &LockManager,
        retention: Duration,
        work: impl Future,
    ) -> Result<(), LockError> {
        work.await;
        Ok(())
    }

    const DAY: Duration = Duration::from_hours(24);

    #[tokio::test]
    async fn call_does_not_wait_for_a_key_retained_by_hold_after_ok() {
        let (server, managers) = both().await;
        for locks in &managers {
            pay(locks, DAY, async {}).await.unwrap();
            let one = pay(locks, DAY, async {});
            let other = pay(locks, DAY, async {});
            let (one, other) = timeout(PATIENCE, async { tokio::join!(one, other) })
                .await
                .unwrap();
            assert!(one.unwrap_err().is_done() && other.unwrap_err().is_done());
        }
        eventually("the wait queue is deleted", PATIENCE, async || {
            server.keys("*").await == ["lock:pay"]
        })
        .await;
    }

    #[tokio::test]
    async fn waiter_gets_an_is_done_error_when_the_holder_succeeds() {
        let (server, locks, other) = two_processes().await;
        let (finish, finished) = oneshot::channel();
        let holder = tokio::spawn(async move { pay(&locks, DAY, finished).await });
        eventually("the lock is held", PATIENCE, async || {
            server.exists("lock:pay").await
        })
        .await;
        let duplicate = tokio::spawn(async move { pay(&other, DAY, async {}).await });
        eventually("the duplicate waits", PATIENCE, async || {
            server.exists("queue:{lock:pay}").await
        })
        .await;
        finish.send(()).unwrap();
        holder.await.unwrap().unwrap();
        let result = timeout(Duration::from_secs(8), duplicate)
            .await
            .unwrap()
            .unwrap();
        assert!(result.unwrap_err().is_done());
    }
}

/// Every kind of lock works together with `wait`, `renew`, `on_lost = cancel` and `release =
/// background` (guarantees 1 and 3).
mod combined_options {
    use super::*;

    macro_rules! locked_function {
        ($name:ident, $key:literal, $($option:tt)*) => {
            #[redis_lock(
                key = $key, ttl = "5s", wait = "30s", renew, on_lost = cancel, manager = locks, lease = lock,
                release = background, $($option)*
            )]
            async fn $name(locks: &LockManager, id: u64, started: &AtomicUsize) -> Result<u64, LockError> {
                started.fetch_add(1, Ordering::SeqCst);
                // The body outlives the ttl, so the lease must be renewed.
                tokio::time::sleep(Duration::from_millis(5_500)).await;
                assert!(!lock.is_lost());
                Ok(id)
            }
        };
    }

    locked_function!(
        exclusive_lock_is_renewed_cancelled_and_released,
        "way:<id>",
        tag = "t"
    );
    locked_function!(multi_key_lock_is_renewed_cancelled_and_released, "way:<id>:<part>", for part in [1, 2, 3]);
    locked_function!(
        read_lock_is_renewed_cancelled_and_released,
        "way:<id>",
        shared
    );
    locked_function!(
        permit_is_renewed_cancelled_and_released,
        "way:<id>",
        permits = 1
    );
    locked_function!(
        hold_at_least_lock_is_renewed_cancelled_and_released,
        "way:<id>",
        hold_at_least = "100ms"
    );
    locked_function!(
        hold_after_ok_lock_is_renewed_cancelled_and_released,
        "way:<id>",
        hold_after_ok = "50ms",
        or_else = |error| if error.is_done() { Ok(1) } else { Err(error) }
    );
    locked_function!(
        fenced_lock_is_renewed_cancelled_and_released,
        "way:<id>",
        fenced
    );

    macro_rules! test_each_function {
        ($($name:ident),*) => {$(
            #[tokio::test]
            async fn $name() {
                let check = async |backend: Backend| {
                    let started = AtomicUsize::new(0);
                    let (one, other) = tokio::join!(
                        super::$name(&backend.locks, 1, &started),
                        super::$name(&backend.other_process, 1, &started),
                    );
                    assert_eq!((one.unwrap(), other.unwrap()), (1, 1));
                    if let Some(server) = &backend.server {
                        // If the lease is lost while the body runs, the body is dropped and the
                        // caller gets an error.
                        started.store(0, Ordering::SeqCst);
                        let call = super::$name(&backend.locks, 2, &started);
                        let lose = async {
                            eventually("the body runs", PATIENCE, async || started.load(Ordering::SeqCst) == 1).await;
                            tokio::time::sleep(Duration::from_millis(30)).await;
                            server.flush().await;
                        };
                        let (lost, ()) = tokio::join!(call, lose);
                        assert!(lost.as_ref().is_err_and(|error| error.kind() == LockErrorKind::Lost), "{lost:?}");
                    }
                    for locks in [&backend.locks, &backend.other_process] {
                        locks.shutdown(PATIENCE).await.unwrap();
                    }
                    if let Some(server) = &backend.server {
                        let is_released = async || server.keys("lock:*").await.is_empty();
                        eventually("all lock keys are deleted", PATIENCE, is_released).await;
                    }
                };
                let [redis, memory] = backends().await;
                tokio::join!(check(redis), check(memory));
            }
        )*};
    }

    mod calls {
        use super::*;

        test_each_function!(
            exclusive_lock_is_renewed_cancelled_and_released,
            multi_key_lock_is_renewed_cancelled_and_released,
            read_lock_is_renewed_cancelled_and_released,
            permit_is_renewed_cancelled_and_released,
            hold_at_least_lock_is_renewed_cancelled_and_released,
            hold_after_ok_lock_is_renewed_cancelled_and_released,
            fenced_lock_is_renewed_cancelled_and_released
        );
    }
}
