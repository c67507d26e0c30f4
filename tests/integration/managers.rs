//! Lock managers: the global manager, scopes, multiple runtimes, shutdown and password redaction.

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use lock_runtime::{
    LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, StoreError, StoreErrorKind,
    redis_lock, set_global_manager,
};
use tests::events;
use tests::locks::hold;
use tests::managers::{both, patient, patient_behind_a_proxy};
use tests::monitor::Monitor;
use tests::poll::poll_once;
use tests::process::{Process, ran_in_separate_process};
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);

#[redis_lock(key = "order:<id>", ttl = "60s", lease = lock)]
async fn pay(id: u64) -> Result<String, LockError> {
    tokio::task::yield_now().await;
    Ok(lock.key().to_owned())
}

/// A process has only one global manager, so these tests run in child processes (guarantee 4).
mod global {
    use super::*;

    const CHILD: &str = "LOCK_RUNTIME_TEST_CHILD";

    /// The child process of this module's tests. It runs the scenario that the `CHILD` environment
    /// variable names.
    #[test]
    #[ignore = "entry point of a child process"]
    fn child_process_entry_point() {
        let Ok(scenario) = std::env::var(CHILD) else {
            return;
        };
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
        };
        match &*scenario {
            "unset" => {
                let error = runtime().block_on(pay(1)).unwrap_err();
                assert!(error.kind() == LockErrorKind::NotConfigured, "{error}");
                println!("error: {error}");
                let error = runtime().block_on(LockManager::from_env()).unwrap_err();
                println!("error: {error}");
            }
            // Imitates several `#[tokio::test]` functions. Each has a separate runtime, they run
            // both sequentially and concurrently, and all use the manager that the first one
            // created.
            "runtimes" => {
                runtime().block_on(async {
                    set_global_manager(patient().connect_from_env().await.unwrap()).unwrap();
                    let error = set_global_manager(LockManager::in_memory()).unwrap_err();
                    assert_eq!(error.kind(), LockErrorKind::AlreadyConfigured);
                    assert_eq!(
                        (error.key(), error.template(), error.function()),
                        (None, None, None)
                    );
                    assert_eq!(
                        error.to_string(),
                        "a global lock manager is already installed"
                    );
                    pay(0).await.unwrap();
                });
                for id in 1..20 {
                    runtime().block_on(pay(id)).unwrap();
                }
                let threads: Vec<_> = (20..30)
                    .map(|id| {
                        std::thread::spawn(move || {
                            for _ in 0..5 {
                                runtime().block_on(pay(id)).unwrap();
                            }
                        })
                    })
                    .collect();
                for thread in threads {
                    thread.join().unwrap();
                }
                println!("all paid");
            }
            other => panic!("unknown scenario {other}"),
        }
    }

    #[tokio::test]
    async fn missing_manager_error_shows_the_setup_code() {
        let child = Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(CHILD, "unset"), ("REDIS_URL", "")],
        );
        let message = child.wait_for_line("error: ").await;
        for part in [
            "set_global_manager(",
            "LockManager::connect(",
            "order:<id>",
            "managers::pay",
            "order:1",
        ] {
            assert!(message.contains(part), "{message:?} does not show {part}");
        }
        assert!(
            child
                .wait_for_line("REDIS_URL")
                .await
                .contains("is not set")
        );
        assert!(child.wait(PATIENCE).await.success());
    }

    /// The global manager cannot be replaced, and keeps working after the runtime that created it
    /// is dropped (guarantee 9).
    #[tokio::test]
    async fn one_manager_serves_many_runtimes() {
        let server = RedisServer::start().await;
        let child = Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(CHILD, "runtimes"), ("REDIS_URL", &server.url())],
        );
        child.wait_for_line("all paid").await;
        assert!(child.wait(PATIENCE).await.success());
        assert_eq!(server.keys("*").await, Vec::<String>::new());
    }
}

#[tokio::test]
async fn lock_manager_current_returns_the_enclosing_scopes_manager() {
    let locks = LockManager::builder().prefix("scoped:").build_in_memory();
    let key = locks.scope(async {
        let current = LockManager::current().expect("a scope should have a current manager");
        hold(current.lock("order:1", TTL)).await.key().to_owned()
    });
    assert_eq!(key.await, "scoped:order:1");
    assert!(
        LockManager::current().is_none(),
        "the scope should not install a global manager"
    );
}

/// Scopes nest, and a spawned task does not inherit one (guarantee 7).
#[tokio::test]
async fn manager_scope_applies_only_to_the_future_it_wraps() {
    let one = LockManager::builder().prefix("one:").build_in_memory();
    let other = LockManager::in_memory();
    assert_eq!(one.scope(pay(1)).await.unwrap(), "one:order:1");
    let nested = one.scope(async {
        let inner = other.scope(pay(1)).await.unwrap();
        let spawned = tokio::spawn(pay(1)).await.unwrap();
        (inner, spawned.is_err(), pay(1).await.unwrap())
    });
    assert_eq!(
        nested.await,
        ("lock:order:1".to_owned(), true, "one:order:1".to_owned())
    );
}

/// A manager does not keep a connection for every runtime that it has served (guarantee 5).
#[test]
fn connections_close_with_their_runtimes() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let main = runtime();
    let server = main.block_on(RedisServer::start());
    let locks = main.block_on(patient().connect(&server.url())).unwrap();
    for _ in 0..100 {
        runtime().block_on(async {
            let guard = hold(locks.lock("order:1", TTL)).await;
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        });
    }
    main.block_on(eventually(
        "only the main runtime's connections are left",
        PATIENCE,
        async || (1..=3).contains(&server.connections().await),
    ));
}

/// Outside a runtime, operations fail without panicking. This is checked for a manager that opens
/// its own connection, one on a user-supplied connection, and one on a quorum (guarantees 4 and 8).
#[test]
fn operations_outside_a_runtime_fail_and_leave_no_key() {
    fn assert_no_runtime<T>(call: impl Future<Output = Result<T, lock_runtime::LockError>>) {
        let Poll::Ready(Err(error)) = poll_once(pin!(call)) else {
            panic!("the call should fail immediately")
        };
        assert_eq!(
            error.store_error().map(StoreError::kind),
            Some(StoreErrorKind::NoRuntime),
            "{error}"
        );
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let set = runtime.block_on(tests::quorum::QuorumSet::start(3));
    let server = &set.servers()[0];
    let supplied = patient().build_on(runtime.block_on(server.connection()));
    let [own, quorum] = [server.url(), set.url()].map(|url| {
        assert_no_runtime(patient().connect(&url));
        runtime.block_on(patient().connect(&url)).unwrap()
    });
    let first_call = poll_once(pin!(own.lock("order:1", TTL).acquire(OnDrop::Release)));
    std::assert_matches!(first_call, Poll::Ready(Err(error)) if error.is_unavailable());
    for locks in [own, supplied, quorum] {
        let guard = runtime
            .block_on(locks.lock("order:1", TTL).acquire(OnDrop::Release))
            .unwrap();
        assert_no_runtime(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        assert_no_runtime(locks.lock("order:2", TTL).acquire(OnDrop::Release));
        assert_no_runtime(locks.inspect("order:1"));
        assert_no_runtime(guard.extend(TTL * 2));
        assert!(poll_once(pin!(guard.lost())).is_pending());
        assert_eq!(
            poll_once(pin!(guard.release())),
            Poll::Ready(ReleaseOutcome::Unknown)
        );
        runtime.block_on(locks.shutdown(PATIENCE)).unwrap();
        runtime.block_on(eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:order:1").await
        }));
    }
}

/// A manager that is built on a user-supplied connection opens no other one (guarantee 9).
#[tokio::test]
async fn manager_on_a_user_supplied_connection_opens_no_other_connection() {
    let server = RedisServer::start().await;
    let locks = patient().build_on(server.connection().await);
    assert_eq!(server.connections().await, 1);
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert!(
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    drop(guard);
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists("lock:order:1").await);
    assert_eq!(server.connections().await, 1);
}

/// Shutdown waits for the release of a dropped guard (guarantee 3).
#[tokio::test]
async fn shutdown_completes_releases_and_rejects_new_calls() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let held = hold(locks.lock("held", TTL)).await;
    let dropped = hold(locks.lock("dropped", TTL)).await;
    proxy.requests(Flow::Hold);
    drop(dropped);
    assert!(server.exists("lock:dropped").await);
    // Let the release through while the shutdown is waiting for it.
    let (ended, ()) = tokio::join!(locks.shutdown(Duration::from_secs(2)), async {
        proxy.pass();
    });
    let unfinished = ended.unwrap_err();
    assert_eq!(
        (unfinished.held.len(), unfinished.releases),
        (1, 0),
        "{unfinished}"
    );
    assert!(!server.exists("lock:dropped").await);

    let error = locks
        .lock("new", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::ShutDown);
    assert_eq!(
        held.release().await,
        ReleaseOutcome::Released,
        "a held lock can still be released"
    );
}

/// Shutdown returns at its timeout even if Redis is unresponsive (guarantees 4 and 5).
#[tokio::test]
async fn shutdown_reports_unfinished_releases() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let guard = hold(locks.lock("order:1", TTL)).await;
    server.pause();
    drop(guard);
    let unfinished = locks.shutdown(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(unfinished.releases, 1);
    server.resume();
}

/// Passwords appear in no error, log event or `Debug` output (guarantee 8).
#[tokio::test]
async fn password_never_appears_in_output() {
    if ran_in_separate_process().await {
        return;
    }
    let recorder = events::global();
    let server = RedisServer::start().await;
    let _: String = server
        .call(&["ACL", "SETUSER", "svc", "on", ">hunter2", "~*", "+@all"])
        .await;
    let locks = patient()
        .connect(&server.url_with("svc", "hunter2"))
        .await
        .unwrap();
    let mut outputs = vec![
        format!("{locks:?}"),
        format!("{:?}", locks.lock("order:1", TTL)),
    ];
    let guard = hold(locks.lock("order:1", TTL)).await;
    outputs.push(format!("{guard:?}"));
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    server.kill().await;
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    outputs.extend([error.to_string(), format!("{error:?}")]);
    let dead = server.url_with("svc", "hunter2");
    for url in [
        &*dead,
        "redis://svc:hunter2@127.0.0.1:port",
        &*dead.replace("redis://", "rediss://"),
        "hunter2",
        "redis://:hunter2@[::1",
        "redis+unix://svc:1#hunter2@/run/redis.sock",
        "unix:///nowhere/redis.sock?user=svc&pass=hunter2",
    ] {
        let error = LockManager::connect(url).await.unwrap_err();
        outputs.extend([error.to_string(), format!("{error:?}")]);
    }
    // Simulate a proxy whose error reply repeats the rejected command, including the password.
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    for command in ["HELLO", "AUTH"] {
        proxy.every(
            command,
            Fault::error("ERR bad request: HELLO 3 AUTH svc hunter2"),
        );
    }
    let url = format!("redis://svc:hunter2@127.0.0.1:{}", proxy.port());
    let error = patient().connect(&url).await.unwrap_err();
    assert!(
        error.to_string().contains("ERR bad request: HELLO 3 AUTH"),
        "{error}"
    );
    outputs.extend([error.to_string(), format!("{error:?}")]);
    proxy.clear_faults();
    // Simulate a proxy whose error reply repeats the first 128 bytes of each argument, and so a
    // part of a long password.
    let long = "hunter2".repeat(40);
    let reply = format!(
        "ERR no command 'HELLO', with args beginning with: '3' 'AUTH' 'svc' '{}' ",
        &long[..128]
    );
    for command in ["HELLO", "AUTH"] {
        proxy.every(command, Fault::error(&reply));
    }
    let url = format!("redis://svc:{long}@127.0.0.1:{}", proxy.port());
    let error = patient().connect(&url).await.unwrap_err();
    assert!(
        error.to_string().contains("ERR no command 'HELLO'"),
        "{error}"
    );
    outputs.extend([error.to_string(), format!("{error:?}")]);
    outputs.extend(recorder.events().iter().map(ToString::to_string));
    for text in outputs {
        assert!(!text.contains("hunter2"), "{text}");
    }
}

/// A password that is not percent-encoded would be parsed as a host, port or path, and displayed as
/// one (guarantee 8).
#[tokio::test]
async fn unencoded_password_is_rejected_without_being_shown() {
    for url in [
        "redis://svc:123#hunter2@127.0.0.1:6379",
        "redis://svc:123?hunter2@127.0.0.1:6379",
        "redis://svc:123/hunter2@127.0.0.1:6379",
        "redis://svc:hunter2#@127.0.0.1",
        "redis://:123#hunter2@127.0.0.1",
        "redis://svc#hunter2:123@127.0.0.1/0",
        "rediss://svc:123#hunter2@127.0.0.1/0#insecure",
        "valkey://svc:123#hunter2@127.0.0.1",
        " \tREDIS://svc:123#hunter2@127.0.0.1",
        "re\ndis://svc:123#hunter2@127.0.0.1",
        "redis:svc:123#hunter2@127.0.0.1",
        "redis://hunter2%40127.0.0.1:6379",
        "redis://svc:123@hunter2%40127.0.0.1",
    ] {
        let error = LockManager::connect(url).await.unwrap_err();
        let Some(cause) = error.store_error() else {
            panic!("{error}")
        };
        assert_eq!(cause.kind(), StoreErrorKind::Configuration, "{url}");
        let message = format!("{error} {error:?}");
        assert!(
            message.contains("percent-encode") && message.contains("`#` is `%23`"),
            "{url}: {message}"
        );
        for secret in ["svc", "123", "hunter2", "127.0.0.1"] {
            assert!(!message.contains(secret), "{url}: {message}");
        }
    }
}

/// The check for unencoded passwords does not reject valid URLs (guarantee 8).
#[tokio::test]
async fn url_with_encoded_or_no_password_is_accepted() {
    let server = RedisServer::start().await;
    let _: String = server
        .call(&["ACL", "SETUSER", "svc", "on", ">1#2?3/4@5", "~*", "+@all"])
        .await;
    let port = server.port();
    for url in [
        format!("redis://svc:1%232%3F3%2F4%405@127.0.0.1:{port}/0"),
        // The last `@` before the host ends the password.
        format!("redis://svc:1%232%3F3%2F4@5@127.0.0.1:{port}"),
        format!("redis://127.0.0.1:{port}/0?protocol=resp3"),
    ] {
        let locks = patient().connect(&url).await.unwrap();
        assert_eq!(
            format!("{locks:?}")
                .matches(&format!("single: 127.0.0.1:{port} (primary, connected)"))
                .count(),
            1,
            "{locks:?}"
        );
    }
    // A Unix socket path may contain any character, so its `@` is not mistaken for the end of a
    // password.
    for url in [
        "unix:///nowhere/redis@host.sock",
        "redis+unix:///nowhere/redis@host.sock?db=0",
    ] {
        let error = LockManager::connect(url).await.unwrap_err();
        assert!(
            error.to_string().contains("/nowhere/redis@host.sock: "),
            "{error}"
        );
    }
}

/// While tokio's clock is paused, every timeout elapses immediately. The timeout error must mention
/// the paused clock, and not blame the server (guarantee 4).
mod on_a_paused_clock {
    use lock_runtime::OnDrop;

    use super::*;

    #[track_caller]
    fn assert_mentions_paused_clock(error: &LockError) {
        std::assert_matches!(
            error.kind(),
            LockErrorKind::Connect | LockErrorKind::Unavailable,
            "{error}"
        );
        let Some(cause) = error.store_error() else {
            panic!("{error}")
        };
        assert_eq!(cause.kind(), StoreErrorKind::Timeout, "{error}");
        assert!(
            error.to_string().contains("tokio's clock is paused"),
            "{error}"
        );
        assert!(
            error.to_string().contains("LockManager::in_memory()"),
            "{error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn connect_error_mentions_the_paused_clock() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        // Hold the replies, so that the timeout always elapses first.
        proxy.replies(Flow::Hold);
        assert_mentions_paused_clock(&patient().connect(&proxy.url()).await.unwrap_err());
    }

    #[tokio::test]
    async fn call_error_mentions_the_paused_clock() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", TTL)).await;
        proxy.replies(Flow::Hold);
        tokio::time::pause();
        assert_mentions_paused_clock(&guard.extend(TTL * 2).await.unwrap_err());
        assert_mentions_paused_clock(
            &locks
                .lock("order:2", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err(),
        );
    }
}

/// DNS resolution does not depend on tokio's blocking pool, which the application may have filled
/// (guarantee 9).
#[test]
fn host_name_resolves_when_blocking_pool_is_full() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_all()
            .max_blocking_threads(1)
            .build()
            .unwrap()
    };
    let others = runtime();
    let full = runtime();
    let server = others.block_on(RedisServer::start());
    let (end, ended) = std::sync::mpsc::channel::<()>();
    let (occupy, occupied) = std::sync::mpsc::channel();
    full.spawn_blocking(move || {
        occupy.send(()).unwrap();
        ended.recv().ok();
    });
    occupied.recv().unwrap();
    // The only blocking thread stays occupied until the end of the test.
    let url = format!("redis://localhost:{}", server.port());
    let locks = full.block_on(patient().connect(&url)).unwrap();
    let lock_and_release = || {
        full.block_on(async {
            let guard = hold(locks.lock("order:1", TTL)).await;
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        });
    };
    lock_and_release();
    assert_ne!(
        others.block_on(server.kill_connections()),
        0,
        "the manager was connected"
    );
    lock_and_release();
    drop(end);
}

/// A host name that does not resolve is reported immediately, and not as a timeout (guarantee 4).
#[tokio::test]
async fn unresolvable_host_is_a_connection_error() {
    // The label is too long for DNS, so the lookup fails without querying a name server.
    let host = format!("{}.invalid", "n".repeat(64));
    let builder = LockManager::builder().connect_timeout(PATIENCE);
    let error = builder
        .connect(&format!("redis://{host}:6379"))
        .await
        .unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::Connection, "{error}");
    assert!(
        error.to_string().contains(&format!("{host}:6379: ")),
        "{error}"
    );
}

/// Shutdown completes background releases and fails waiters (guarantee 3).
mod shutdown_with_pending_work {
    use super::*;
    use lock_runtime::OnDrop;
    use tokio::runtime::{Builder, Runtime};

    #[redis_lock(key = "job:<n>", ttl = "60s", release = background, manager = locks)]
    async fn job(locks: &LockManager, n: u32) -> Result<(), LockError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Imitates a `main` function that makes some calls, shuts down and drops its runtime.
    fn assert_main_leaves_no_keys(server: &RedisServer, outside: &Runtime, main: Runtime) {
        main.block_on(async {
            let locks = patient().connect(&server.url()).await.unwrap();
            for n in 0..20 {
                job(&locks, n).await.unwrap();
            }
            locks
                .shutdown(PATIENCE)
                .await
                .expect("all releases should complete in time");
        });
        drop(main);
        assert_eq!(outside.block_on(server.keys("*")), Vec::<String>::new());
    }

    #[test]
    fn background_releases_finish_before_runtime_is_dropped() {
        let outside = Builder::new_current_thread().enable_all().build().unwrap();
        let server = outside.block_on(RedisServer::start());
        for _ in 0..5 {
            assert_main_leaves_no_keys(
                &server,
                &outside,
                Builder::new_current_thread().enable_all().build().unwrap(),
            );
            let multi_thread = Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            assert_main_leaves_no_keys(&server, &outside, multi_thread);
        }
    }

    /// Waiters for a lock that this process holds get a `ShutDown` error (guarantee 4).
    #[tokio::test]
    async fn shutdown_fails_waiters_in_the_local_queue() {
        let (server, managers) = both().await;
        for locks in &managers {
            let guard = hold(locks.lock("order:1", TTL)).await;
            let wait = |_| {
                Box::pin(
                    locks
                        .lock("order:1", TTL)
                        .wait(TTL)
                        .acquire(OnDrop::Release),
                )
            };
            let mut waiters: Vec<_> = (0..3).map(wait).collect();
            for waiter in &mut waiters {
                assert!(poll_once(waiter.as_mut()).is_pending());
            }
            let unfinished = locks.shutdown(Duration::from_millis(10)).await.unwrap_err();
            assert_eq!(unfinished.held.len(), 1, "{unfinished}");
            assert_eq!(
                guard.release().await,
                ReleaseOutcome::Released,
                "shutdown should not release a held lock"
            );
            for waiter in waiters {
                let Some(cause) = waiter.await.unwrap_err().store_error().cloned() else {
                    panic!("expected a ShutDown error")
                };
                assert_eq!(cause.kind(), StoreErrorKind::ShutDown, "{cause}");
            }
        }
        // The key may be deleted only after a delay, because the release may have handed the lock
        // to a waiter that had already failed.
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }

    /// A waiter for a lock that another process holds gets a `ShutDown` error (guarantee 4).
    #[tokio::test]
    async fn shutdown_fails_a_waiter_blocked_by_another_process() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        server.set_px("lock:order:1", "someone else", 60_000).await;
        let monitor = Monitor::attach(&server);
        let waiter = tokio::spawn(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        locks.shutdown(PATIENCE).await.unwrap();
        server.del("lock:order:1").await;
        let Some(cause) = waiter.await.unwrap().unwrap_err().store_error().cloned() else {
            panic!("expected a ShutDown error")
        };
        assert_eq!(cause.kind(), StoreErrorKind::ShutDown, "{cause}");
        assert!(!server.exists("lock:order:1").await);
    }
}

/// Shutdown works without a runtime (guarantee 8).
mod shutdown_outside_a_runtime {
    use lock_runtime::OnDrop;

    use super::*;

    #[test]
    fn shutdown_outside_a_runtime_succeeds_without_panicking() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let server = runtime.block_on(RedisServer::start());
        let redis = runtime.block_on(patient().connect(&server.url())).unwrap();
        for locks in [redis, LockManager::in_memory()] {
            assert_eq!(
                poll_once(pin!(locks.shutdown(Duration::from_secs(1)))),
                Poll::Ready(Ok(()))
            );
            let refused = runtime.block_on(locks.lock("order:1", TTL).acquire(OnDrop::Release));
            assert!(refused.is_err_and(|error| error.is_unavailable()));
        }
    }
}

/// Guarantee 5: a dropped manager keeps its thread only while one of its leases can still be valid.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn thread_of_a_dropped_manager_exits_after_its_last_lease() {
    if ran_in_separate_process().await {
        return;
    }
    let has_thread = || {
        let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let mut names = threads.filter_map(|thread| std::fs::read(thread.path().join("comm")).ok());
        names.any(|name| name == b"lock-runtime\n")
    };
    // If the server is down, the release is retried until the ttl ends.
    for (is_server_down, ttl) in [(false, TTL), (true, PATIENCE / 2)] {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", ttl).renew()).await;
        drop(locks);
        eventually("the thread runs", PATIENCE, async || has_thread()).await;
        if is_server_down {
            server.kill().await;
        }
        drop(guard);
        eventually("the thread exits", PATIENCE * 2, async || !has_thread()).await;
    }
}
