//! Background work, such as a release that no caller awaits, completes even if the caller's runtime
//! stalls or a connection fails.

use std::time::Duration;

use lock_runtime::{Key, LockError, LockManager, ReleaseOutcome, redis_lock};
use tests::events;
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::runtime::{Builder, Runtime};
use tracing::Level;

const TTL: Duration = Duration::from_mins(1);

#[redis_lock(key = "job:<n>", ttl = "60s", release = background, manager = locks)]
async fn job(locks: &LockManager, n: u32) -> Result<(), LockError> {
    tokio::task::yield_now().await;
    Ok(())
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Connects with long timeouts, because these tests are not about late replies.
async fn connect(url: &str) -> LockManager {
    patient().connect(url).await.unwrap()
}

/// A background release is sent within milliseconds, whatever the caller's runtime does next
/// (guarantee 3).
mod release_delivery {
    use lock_runtime::OnDrop;
    use tests::locks::hold;

    use super::*;

    /// The manager's first connection is driven by a runtime that is not running. Releases and
    /// calls on other runtimes still succeed (guarantee 3, guarantee 9).
    #[test]
    fn release_is_sent_even_if_the_callers_runtime_stalls() {
        let observer = current_thread();
        let stalled = current_thread();
        let server = observer.block_on(RedisServer::start());
        let locks = stalled.block_on(connect(&server.url()));
        for n in 0..20 {
            stalled.block_on(job(&locks, n)).unwrap();
            observer.block_on(eventually("the key is gone", PATIENCE, async || {
                !server.exists(&format!("lock:job:{n}")).await
            }));
            stalled.block_on(job(&locks, n)).unwrap();
            // Another runtime in this process acquires the lock without `wait`.
            let guard = observer.block_on(
                locks
                    .lock(Key::verbatim(format!("job:{n}")), TTL)
                    .acquire(OnDrop::Release),
            );
            let outcome = observer.block_on(guard.expect("the lock was released").release());
            assert_eq!(outcome, ReleaseOutcome::Released);
            // The stalled runtime sends its own copy of the release with its next call. The key
            // then no longer holds that release's token.
        }
        observer.block_on(locks.shutdown(PATIENCE)).unwrap();
        drop(stalled);
    }

    #[test]
    fn release_is_sent_even_if_all_worker_threads_are_blocked() {
        let observer = current_thread();
        let server = observer.block_on(RedisServer::start());
        for workers in [1, 2] {
            let blocked = Builder::new_multi_thread()
                .worker_threads(workers)
                .enable_all()
                .build()
                .unwrap();
            let locks = blocked.block_on(connect(&server.url()));
            let mut tasks = Vec::new();
            let mut unblock_senders = Vec::new();
            let (returned, mut returns) = tokio::sync::mpsc::unbounded_channel();
            for n in 0..u32::try_from(workers).unwrap() {
                let (unblock, wait) = std::sync::mpsc::channel::<()>();
                unblock_senders.push(unblock);
                let locks = locks.clone();
                let returned = returned.clone();
                tasks.push(blocked.spawn(async move {
                    job(&locks, n).await.unwrap();
                    returned.send(()).unwrap();
                    // Block the worker thread on purpose.
                    wait.recv().ok();
                }));
            }
            observer.block_on(async {
                for _ in 0..workers {
                    returns.recv().await.unwrap();
                }
                eventually("the keys are gone", PATIENCE, async || {
                    server.keys("*").await.is_empty()
                })
                .await;
                for n in 0..u32::try_from(workers).unwrap() {
                    let guard = locks
                        .lock(Key::verbatim(format!("job:{n}")), TTL)
                        .acquire(OnDrop::Release)
                        .await;
                    assert_eq!(guard.unwrap().release().await, ReleaseOutcome::Released);
                }
            });
            drop(unblock_senders);
            for task in tasks {
                observer.block_on(task).unwrap();
            }
            observer.block_on(locks.shutdown(PATIENCE)).unwrap();
        }
    }

    /// A short program may exit one round trip after it has dropped a guard. The proxy simulates
    /// that: it discards all replies, so the manager cannot react to `NOSCRIPT`.
    #[tokio::test]
    async fn first_request_releases_even_if_the_server_lacks_the_script() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = connect(&proxy.url()).await;
        let several = hold(locks.lock_all(["a", "b"], TTL)).await;
        let retained = locks.lock("c", TTL).hold_at_least(TTL / 2);
        let retained = hold(retained).await;
        proxy.replies(Flow::Swallow);
        drop((several, retained));
        eventually("both locks are released", PATIENCE, async || {
            let value = server.get("lock:c").await.unwrap();
            server.keys("lock:*").await == ["lock:c"] && value.ends_with(" kept")
        })
        .await;
    }

    fn is_release(command: &Command, key: &str) -> bool {
        command.is("EVALSHA") && command.words().iter().any(|word| word == key)
    }

    async fn release_outcome(
        n: u32,
        fault: Fault,
        after: impl AsyncFnOnce(&RedisServer, &Proxy),
    ) -> String {
        let events = events::global();
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let builder = LockManager::builder()
            .connect_timeout(PATIENCE)
            .response_timeout(Duration::from_secs(4));
        let locks = builder.connect(&proxy.url()).await.unwrap();
        let key = format!("lock:job:{n}");
        let wanted = key.clone();
        proxy.next_where(move |command| is_release(command, &wanted), fault);
        job(&locks, n).await.unwrap();
        after(&server, &proxy).await;
        eventually("the key is gone", PATIENCE, async || {
            !server.exists(&key).await
        })
        .await;
        let key_events = events.for_key(&format!("job:{n}"));
        let ended = key_events
            .wait_for(|event| !event.field("held_ms").is_empty())
            .await;
        locks.shutdown(PATIENCE).await.unwrap();
        let ends = key_events
            .events()
            .into_iter()
            .filter(|event| !event.field("held_ms").is_empty());
        assert_eq!(ends.count(), 1, "the release must be logged exactly once");
        ended.field("outcome").to_owned()
    }

    /// The release was written to the connection but gets no reply. After a fraction of the
    /// response timeout, it is retried on another connection.
    #[tokio::test]
    async fn delayed_release_is_retried_on_another_connection() {
        if ran_in_separate_process().await {
            return;
        }
        let outcome = release_outcome(101, Fault::HoldRequest, async |server, proxy| {
            let gone = async || !server.exists("lock:job:101").await;
            eventually(
                "the retried release deletes the key",
                Duration::from_millis(3_500),
                gone,
            )
            .await;
            proxy.release();
        });
        assert_eq!(outcome.await, "released");
    }

    /// The reply to the release is lost, and the retried release finds no key. The first attempt
    /// may have deleted the key, so the outcome is `unknown` and not a lost lease.
    #[tokio::test]
    async fn release_with_a_lost_reply_reports_unknown() {
        if ran_in_separate_process().await {
            return;
        }
        assert_eq!(
            release_outcome(103, Fault::SwallowReply, async |_, _| {}).await,
            "unknown"
        );
    }

    /// The connection closes, so the release is retried. If the first attempt may have deleted the
    /// key, no loss is reported (guarantees 3 and 4).
    #[tokio::test]
    async fn release_is_retried_if_the_connection_closes() {
        if ran_in_separate_process().await {
            return;
        }
        assert_eq!(
            release_outcome(104, Fault::CutRequest, async |_, _| {}).await,
            "released"
        );
        assert_eq!(
            release_outcome(105, Fault::CutReply, async |_, _| {}).await,
            "unknown"
        );
    }
}

/// A user-supplied connection is user code and may panic. The request is then retried like after
/// any other failure (guarantees 3 and 8).
mod panicking_connection {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use lock_runtime::redis::aio::{ConnectionLike, MultiplexedConnection};
    use lock_runtime::redis::{Cmd, Pipeline, RedisFuture, Value};
    use tests::locks::hold;

    use super::*;

    #[derive(Clone)]
    struct Panicking {
        connection: MultiplexedConnection,
        panics_left: Arc<AtomicUsize>,
    }

    impl Panicking {
        fn panic(&self) {
            let left = self
                .panics_left
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                    left.checked_sub(1)
                });
            if left.is_ok() {
                // Skips the panic hook, whose backtrace can take longer than a short lease.
                std::panic::resume_unwind(Box::new("the connection panics"));
            }
        }
    }

    impl ConnectionLike for Panicking {
        fn req_packed_command<'a>(&'a mut self, cmd: &'a Cmd) -> RedisFuture<'a, Value> {
            self.panic();
            self.connection.req_packed_command(cmd)
        }

        fn req_packed_commands<'a>(
            &'a mut self,
            pipeline: &'a Pipeline,
            offset: usize,
            count: usize,
        ) -> RedisFuture<'a, Vec<Value>> {
            self.panic();
            self.connection.req_packed_commands(pipeline, offset, count)
        }

        fn get_db(&self) -> i64 {
            0
        }
    }

    #[redis_lock(key = "order:<id>", ttl = "60s", manager = locks)]
    async fn pay(
        locks: &LockManager,
        id: u64,
        panics_left: &AtomicUsize,
    ) -> Result<u64, LockError> {
        panics_left.store(1, Ordering::SeqCst);
        Ok(id)
    }

    /// The body has completed, so the caller gets its result (guarantee 4).
    #[tokio::test]
    async fn call_returns_the_bodys_result_if_the_connection_panics_during_release() {
        let server = RedisServer::start().await;
        let connection = server.connection().await;
        let panics_left = Arc::new(AtomicUsize::new(0));
        let connection = Panicking {
            connection,
            panics_left: Arc::clone(&panics_left),
        };
        let locks = patient().build_on(connection);
        assert_eq!(pay(&locks, 7, &panics_left).await.unwrap(), 7);
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:order:7").await
        })
        .await;
    }

    #[tokio::test]
    async fn releases_and_renewals_are_retried_after_a_panic() {
        let server = RedisServer::start().await;
        let connection = server.connection().await;
        let panics_left = Arc::new(AtomicUsize::new(0));
        let connection = Panicking {
            connection,
            panics_left: Arc::clone(&panics_left),
        };
        let locks = patient().build_on(connection);
        let ttl = Duration::from_secs(3);
        let mut renewed = Vec::new();
        for n in 0..20 {
            renewed.push(
                hold(
                    locks
                        .lock(Key::verbatim(format!("renewed:{n}")), ttl)
                        .renew(),
                )
                .await,
            );
        }
        let dropped = hold(locks.lock("dropped", TTL)).await;
        panics_left.store(2, Ordering::SeqCst);
        drop(dropped);
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:dropped").await
        })
        .await;
        assert_eq!(
            panics_left.load(Ordering::SeqCst),
            0,
            "the connection must have panicked twice"
        );
        panics_left.store(2, Ordering::SeqCst);
        eventually("renewals panic", PATIENCE, async || {
            panics_left.load(Ordering::SeqCst) == 0
        })
        .await;
        for guard in &renewed {
            let token = guard.token().to_owned();
            let mut before = i64::MAX;
            eventually(
                "the lease is renewed after the panics",
                PATIENCE,
                async || {
                    let left = server.pttl(guard.key()).await;
                    std::mem::replace(&mut before, left) < left
                },
            )
            .await;
            assert_eq!(server.get(guard.key()).await, Some(token));
            assert!(!guard.is_lost(), "{}", guard.key());
        }
        drop(renewed);
        locks
            .shutdown(PATIENCE)
            .await
            .expect("all releases complete");
        assert_eq!(server.keys("*").await, Vec::<String>::new());
    }
}

/// The background thread needs file descriptors to start (guarantees 3, 8 and 9).
mod without_descriptors {
    use std::fs::File;

    use lock_runtime::OnDrop;
    use metrics_util::debugging::{DebugValue, DebuggingRecorder};
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use tests::locks::hold;

    use super::*;

    /// Uses up all file descriptors until it is dropped.
    struct Exhausted {
        limit: Rlimit,
        _files: Vec<File>,
    }

    impl Exhausted {
        fn begin() -> Self {
            let limit = getrlimit(Resource::Nofile);
            let mut files = Vec::new();
            // Lower the limit, and then open files until every descriptor below it is in use.
            let few = Rlimit {
                current: Some(256),
                maximum: limit.maximum,
            };
            setrlimit(Resource::Nofile, few).unwrap();
            while let Ok(file) = File::open("/dev/null") {
                files.push(file);
            }
            Self {
                limit,
                _files: files,
            }
        }
    }

    impl Drop for Exhausted {
        fn drop(&mut self) {
            setrlimit(Resource::Nofile, self.limit).unwrap();
        }
    }

    #[tokio::test]
    async fn no_lock_is_acquired_until_the_background_thread_can_start() {
        if ran_in_separate_process().await {
            return;
        }
        let events = events::global();
        let recorder = DebuggingRecorder::new();
        let snapshotter = recorder.snapshotter();
        recorder.install().unwrap();
        let server = RedisServer::start().await;
        let locks = connect(&server.url()).await;

        let exhausted = Exhausted::begin();
        for _ in 0..3 {
            let error = locks
                .lock("a", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err();
            assert!(
                error.is_unavailable() && error.to_string().contains("os error 24"),
                "{error}"
            );
        }
        drop(exhausted);
        assert_eq!(server.keys("*").await, [] as [std::string::String; 0]);
        let mut reported = events.events();
        reported.retain(|event| event.field("outcome") == "no_thread");
        let [event] = &reported[..] else {
            panic!("{reported:?}")
        };
        assert_eq!((event.level, event.field("key")), (Level::ERROR, "lock:a"));
        assert!(
            event.field("error").contains("os error 24") && !event.field("function").is_empty(),
            "{event}"
        );
        let failures = snapshotter.snapshot().into_vec().into_iter();
        let failures =
            failures.filter(|(key, ..)| key.key().name() == "redis_lock_thread_failures_total");
        assert_eq!(
            failures.map(|(.., value)| value).collect::<Vec<_>>(),
            [DebugValue::Counter(3)]
        );

        // Once the background thread is running, releasing a dropped guard needs no new file
        // descriptor.
        let guard = hold(locks.lock("a", TTL)).await;
        let exhausted = Exhausted::begin();
        drop(guard);
        locks.shutdown(PATIENCE).await.unwrap();
        drop(exhausted);
        assert!(!server.exists("lock:a").await);
    }
}

/// Covers guarantee 3 (no orphaned locks).
mod blocked_worker {
    use lock_runtime::OnDrop;
    use tests::locks::hold;

    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "60s", release = background, manager = locks)]
    async fn pay(locks: &LockManager, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }

    /// A task blocks its worker thread right after a call with `release = background`, without
    /// yielding. The runtime's other worker threads keep running.
    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn blocked_worker_delays_neither_release_nor_other_calls() {
        let server = RedisServer::start().await;
        // The response timeout is so long that the manager does not replace a stalled connection
        // with a spare one during the test.
        let builder = patient().response_timeout(PATIENCE * 9);
        let locks = builder.connect(&server.url()).await.unwrap();
        // Open this runtime's connection, and leave it idle.
        hold(locks.lock("warm", TTL)).await.release().await;
        let (free, blocked) = std::sync::mpsc::channel::<()>();
        let (returned, has_returned) = std::sync::mpsc::channel();
        let task = tokio::spawn({
            let locks = locks.clone();
            async move {
                pay(&locks, 1).await.unwrap();
                returned.send(()).unwrap();
                // Block until the test ends.
                blocked.recv().unwrap_err();
            }
        });
        has_returned.recv().unwrap();
        let other =
            tests::clock::timeout(PATIENCE, locks.lock("other", TTL).acquire(OnDrop::Release))
                .await;
        let _other = other.expect("the connection still works").unwrap();
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
        drop(free);
        task.await.unwrap();
    }
}

/// A process reacquires a lock immediately after starting its background release (guarantee 3).
mod immediate_reacquisition {
    use lock_runtime::OnDrop;
    use tests::locks::hold;
    use tests::managers::behind_a_proxy;
    use tests::proxy::Flow;

    use super::*;

    const KEY: &str = "lock:job:1";

    fn is_release(command: &Command) -> bool {
        command.is_script_on(KEY)
    }

    /// The acquire request follows the release on the same connection, without waiting for the
    /// reply to the release.
    #[tokio::test]
    async fn acquire_is_pipelined_behind_the_release() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = connect(&proxy.url()).await;
        let guard = hold(locks.lock("job:1", TTL)).await;
        proxy.take_commands();
        proxy.replies(Flow::Hold);
        drop(guard);
        let again = tokio::spawn(locks.lock("job:1", TTL).acquire(OnDrop::Release));
        proxy.wait_for("SET").await;
        let mut sent = proxy.take_commands();
        // Ignore other connections: if the test's thread stalls briefly, the background thread
        // sends a second copy of the release on one of them.
        sent.retain(|command| command.connection == 1);
        assert!(is_release(&sent[0]) && sent[1].is("SET"), "{sent:?}");
        assert!(!again.is_finished());
        proxy.pass();
        assert_eq!(
            again.await.unwrap().unwrap().release().await,
            ReleaseOutcome::Released
        );
        locks.shutdown(PATIENCE).await.unwrap();
    }

    /// The proxy rejects every attempt to release the lock, so the key remains until its ttl
    /// elapses. The next call gets `Busy` without waiting for that expiry (guarantee 5).
    #[tokio::test]
    async fn acquire_returns_busy_promptly_if_the_release_fails() {
        let (_server, proxy, locks) = behind_a_proxy().await;
        let guard = hold(locks.lock("job:1", TTL)).await;
        proxy.every_where(
            is_release,
            Fault::error("OOM command not allowed when used memory > 'maxmemory'."),
        );
        drop(guard);
        let again =
            tokio::time::timeout(PATIENCE, locks.lock("job:1", TTL).acquire(OnDrop::Release)).await;
        let again = again.expect("the call returns long before the ttl has elapsed");
        assert!(again.as_ref().is_err_and(LockError::is_busy), "{again:?}");
    }

    /// The process's previous lease never causes `Busy`, even if its release has to be retried.
    #[tokio::test]
    async fn own_pending_release_never_causes_busy() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = connect(&proxy.url()).await;
        for fault in [None, Some(Fault::CutRequest), Some(Fault::CutReply)] {
            for is_dropped in [true, false] {
                let taken = locks.lock("job:1", TTL);
                let guard = if is_dropped {
                    Some(hold(taken).await)
                } else {
                    None
                };
                match &fault {
                    Some(fault) => proxy.next_where(is_release, fault.clone()),
                    None => server.script_flush().await,
                }
                match guard {
                    Some(guard) => drop(guard),
                    None => job(&locks, 1).await.unwrap(),
                }
                let again = locks.lock("job:1", TTL).acquire(OnDrop::Release).await;
                let again = again
                    .unwrap_or_else(|error| panic!("{fault:?}, dropped: {is_dropped}: {error}"));
                assert_eq!(again.release().await, ReleaseOutcome::Released);
            }
        }
        locks.shutdown(PATIENCE).await.unwrap();
        assert!(!server.exists(KEY).await);
    }
}
