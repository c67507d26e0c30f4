//! The guard API: `run`, `run_with_lease` and `detach`.

use std::time::Duration;

use lock_runtime::{Key, LockError, LockManager};
use tests::PATIENCE;
use tests::events::Recorder;
use tests::locks::two_processes;
use tests::managers::both;

const TTL: Duration = Duration::from_mins(1);

mod both_retention_options {
    use anyhow::anyhow;
    use lock_runtime::Problem;

    use super::*;

    async fn pay(locks: &LockManager, outcome: anyhow::Result<()>) -> anyhow::Result<()> {
        locks
            .lock("payment:7", TTL)
            .hold_at_least(TTL)
            .hold_after_ok(TTL)
            .run(async { outcome })
            .await
    }

    /// Covers guarantee 4 (accurate errors).
    #[tokio::test]
    async fn failed_work_is_not_reported_as_done() {
        let (_server, managers) = both().await;
        for locks in &managers {
            assert_eq!(
                pay(locks, Err(anyhow!("declined")))
                    .await
                    .unwrap_err()
                    .to_string(),
                "declined"
            );
            let retry: LockError = pay(locks, Ok(())).await.unwrap_err().downcast().unwrap();
            assert!(retry.is_busy() && !retry.is_done(), "{retry:?}");
            assert_eq!(Problem::from(retry).done_is_ok().status(), 409);
        }
    }

    #[tokio::test]
    async fn error_for_repeating_successful_work_has_no_retry_after() {
        let (_server, managers) = both().await;
        for locks in &managers {
            pay(locks, Ok(())).await.unwrap();
            let retry: LockError = pay(locks, Ok(())).await.unwrap_err().downcast().unwrap();
            assert_eq!(Problem::from(retry).retry_after(), None);
        }
    }
}

mod lock_order {
    use lock_runtime::redis_lock;

    use super::*;

    async fn nest(locks: &LockManager, outer: &str, inner: &str) {
        let inner = locks
            .lock(Key::verbatim(inner), TTL)
            .wait(PATIENCE)
            .run(async { Ok::<_, LockError>(()) });
        locks
            .lock(Key::verbatim(outer), TTL)
            .run(inner)
            .await
            .unwrap();
    }

    #[redis_lock(key = "audit", ttl = "60s", wait = PATIENCE, manager = locks)]
    async fn audit(locks: &LockManager, inner_key: Option<&str>) -> Result<(), LockError> {
        match inner_key {
            Some(key) => {
                locks
                    .lock(Key::verbatim(key), TTL)
                    .wait(PATIENCE)
                    .run(async { Ok(()) })
                    .await
            }
            None => Ok(()),
        }
    }

    fn warnings(events: &Recorder) -> usize {
        events
            .events()
            .iter()
            .filter(|event| event.field("outcome") == "lock_order")
            .count()
    }

    #[tokio::test]
    async fn nesting_unrelated_keys_logs_no_warning() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        nest(&locks, "order:1", "stock:1").await;
        nest(&locks, "user:1", "account:1").await;
        assert_eq!(warnings(&events), 0);
    }

    #[tokio::test]
    async fn nesting_an_annotated_function_with_unrelated_keys_logs_no_warning() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        audit(&locks, Some("stock:1")).await.unwrap();
        locks
            .lock("order:1", TTL)
            .run(audit(&locks, None))
            .await
            .unwrap();
        assert_eq!(warnings(&events), 0);
    }

    #[tokio::test]
    async fn nesting_the_same_keys_in_opposite_orders_logs_one_warning() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        for _ in 0..2 {
            nest(&locks, "order:1", "stock:1").await;
            nest(&locks, "stock:1", "order:1").await;
        }
        assert_eq!(warnings(&events), 1);

        audit(&locks, Some("user:1")).await.unwrap();
        locks
            .lock("user:1", TTL)
            .run(audit(&locks, None))
            .await
            .unwrap();
        assert_eq!(warnings(&events), 2);
    }
}

mod run_with_lease {
    use std::future::pending;
    use std::rc::Rc;

    use lock_runtime::{Lease, LockErrorKind, OnDrop, OnLost, OptionFault};
    use tests::clock::timeout;
    use tests::eventually;
    use tests::managers::patient;
    use tests::server::RedisServer;

    use super::*;

    #[tokio::test]
    async fn closure_receives_the_lease_and_its_fencing_token() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let mut fences = Vec::new();
        for _ in 0..2 {
            let call = locks
                .lock("order:7", TTL)
                .fenced()
                .run_with_lease(async |lease| {
                    assert_eq!(
                        server.get("lock:order:7").await.as_deref(),
                        Some(lease.token())
                    );
                    fences.push(lease.fence().unwrap());
                });
            call.await.unwrap();
            assert!(!server.exists("lock:order:7").await);
        }
        assert!(fences[0] < fences[1], "{fences:?}");
    }

    #[tokio::test]
    async fn returned_future_implements_send_even_if_the_closure_borrows() {
        async fn describe(name: &str, lease: &Lease) -> String {
            tokio::task::yield_now().await;
            format!("{name} under {}", lease.key())
        }

        async fn pay(locks: &LockManager, name: &str) -> Result<String, LockError> {
            locks
                .lock("order:7", TTL)
                .run_with_lease(async |lease| describe(name, lease).await)
                .await
        }

        let task =
            tokio::spawn(async { pay(&LockManager::in_memory(), &String::from("payment")).await });
        assert_eq!(task.await.unwrap().unwrap(), "payment under lock:order:7");
    }

    #[tokio::test]
    async fn closure_output_of_any_type_is_returned_unchanged() {
        let locks = LockManager::in_memory();
        let lock = || locks.lock("order:7", TTL);
        let () = lock().run_with_lease(async |_| {}).await.unwrap();
        assert_eq!(
            *lock().run_with_lease(async |_| Rc::new(5)).await.unwrap(),
            5
        );
        assert_eq!(
            lock()
                .run_with_lease(async |_| Err::<(), _>("declined"))
                .await
                .unwrap(),
            Err("declined")
        );
    }

    /// Covers guarantee 1 (mutual exclusion).
    #[tokio::test]
    async fn closure_is_not_called_without_the_lock() {
        let locks = LockManager::in_memory();
        let _held = locks
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        let mut was_called = false;
        let block = |_: &Lease| {
            was_called = true;
            async {}
        };
        assert!(
            locks
                .lock("order:7", TTL)
                .run_with_lease(block)
                .await
                .unwrap_err()
                .is_busy()
        );
        assert!(!was_called);
    }

    /// Covers guarantee 4 (accurate errors).
    #[tokio::test]
    async fn closure_is_notified_of_lease_loss() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let signalled = locks.lock("order:7", TTL).run_with_lease(async |lease| {
            server.del(lease.key()).await;
            lease.lost().await;
            "stopped"
        });
        assert_eq!(
            timeout(PATIENCE, signalled).await.unwrap().unwrap(),
            "stopped"
        );
    }

    #[tokio::test]
    async fn on_lost_cancel_cancels_the_closure() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let cancelled = locks
            .lock("order:7", TTL)
            .on_lost(OnLost::Cancel)
            .run_with_lease(async |lease| {
                server.del(lease.key()).await;
                pending::<()>().await;
            });
        assert_eq!(
            timeout(PATIENCE, cancelled)
                .await
                .unwrap()
                .unwrap_err()
                .kind(),
            LockErrorKind::Lost
        );
    }

    /// Covers guarantee 3 (no orphaned locks).
    #[tokio::test]
    async fn cancellation_drops_the_closure_before_the_release() {
        struct AssertsHeld<'a>(&'a LockManager);

        impl Drop for AssertsHeld<'_> {
            fn drop(&mut self) {
                assert_eq!(self.0.snapshot().held.len(), 1);
            }
        }

        let locks = LockManager::in_memory();
        let (started, has_started) = tokio::sync::oneshot::channel();
        let lock = locks.lock("order:7", TTL).release_on_cancel();
        let call = lock.run_with_lease(async |_| {
            let _checked_on_drop = AssertsHeld(&locks);
            started.send(()).unwrap();
            pending::<()>().await;
        });
        tokio::select! {
            result = call => panic!("the block ended: {result:?}"),
            started = has_started => started.unwrap(),
        }
        let is_free = async || locks.inspect("order:7").await.unwrap().is_none();
        eventually("the lock is released", PATIENCE, is_free).await;
    }

    #[tokio::test]
    async fn run_with_lease_rejects_the_hold_after_ok_option() {
        let locks = LockManager::in_memory();
        let call = locks
            .lock("order:7", TTL)
            .hold_after_ok(TTL)
            .run_with_lease(async |_| panic!("the block must not run"));
        let result: Result<(), _> = call.await;
        assert_eq!(
            result.unwrap_err().option_fault(),
            Some(OptionFault::NeedsRun)
        );
    }

    /// `run_with_lease` nested inside `run` re-enters the lock. The manual recommends this nesting
    /// to combine `hold_after_ok` with a fencing token (guarantee 7).
    #[tokio::test]
    async fn run_with_lease_reenters_the_lock_of_an_enclosing_run_call() {
        let (_server, managers) = both().await;
        for locks in &managers {
            let lock = || locks.lock("order:7", TTL).fenced();
            let pay = async |is_declined: bool| -> Result<_, Box<dyn std::error::Error>> {
                let charge = lock().run_with_lease(async move |lease| {
                    if is_declined {
                        Err("declined".into())
                    } else {
                        Ok(lease.fence())
                    }
                });
                lock().hold_after_ok(TTL).run(async { charge.await? }).await
            };
            assert!(pay(true).await.is_err());
            assert!(pay(false).await.unwrap().is_some());
            let error = pay(false).await.unwrap_err();
            assert!(
                error
                    .downcast_ref::<lock_runtime::LockError>()
                    .unwrap()
                    .is_done()
            );
        }
    }
}

/// Covers guarantee 2 (ownership).
mod detach {
    use lock_runtime::OnDrop;
    use tests::eventually;
    use tests::managers::patient;
    use tests::quorum::QuorumSet;
    use tests::server::RedisServer;

    use super::*;

    #[tokio::test]
    async fn detached_lock_can_be_removed_by_another_process() {
        let server = RedisServer::start().await;
        let quorum = QuorumSet::start(3).await;
        for url in [server.url(), quorum.url()] {
            let locks = patient().connect(&url).await.unwrap();
            let worker = patient().connect(&url).await.unwrap();
            let token = locks
                .lock("export", TTL)
                .renew()
                .acquire(OnDrop::Release)
                .await
                .unwrap()
                .detach();
            assert!(
                locks
                    .lock("export", TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err()
                    .is_busy()
            );
            locks.shutdown(PATIENCE).await.unwrap();
            assert!(
                worker
                    .lock("export", TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err()
                    .is_busy()
            );
            assert!(worker.remove("export", &token).await.unwrap());
            drop(
                worker
                    .lock("export", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap(),
            );
        }
    }

    #[tokio::test]
    async fn detached_lock_is_no_longer_renewed() {
        let (_server, managers) = both().await;
        for locks in &managers {
            let token = locks
                .lock("export", Duration::from_secs(1))
                .renew()
                .acquire(OnDrop::Release)
                .await
                .unwrap()
                .detach();
            let next = locks
                .lock("export", TTL)
                .wait(PATIENCE)
                .acquire(OnDrop::Release)
                .await
                .unwrap();
            assert!(
                !locks.remove("export", &token).await.unwrap(),
                "the token is stale"
            );
            assert!(!next.is_lost());
        }
    }

    #[tokio::test]
    async fn lock_detached_after_a_hand_off_still_blocks_the_next_waiter() {
        let (server, locks, other) = two_processes().await;
        let first = other
            .lock("export", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        let wait = || {
            tokio::spawn(
                locks
                    .lock("export", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release),
            )
        };
        let second = wait();
        eventually("a waiter is queued", PATIENCE, async || {
            server.exists("queue:{lock:export}").await
        })
        .await;
        let third = wait();
        first.release().await;
        let token = second.await.unwrap().unwrap().detach();
        eventually("a waiter is queued", PATIENCE, async || {
            server.exists("queue:{lock:export}").await
        })
        .await;
        assert_eq!(server.get("lock:export").await.as_ref(), Some(&token));
        assert!(server.pttl("lock:export").await > 30_000);
        assert!(other.remove("export", &token).await.unwrap());
        drop(third.await.unwrap().unwrap());
    }

    #[tokio::test]
    async fn read_locks_and_permits_can_be_detached() {
        let (server, locks, other) = two_processes().await;
        for request in [
            locks.lock("export", TTL).shared(),
            locks.lock("export", TTL).permits(2),
        ] {
            let token = request.acquire(OnDrop::Release).await.unwrap().detach();
            assert!(other.remove("export", &token).await.unwrap());
            assert!(!server.exists("lock:export").await);
        }
    }
}

/// Covers guarantee 1 (mutual exclusion), guarantee 3 (no orphaned locks) and guarantee 7
/// (re-entrancy).
mod run {
    use std::future::pending;

    use lock_runtime::{LockErrorKind, OnDrop, OnLost, OptionFault, redis_lock};
    use tests::calls::is_send;

    use super::*;

    type Outcome<T = ()> = Result<T, LockError>;

    #[tokio::test]
    async fn lock_is_held_only_while_the_future_runs() {
        let (server, locks, _) = two_processes().await;
        let mut seen = Vec::new();
        let body = async {
            seen = server.keys("*").await;
            anyhow::Ok(5)
        };
        let call = is_send(locks.lock("order:7", TTL).run(body));
        assert!(
            !server.exists("lock:order:7").await,
            "the lock was acquired before the first poll"
        );
        assert_eq!(call.await.unwrap(), 5);
        assert_eq!(seen, ["lock:order:7"]);
        assert!(!server.exists("lock:order:7").await);
    }

    #[tokio::test]
    async fn future_is_not_polled_without_the_lock() {
        let (_server, locks, other) = two_processes().await;
        let _held = other
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        let result: Outcome = locks
            .lock("order:7", TTL)
            .run(async { panic!("the future was polled without the lock") })
            .await;
        let error = result.unwrap_err();
        assert!(
            error.is_busy() && error.function().unwrap().contains("guard_api.rs"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn run_method_and_annotated_functions_reenter_each_others_locks() {
        #[redis_lock(key = "order:7", ttl = "30s", manager = locks, lease = lock)]
        async fn annotated(locks: &LockManager) -> Outcome<String> {
            locks
                .lock("order:7", TTL)
                .run(async { Ok(lock.token().to_owned()) })
                .await
        }

        let (server, locks, _) = two_processes().await;
        let body =
            async { Outcome::Ok((annotated(&locks).await?, server.get("lock:order:7").await)) };
        let (inner, outer) = locks.lock("order:7", TTL).run(body).await.unwrap();
        assert_eq!(Some(inner), outer);
        assert!(!server.exists("lock:order:7").await);
    }

    #[tokio::test]
    async fn hold_after_ok_retains_the_key_only_if_the_future_returns_ok() {
        let (_server, locks, _) = two_processes().await;
        let pay = |result: anyhow::Result<()>| {
            locks
                .lock("pay", TTL)
                .hold_after_ok(TTL)
                .run(async { result })
        };
        assert_eq!(
            pay(Err(anyhow::anyhow!("declined")))
                .await
                .unwrap_err()
                .to_string(),
            "declined"
        );
        pay(Ok(())).await.unwrap();
        assert!(
            pay(Ok(()))
                .await
                .unwrap_err()
                .downcast::<LockError>()
                .unwrap()
                .is_done()
        );
    }

    #[tokio::test]
    async fn on_lost_cancel_drops_the_future_when_the_lease_is_lost() {
        let (server, locks, _) = two_processes().await;
        let body = async {
            server.del("lock:order:7").await;
            pending::<Outcome>().await
        };
        let error = locks
            .lock("order:7", TTL)
            .on_lost(OnLost::Cancel)
            .run(body)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Lost);
    }

    #[tokio::test]
    async fn cancelled_future_is_dropped_before_the_release() {
        struct AssertHeldOnDrop(LockManager);

        impl Drop for AssertHeldOnDrop {
            fn drop(&mut self) {
                assert_eq!(self.0.snapshot().held.len(), 1);
            }
        }

        let (_server, managers) = both().await;
        for locks in &managers {
            let (start, started) = tokio::sync::oneshot::channel();
            let body = async {
                let _check = AssertHeldOnDrop(locks.clone());
                start.send(()).unwrap();
                pending::<Outcome>().await
            };
            tokio::select! {
                result = locks.lock("order:7", TTL).release_on_cancel().run(body) => panic!("{result:?}"),
                _ = started => {}
            }
            drop(
                locks
                    .lock("order:7", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap(),
            );
        }
    }

    #[tokio::test]
    async fn acquiring_a_guard_rejects_hold_after_ok_and_on_lost_cancel() {
        let (server, locks, _) = two_processes().await;
        for request in [
            locks.lock("a", TTL).hold_after_ok(TTL),
            locks.lock("a", TTL).on_lost(OnLost::Cancel),
        ] {
            assert_eq!(
                request
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err()
                    .option_fault(),
                Some(OptionFault::NeedsRun)
            );
        }
        assert!(!server.exists("lock:a").await);
    }
}
