//! A server that is down, hangs or rejects commands: calls return `Unavailable` in time, never
//! `Busy`, and recover automatically.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use lock_runtime::{
    LockError, LockErrorKind, LockGuard, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind,
    redis, redis_lock,
};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient};
use tests::monitor::Monitor;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually, free_port};

const TTL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(4);
/// The time limit for a failing call: one `TIMEOUT` plus the delays of a busy machine, but less
/// than two timeouts.
const IN_TIME: Duration = Duration::from_secs(8);

/// Connects a manager whose calls return within [`IN_TIME`].
async fn connect(url: &str) -> LockManager {
    LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(TIMEOUT)
        .connect(url)
        .await
        .unwrap()
}

async fn acquire_order(locks: &LockManager) -> Result<LockGuard, LockError> {
    locks.lock("order:1", TTL).acquire(OnDrop::Release).await
}

/// Asserts that a call returns `Unavailable` in time, and returns the kind of its cause.
async fn assert_unavailable(locks: &LockManager) -> StoreErrorKind {
    let began = Instant::now();
    let error = acquire_order(locks)
        .await
        .expect_err("the server cannot grant the lock");
    assert!(
        began.elapsed() < IN_TIME,
        "returned after {:?}: {error}",
        began.elapsed()
    );
    for part in ["lock:order:1", "(by hand)", "unavailable.rs"] {
        assert!(
            error.to_string().contains(part),
            "{error} does not name {part}"
        );
    }
    assert!(error.is_unavailable(), "{error}");
    error.store_error().expect("the error has a cause").kind()
}

async fn lock_and_release(locks: &LockManager) {
    assert_eq!(
        acquire_order(locks)
            .await
            .expect("the server is healthy")
            .release()
            .await,
        ReleaseOutcome::Released
    );
}

/// Connecting fails immediately on a closed port, and within the connect timeout on one that never
/// replies (guarantee 5).
#[tokio::test]
async fn connect_fails_in_time_on_a_closed_or_unresponsive_port() {
    let builder = || LockManager::builder().connect_timeout(TIMEOUT);
    let began = Instant::now();
    let error = builder()
        .connect(&format!("redis://127.0.0.1:{}", free_port()))
        .await
        .unwrap_err();
    assert!(error.kind() == LockErrorKind::Connect, "{error}");
    assert!(began.elapsed() < TIMEOUT / 2, "{:?}", began.elapsed());

    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.black_hole();
    let began = Instant::now();
    let error = builder().connect(&proxy.url()).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Connect, "{error}");
    assert!(
        (TIMEOUT..IN_TIME).contains(&began.elapsed()),
        "{:?}",
        began.elapsed()
    );
}

/// Covers guarantee 4 (accurate errors) and guarantee 9 (recovery).
#[tokio::test]
async fn calls_fail_while_server_is_down_then_recover() {
    let server = RedisServer::start().await;
    let locks = connect(&server.url()).await;
    lock_and_release(&locks).await;
    server.kill().await;
    for _ in 0..3 {
        assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Connection);
    }
    server.restart().await;
    lock_and_release(&locks).await;
}

/// Calls to a paused server time out, and succeed again after it resumes (guarantee 4,
/// guarantee 5).
#[tokio::test]
async fn hung_server_is_unavailable_within_the_timeout() {
    let server = RedisServer::start().await;
    let locks = connect(&server.url()).await;
    lock_and_release(&locks).await;
    server.pause();
    let began = Instant::now();
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Timeout);
    // The call waits for the configured `TIMEOUT`, not for the default response timeout of 500 ms.
    assert!(began.elapsed() >= TIMEOUT, "{:?}", began.elapsed());
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Timeout);
    server.resume();
    // After it resumes, Redis executes the requests that timed out. The manager then deletes any
    // key that they set, so the lock becomes free.
    eventually(
        "the lock can be acquired again",
        PATIENCE,
        async || match acquire_order(&locks).await {
            Ok(guard) => guard.release().await == ReleaseOutcome::Released,
            Err(_) => false,
        },
    )
    .await;
}

/// With a user-supplied connection, the manager has no spare connection to retry on, so the call
/// fails after one response timeout (guarantee 5).
#[tokio::test]
async fn call_on_an_unresponsive_user_supplied_connection_times_out() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = redis::Client::open(proxy.url()).unwrap();
    let connection = client
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap();
    let timeout = Duration::from_secs(3);
    let locks = LockManager::builder()
        .response_timeout(timeout)
        .build_on(connection);
    lock_and_release(&locks).await;
    proxy.black_hole();
    // On a paused clock, the elapsed time depends only on the manager's timers.
    tokio::time::pause();
    let began = tokio::time::Instant::now();
    let error = acquire_order(&locks).await.unwrap_err();
    let elapsed = began.elapsed();
    assert!(error.is_unavailable(), "{error}");
    assert!(
        error.to_string().contains("no response within 3000 ms"),
        "{error}"
    );
    assert!(
        (timeout..timeout * 5 / 4).contains(&elapsed),
        "returned after {elapsed:?}"
    );
}

/// A name server that does not reply causes the same timeout, and so does a closed port on Windows.
#[tokio::test]
async fn connect_timeout_names_the_server_once() {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let silent = listeners
        .each_ref()
        .map(|listener| listener.local_addr().unwrap().to_string());
    let (one, all) = (&silent[0], silent.join(","));
    let (short, long) = (Duration::from_millis(100), Duration::from_millis(300));
    for url in [
        format!("redis://{one}"),
        format!("redis+sentinel://{one}/primary"),
        format!("redis+cluster://{one}"),
        format!("redis+quorum://{all}"),
    ] {
        for (connect, response) in [(short, long), (long, short)] {
            let builder = || {
                LockManager::builder()
                    .connect_timeout(connect)
                    .response_timeout(response)
            };
            let lazy = builder().connect_lazy(&url).unwrap();
            for error in [
                builder().connect(&url).await.unwrap_err(),
                acquire_order(&lazy).await.unwrap_err(),
            ] {
                let text = error.to_string();
                let counts = silent.iter().map(|server| text.matches(server).count());
                assert_eq!(counts.max(), Some(1), "{url}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn connect_timeout_names_the_primary_that_the_sentinels_announce() {
    let sentinels = SentinelSet::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap();
    let builder = LockManager::builder()
        .connect_timeout(TIMEOUT)
        .address_map(move |_, _| (silent.ip().to_string(), silent.port()));
    let error = builder.connect(&sentinels.url()).await.unwrap_err();
    assert!(error.to_string().contains(&silent.to_string()), "{error}");
}

/// Every error reply results in `Unavailable`, never `Busy`, and the next call succeeds
/// (guarantee 4).
#[tokio::test]
async fn every_error_reply_returns_unavailable_with_its_cause() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await;
    for rejection in [
        "READONLY You can't write against a read only replica.",
        "NOAUTH Authentication required.",
        "NOPERM User default has no permissions to run the 'set' command",
        "OOM command not allowed when used memory > 'maxmemory'.",
        "LOADING Redis is loading the dataset in memory",
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
        "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk.",
        "NOREPLICAS Not enough good replicas to write.",
        "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        "CLUSTERDOWN The cluster is down",
        "MOVED 3999 127.0.0.1:6381",
        "ERR something unheard of",
    ] {
        // Rejects every attempt, because some errors cause a retry on a new connection.
        proxy.every("SET", Fault::error(rejection));
        let error = acquire_order(&locks).await.unwrap_err();
        proxy.clear_faults();
        let code = rejection.split(' ').next().unwrap();
        assert!(error.is_unavailable(), "{rejection}: {error}");
        let Some(cause) = error.store_error() else {
            unreachable!()
        };
        assert_eq!(cause.kind(), StoreErrorKind::Refused, "{error}");
        assert!(
            code == "ERR" || error.to_string().contains(code),
            "{error} does not contain {code}"
        );
        lock_and_release(&locks).await;
    }
    // Connects a new manager so that the next acquisition is a plain `SET`. The old manager is
    // still cleaning up after the unrecognised `ERR` reply, and sends no plain `SET` meanwhile.
    let locks = connect(&proxy.url()).await;
    proxy.next("SET", Fault::Reply(b":42\r\n".to_vec()));
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Nonsense);
}

/// Covers the rejections that a real single server can be configured to produce (guarantee 4).
#[tokio::test]
async fn rejections_by_a_real_server_return_unavailable() {
    let server = RedisServer::start().await;
    let locks = connect(&server.url()).await;
    server.config_set("maxmemory", "1").await;
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Refused);
    server.config_set("maxmemory", "0").await;
    lock_and_release(&locks).await;

    let other = RedisServer::start().await;
    let _: String = server
        .call(&["REPLICAOF", "127.0.0.1", &other.port().to_string()])
        .await;
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Refused);
    let _: String = server.call(&["REPLICAOF", "NO", "ONE"]).await;
    lock_and_release(&locks).await;

    server.config_set("requirepass", "hunter2").await;
    let error = patient().connect(&server.url()).await.unwrap_err();
    assert!(error.to_string().contains("NOAUTH"), "{error}");
}

/// If the server closes an idle connection, the next call reconnects and succeeds (guarantee 9).
#[tokio::test]
async fn call_reconnects_after_the_server_closes_an_idle_connection() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for _ in 0..3 {
        lock_and_release(&locks).await;
        assert_ne!(
            server.kill_connections().await,
            0,
            "the manager was connected"
        );
    }
    lock_and_release(&locks).await;
}

/// The request is executed, but the connection closes before the reply. The retry recognises its
/// own token (guarantee 4).
#[tokio::test]
async fn resent_acquisition_recognises_its_own_token() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.next("SET", Fault::CutReply);

    let guard = acquire_order(&locks)
        .await
        .expect("the key carries this very token");
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some(guard.token())
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert!(!server.exists("lock:order:1").await);
}

/// Every reply is lost. The call fails, and the key that it set is deleted in the background
/// (guarantee 3).
#[tokio::test]
async fn acquisition_with_lost_replies_leaves_no_key() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await;
    for name in ["SET", "EVAL"] {
        proxy.next(name, Fault::HoldReply);
    }
    assert_eq!(assert_unavailable(&locks).await, StoreErrorKind::Timeout);
    eventually("the key is cleaned up", PATIENCE, async || {
        !server.exists("lock:order:1").await
    })
    .await;
    lock_and_release(&locks).await;
}

/// The release is executed, but the connection closes before the reply. The retry finds no key,
/// which could mean either a release or a loss, so the outcome is `Unknown` (guarantee 4).
#[tokio::test]
async fn resent_release_that_finds_no_key_returns_unknown() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let guard = acquire_order(&locks).await.unwrap();
    proxy.next("EVALSHA", Fault::CutReply);
    assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
    assert!(!server.exists("lock:order:1").await);

    let guard = acquire_order(&locks).await.unwrap();
    proxy.next("EVALSHA", Fault::CutRequest);
    assert_eq!(
        guard.release().await,
        ReleaseOutcome::Released,
        "the retry found the key, so the outcome is certain"
    );
}

/// The server loses its data while the lock is held. The release has to be resent, and must not
/// report `Released` (guarantee 4).
#[tokio::test]
async fn release_after_data_loss_does_not_report_success() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let guard = acquire_order(&locks).await.unwrap();
    server.kill().await;
    server.restart().await;
    assert_ne!(guard.release().await, ReleaseOutcome::Released);
}

/// The proxy delays the release, so the manager resends it on a spare connection. The retry deletes
/// the key, but its reply is lost. The original request then arrives and finds no key. The outcome
/// must be `Unknown`, not a lost lease (guarantee 4).
#[tokio::test]
async fn release_executed_after_its_retry_is_not_reported_as_lost() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(Duration::from_secs(3));
    let locks = builder.connect(&proxy.url()).await.unwrap();
    let guard = acquire_order(&locks).await.unwrap();
    let is_release = |command: &Command| {
        (command.is("EVALSHA") || command.is("EVAL"))
            && command.words().contains(&"lock:order:1".into())
    };
    proxy.next_where(is_release, Fault::HoldRequest);
    proxy.next_where(is_release, Fault::SwallowReply);
    let release = tokio::spawn(guard.release());
    eventually("the resent release is executed", PATIENCE, async || {
        !server.exists("lock:order:1").await
    })
    .await;
    proxy.release();
    assert_eq!(release.await.unwrap(), ReleaseOutcome::Unknown);
}

/// A release that gets no reply returns `Unknown`, and the background thread completes it
/// (guarantee 3).
#[tokio::test]
async fn timed_out_release_finishes_in_the_background() {
    let (server, proxy, locks) = behind_a_proxy().await;
    let guard = acquire_order(&locks).await.unwrap();
    proxy.requests(Flow::Swallow);
    assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
    assert!(server.exists("lock:order:1").await);
    proxy.pass();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists("lock:order:1").await);
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn release_error_does_not_replace_the_body_result() {
    #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks)]
    async fn pay(locks: &LockManager, id: u64, proxy: &Proxy, ok: bool) -> Result<u64, Failed> {
        proxy.every(
            "EVALSHA",
            Fault::error("LOADING Redis is loading the dataset in memory"),
        );
        if ok { Ok(id) } else { Err(Failed::Body) }
    }
    #[derive(Debug, PartialEq)]
    enum Failed {
        Body,
        Lock,
    }
    impl From<LockError> for Failed {
        fn from(_: LockError) -> Self {
            Self::Lock
        }
    }
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    assert_eq!(pay(&locks, 7, &proxy, true).await, Ok(7));
    assert_eq!(pay(&locks, 8, &proxy, false).await, Err(Failed::Body));
    proxy.clear_faults();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A wait that ends while the server is down returns `Unavailable`, not `Busy` (guarantee 4).
#[tokio::test]
async fn waiter_gets_unavailable_if_the_server_stays_down() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server
        .set_px("lock:order:1", "another holder", 60_000)
        .await;
    let waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(PATIENCE / 2)
            .acquire(OnDrop::Release),
    );
    assert!(acquire_order(&locks).await.unwrap_err().is_busy());
    server.kill().await;
    let error = waiter.await.unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error}");
}

/// An acquisition is resent, and the original request arrives after the lock has been acquired and
/// extended (guarantee 1).
mod late_acquisition {
    use lock_runtime::OnDrop;

    use super::*;

    const TTL: Duration = Duration::from_mins(1);

    #[tokio::test]
    async fn delayed_duplicate_acquire_request_does_not_shorten_an_extended_lease() {
        let (server, proxy, locks) = behind_a_proxy().await;
        server
            .set_px("lock:order:1", "another holder", 60_000)
            .await;
        let monitor = Monitor::attach(&server);
        let waiter = tokio::spawn(
            locks
                .lock("order:1", Duration::from_secs(5))
                .wait(Duration::from_secs(20))
                .acquire(OnDrop::Release),
        );
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        drop(proxy.take_commands());
        // Deleting the key wakes the waiter. The proxy holds back the waiter's next request and
        // closes its connection, so that the request reaches Redis only after its retry.
        proxy.next_where(
            |command| command.is_script_on("lock:order:1"),
            Fault::HoldRequest,
        );
        server.del("lock:order:1").await;
        proxy
            .wait_for_where(|command| command.is_script_on("lock:order:1"))
            .await;
        proxy.cut_clients();
        let guard = waiter
            .await
            .unwrap()
            .expect("the request is resent on a new connection");
        guard.extend(TTL).await.unwrap();
        drop(monitor.settled().await);
        drop(monitor.take());
        proxy.release();
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        monitor.settled().await;
        let left = server.pttl("lock:order:1").await;
        assert!(
            left > 40_000,
            "the lease is valid for {:?}, but the key expires in {left} ms",
            guard.remaining()
        );
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// An extension whose reply is lost may still have prolonged the key (guarantee 3).
mod lost_extension_reply {

    use super::*;

    const TTL: Duration = Duration::from_mins(1);

    #[tokio::test]
    async fn release_of_an_extended_lease_is_retried_past_the_first_ttl() {
        let (server, proxy, locks) = behind_a_proxy().await;
        let ttl = Duration::from_secs(3);
        let guard = hold(locks.lock("order:1", ttl)).await;
        let granted = Instant::now();
        proxy.every_where(
            |command| command.is_script_on("lock:order:1"),
            Fault::CutReply,
        );
        let result = guard.extend(TTL).await;
        assert!(
            result
                .as_ref()
                .is_err_and(|error| error.kind() == LockErrorKind::Unavailable),
            "{result:?}"
        );
        assert!(
            server.pttl("lock:order:1").await > 40_000,
            "the extension was executed"
        );

        // Blocks every release until well after the original lease has expired.
        proxy.clear_faults();
        proxy.every_where(
            |command| command.is_script_on("lock:order:1"),
            Fault::CutRequest,
        );
        drop(proxy.take_commands());
        drop(guard);
        proxy
            .wait_for_where(|command| {
                command.is_script_on("lock:order:1")
                    && command.at > granted + Duration::from_millis(4_500)
            })
            .await;
        proxy.clear_faults();
        eventually("the key is released", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }
}

/// A release is resent because its connection closed (guarantee 4).
mod resent_release {

    use super::*;

    const TTL: Duration = Duration::from_mins(1);

    /// The outcome is `Unknown` rather than a lost lease, because the first attempt to release may
    /// have deleted the key before another holder acquired it.
    #[tokio::test]
    async fn resent_release_that_finds_another_holder_returns_unknown() {
        let (server, proxy, locks) = behind_a_proxy().await;
        let guard = hold(locks.lock("order:1", TTL)).await;
        drop(proxy.take_commands());
        proxy.next("EVALSHA", Fault::CutReply);
        let release = tokio::spawn(guard.release());
        proxy.wait_for("EVALSHA").await;
        proxy.requests(Flow::Hold);
        eventually("the release is executed", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
        server
            .set_px("lock:order:1", "another holder", 60_000)
            .await;
        proxy.pass();
        assert_eq!(release.await.unwrap(), ReleaseOutcome::Unknown);
        assert_eq!(
            server.get("lock:order:1").await.as_deref(),
            Some("another holder")
        );
    }
}

/// An acquisition is resent, and the original request arrives after the lease has expired
/// (guarantee 4).
mod acquisition_after_expiry {
    use lock_runtime::OnDrop;

    use super::*;

    /// The late request sets the key again. The release finds it, but that does not prove that the
    /// lock was held throughout.
    #[tokio::test]
    async fn recreated_key_does_not_hide_a_lost_lease() {
        let (server, proxy, locks) = behind_a_proxy().await;
        drop(proxy.take_commands());
        proxy.next("SET", Fault::HoldRequest);
        let call = tokio::spawn(
            locks
                .lock("order:1", Duration::from_secs(3))
                .acquire(OnDrop::Release),
        );
        proxy.wait_for("SET").await;
        proxy.cut_clients();
        let guard = call.await.unwrap().unwrap();
        guard.lost().await;
        eventually("the key expires", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
        proxy.release();
        eventually("the late request arrived", PATIENCE, async || {
            server.exists("lock:order:1").await
        })
        .await;
        assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }
}
