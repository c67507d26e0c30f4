//! Runs the migrations from another lock that the manual's `migrating.md` describes.
//! Old and new code must exclude each other, as a rolling deployment requires.

use lock_runtime::{LockError, ReleaseOutcome};
use tests::managers::{patient, patient_connection};
use tests::server::RedisServer;

const KEY: &str = "lock:order:7";
const TTL: std::time::Duration = std::time::Duration::from_mins(1);

#[allow(
    clippy::unused_async,
    reason = "the example's `copy_to_warehouse` is a placeholder"
)]
mod from_set_nx {
    use tests::locks::hold;

    use super::*;

    include!("migration/set_nx.rs");

    #[tokio::test]
    async fn old_code_is_rejected_until_the_new_code_releases() {
        let server = RedisServer::start().await;
        let new = patient().connect(&server.url()).await.unwrap();
        let mut old = patient_connection(&redis::Client::open(server.url()).unwrap()).await;

        let held = hold(new.lock("order:7", TTL)).await;
        let error = sync_order(&mut old, 7, "old").await.unwrap_err();
        assert_eq!(error.to_string(), "busy");
        assert_eq!(held.release().await, ReleaseOutcome::Released);

        sync_order(&mut old, 7, "old").await.unwrap();
        assert!(!server.exists(KEY).await);
    }
}

mod from_a_retained_key {
    use std::cell::RefCell;

    use super::*;

    /// `mailed` stands for the database, and lists the user of each mail.
    #[lock_runtime::redis_lock(key = "welcome:<user>", ttl = "30s", hold_after_ok = "1h")]
    async fn welcome(mailed: &RefCell<Vec<u64>>, user: u64) -> Result<(), LockError> {
        if !mailed.borrow().contains(&user) {
            mailed.borrow_mut().push(user);
        }
        Ok(())
    }

    #[tokio::test]
    async fn database_check_stops_a_retry_that_outlasts_the_old_key() {
        let server = RedisServer::start().await;
        let new = patient().connect(&server.url()).await.unwrap();
        let mailed = RefCell::new(Vec::new());
        for user in 0..20 {
            // The old code has sent the mail, and has kept its key.
            let key = format!("lock:welcome:{user}");
            server.set_px(&key, "old", 3_600_000).await;
            mailed.borrow_mut().push(user);

            let error = new.scope(welcome(&mailed, user)).await.unwrap_err();
            assert!(error.is_busy() && error.is_retryable() && !error.is_done());
            // Deleting the key stands for the rest of its ttl.
            server.del(&key).await;
            new.scope(welcome(&mailed, user)).await.unwrap();
        }
        assert_eq!(mailed.borrow().len(), 20);
        new.scope(welcome(&mailed, 20)).await.unwrap();
        assert_eq!(mailed.borrow().len(), 21, "a new user gets a mail");
    }
}

mod from_redisson {
    use std::cell::Cell;
    use std::time::Duration;

    use futures_util::future::{join, join_all};
    use lock_runtime::{LockManager, redis_lock};
    use tokio::time::sleep;

    use super::*;

    /// Counts the bodies that run.
    #[derive(Default)]
    struct Work {
        running: Cell<u32>,
        peak: Cell<u32>,
        finished: Cell<u32>,
    }

    impl Work {
        /// Takes longer than the ttl, which Redisson allows if a call has no positive lease.
        async fn run(&self) -> Result<(), LockError> {
            self.running.set(self.running.get() + 1);
            self.peak.set(self.peak.get().max(self.running.get()));
            sleep(Duration::from_secs(45)).await;
            self.running.set(self.running.get() - 1);
            self.finished.set(self.finished.get() + 1);
            Ok(())
        }
    }

    /// Replaces both `lock()` and `writeLock().lock()`.
    #[redis_lock(key = "order:7", ttl = "30s", renew, wait = Duration::MAX)]
    async fn lock(work: &Work) -> Result<(), LockError> {
        work.run().await
    }

    #[redis_lock(key = "order:7", ttl = "30s", renew, wait = Duration::MAX, shared)]
    async fn read_lock(work: &Work) -> Result<(), LockError> {
        work.run().await
    }

    #[redis_lock(key = "order:7", ttl = "30s", renew)]
    async fn try_lock(work: &Work) -> Result<(), LockError> {
        work.run().await
    }

    #[redis_lock(key = "order:7", ttl = "30s", renew, wait = "10m")]
    async fn try_lock_with_wait(work: &Work) -> Result<(), LockError> {
        work.run().await
    }

    #[redis_lock(key = "exports", ttl = "30s", permits = 3, renew, wait = Duration::MAX)]
    async fn acquire_permit(work: &Work) -> Result<(), LockError> {
        work.run().await
    }

    /// Runs eight calls, which must all succeed, and returns how many bodies ran concurrently.
    async fn peak_concurrency(call: impl AsyncFn(&Work) -> Result<(), LockError>) -> u32 {
        let work = Work::default();
        let callers = join_all((0..8).map(|_| call(&work)));
        for result in LockManager::in_memory().scope(callers).await {
            result.unwrap();
        }
        assert_eq!(work.finished.get(), 8);
        work.peak.get()
    }

    /// Starts `second` while the body of `first` is running past its ttl.
    async fn call_after_the_ttl(
        first: impl Future<Output = Result<(), LockError>>,
        second: impl Future<Output = Result<(), LockError>>,
    ) -> Result<(), LockError> {
        let callers = join(first, async {
            sleep(Duration::from_secs(40)).await;
            second.await
        });
        let (first, second) = LockManager::in_memory().scope(callers).await;
        first.unwrap();
        second
    }

    #[tokio::test(start_paused = true)]
    async fn callers_of_lock_all_run_one_at_a_time() {
        assert_eq!(peak_concurrency(lock).await, 1);
        let options = r#"`ttl = "30s", renew, wait = Duration::MAX`"#;
        assert!(include_str!("../../lock-runtime/docs/migrating.md").contains(options));
    }

    #[tokio::test(start_paused = true)]
    async fn only_readers_share_a_read_write_lock() {
        assert_eq!(peak_concurrency(read_lock).await, 8);

        let work = &Work::default();
        call_after_the_ttl(lock(work), lock(work)).await.unwrap();
        call_after_the_ttl(lock(work), read_lock(work))
            .await
            .unwrap();
        call_after_the_ttl(read_lock(work), lock(work))
            .await
            .unwrap();
        assert_eq!((work.finished.get(), work.peak.get()), (6, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn try_lock_without_a_lease_rejects_callers_during_long_work() {
        let work = &Work::default();
        let second = call_after_the_ttl(try_lock(work), try_lock(work)).await;
        assert!(second.unwrap_err().is_busy());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_callers_of_try_lock_without_a_lease_run_one_at_a_time() {
        assert_eq!(peak_concurrency(try_lock_with_wait).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn semaphore_without_a_lease_limits_long_work_to_its_permits() {
        assert_eq!(peak_concurrency(acquire_permit).await, 3);
    }
}

mod from_rslock {
    use tests::locks::hold;

    use super::*;

    use std::time::Duration;

    async fn before(locks: &rslock::LockManager, id: u64) -> anyhow::Result<()> {
        let lock = locks
            .lock(
                format!("lock:order:{id}").as_bytes(),
                Duration::from_secs(30),
            )
            .await?;
        println!("syncing {id}");
        locks.unlock(&lock).await;
        Ok(())
    }

    #[lock_runtime::redis_lock(key = "order:<id>", ttl = "30s", wait = "500ms", on_cancel = finish)]
    async fn after(id: u64) -> anyhow::Result<()> {
        println!("syncing {id}");
        Ok(())
    }

    #[tokio::test]
    async fn old_and_new_code_exclude_each_other() {
        let server = RedisServer::start().await;
        let new = patient().connect(&server.url()).await.unwrap();
        let old = rslock::LockManager::new(vec![server.url()]);

        let held_by_old = old.lock(KEY.as_bytes(), TTL).await.unwrap();
        let error = new.scope(after(7)).await.unwrap_err();
        assert!(error.downcast::<LockError>().unwrap().is_busy());
        old.unlock(&held_by_old).await;

        let held_by_new = hold(new.lock("order:7", TTL)).await;
        assert!(before(&old, 7).await.is_err());
        assert_eq!(held_by_new.release().await, ReleaseOutcome::Released);

        before(&old, 7).await.unwrap();
        new.scope(after(7)).await.unwrap();
        assert!(!server.exists(KEY).await);
    }
}
