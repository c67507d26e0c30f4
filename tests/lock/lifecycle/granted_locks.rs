//! A lock that was granted can be renewed and released (guarantees 1 and 3).

use std::time::Duration;

use lock_runtime::{LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, events, eventually};

const TTL: Duration = Duration::from_mins(1);
const RENEWED_TTL: Duration = Duration::from_secs(6);

/// Asserts that a lease is renewed on the manager's background thread, and that this thread can
/// release locks.
async fn assert_background_work_succeeds(locks: &LockManager) {
    let guard = hold(locks.lock("renewed", RENEWED_TTL).renew()).await;
    // Poll in a loop instead of with `eventually`, whose timer thread does not survive a fork.
    let mut remaining = guard.remaining();
    while guard.remaining() <= remaining {
        remaining = guard.remaining();
        assert!(!remaining.is_zero(), "the lease was not renewed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let reader = hold(locks.lock("read", TTL).shared()).await;
    // Drop the guards on a thread without a tokio runtime, so that the manager's background thread
    // has to release them.
    std::thread::spawn(|| drop((guard, reader))).join().unwrap();
    locks
        .shutdown(PATIENCE)
        .await
        .expect("both locks are released");
}

#[tokio::test]
async fn lock_is_renewed_and_released_after_the_password_has_changed() {
    let server = RedisServer::start().await;
    server
        .call::<()>(&[
            "ACL",
            "SETUSER",
            "locks",
            "on",
            ">old",
            "allkeys",
            "allchannels",
            "+@all",
        ])
        .await;
    let locks = patient()
        .connect(&server.url_with("locks", "old"))
        .await
        .unwrap();
    server
        .call::<()>(&["ACL", "SETUSER", "locks", "resetpass", ">new"])
        .await;
    assert_background_work_succeeds(&locks).await;
    assert_eq!(server.keys("lock:*").await, [""; 0]);
}

#[tokio::test]
async fn lock_is_renewed_and_released_at_maxclients() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server.config_set("maxclients", "1").await;
    assert_background_work_succeeds(&locks).await;
}

#[tokio::test]
async fn lock_is_renewed_and_released_if_new_connections_hang() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient()
        .response_timeout(Duration::from_secs(2))
        .connect(&proxy.url())
        .await
        .unwrap();
    proxy.every("HELLO", Fault::HoldRequest);
    assert_background_work_succeeds(&locks).await;
    assert_eq!(server.keys("lock:*").await, [""; 0]);
}

#[tokio::test]
async fn locks_work_if_either_eval_or_evalsha_is_disabled() {
    for command in ["EVALSHA", "EVAL"] {
        let renamed = RedisServer::start_with(&["--rename-command", command, ""]).await;
        let denied = RedisServer::start().await;
        denied
            .call::<()>(&["ACL", "SETUSER", "default", &format!("-{command}")])
            .await;
        let check = async |server: &RedisServer| {
            assert_background_work_succeeds(&patient().connect(&server.url()).await.unwrap()).await;
            assert_eq!(server.keys("lock:*").await, [""; 0], "without {command}");
        };
        tokio::join!(check(&renamed), check(&denied));
    }
}

#[tokio::test]
async fn failed_upload_is_repeated_on_a_server_without_eval() {
    let server = RedisServer::start().await;
    server
        .call::<()>(&["ACL", "SETUSER", "default", "-eval"])
        .await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let request = locks.lock("order:1", TTL);
    let guard = hold(request).await;

    proxy.next("SCRIPT", Fault::error("BUSY Redis is busy"));
    guard.extend(TTL).await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Guarantee 9.
#[tokio::test]
async fn calls_succeed_once_scripts_can_be_uploaded_without_eval() {
    let server = RedisServer::start().await;
    let acl = ["ACL", "SETUSER", "default", "-eval"];
    server.call::<()>(&[&acl[..], &["-script"]].concat()).await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let acquire = || locks.lock("order:1", TTL).acquire(OnDrop::Release);
    assert!(acquire().await.unwrap_err().is_unavailable());

    server.call::<()>(&[&acl[..], &["+script"]].concat()).await;
    let guard = acquire().await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn no_lock_is_granted_while_scripts_are_forbidden() {
    for rules in [&["-@scripting"][..], &["-eval", "-script"]] {
        let server = RedisServer::start().await;
        server
            .call::<()>(&[&["ACL", "SETUSER", "default"], rules].concat())
            .await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains("EVAL and EVALSHA"),
            "{error}"
        );
        assert!(!server.exists("lock:order:1").await);

        server
            .call::<()>(&["ACL", "SETUSER", "default", "+@scripting"])
            .await;
        assert_eq!(
            hold(locks.lock("order:1", TTL)).await.release().await,
            ReleaseOutcome::Released
        );
    }
}

#[tokio::test]
async fn release_denied_by_acl_is_logged_immediately_and_later_acquisitions_fail() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (server, _proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    server
        .call::<()>(&["ACL", "SETUSER", "default", "-@scripting"])
        .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Unknown);
    let event = events
        .wait_for(|event| event.field("outcome") == "release_rejected")
        .await;
    assert!(event.field("error").contains("NOPERM"), "{event:?}");
    assert!(
        locks
            .lock("order:2", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_unavailable()
    );

    server
        .call::<()>(&["ACL", "SETUSER", "default", "+@scripting"])
        .await;
    eventually("the lock is released", PATIENCE, async || {
        !server.exists("lock:order:1").await
    })
    .await;
}

/// Returns `true` if the manager's background thread exists and is asleep. It then holds no mutex,
/// so the process can fork safely.
#[cfg(target_os = "linux")]
fn is_background_thread_idle() -> bool {
    thread_states().any(|state| state.contains("(lock-runtime) S"))
}

/// Like [`is_background_thread_idle`], for every thread except the current one.
#[cfg(target_os = "linux")]
fn are_other_threads_idle() -> bool {
    thread_states()
        .filter(|state| !state.contains(") S"))
        .count()
        == 1
}

#[cfg(target_os = "linux")]
fn thread_states() -> impl Iterator<Item = String> {
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok())
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn lock_is_renewed_and_released_after_a_fork() {
    if ran_in_separate_process().await {
        return;
    }
    let server = RedisServer::start().await;
    let locks = patient().connect_lazy(&server.url()).unwrap();
    eventually("the manager has connected", PATIENCE, async || {
        server
            .clients()
            .await
            .iter()
            .any(|client| client.field("cmd") == "info")
            && is_background_thread_idle()
    })
    .await;
    // Fork from a new thread, which is outside this test's tokio runtime, so that the child process
    // can start its own runtime.
    let status = std::thread::spawn(move || {
        let runtime = || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap()
        };
        let plain_call = async || {
            let guard = hold(locks.lock("plain", TTL)).await;
            guard.release().await;
        };
        // The child inherits whatever this thread remembers of its process.
        runtime().block_on(plain_call());
        while !is_background_thread_idle() {
            std::thread::yield_now();
        }
        if let fork::Fork::Parent(child) = fork::fork().unwrap() {
            return fork::waitpid(child).unwrap();
        }
        let run = std::panic::AssertUnwindSafe(|| {
            runtime().block_on(async {
                plain_call().await;
                let threads = std::fs::read_dir("/proc/self/task").unwrap().count();
                assert_eq!(threads, 2, "the first call starts the background thread");
                assert_background_work_succeeds(&locks).await;
            });
        });
        std::process::exit(i32::from(std::panic::catch_unwind(run).is_err()))
    });
    assert_eq!(status.join().unwrap(), 0, "the child process failed");
}

/// The parent would take the reply to such a request for that of its own next one.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn forked_child_does_not_write_to_the_socket_of_its_parents_workers() {
    if ran_in_separate_process().await {
        return;
    }
    let server = RedisServer::start().await;
    let url = server.url();
    let parent = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let locks = runtime.block_on(patient().connect(&url)).unwrap();
        let plain_call = async || {
            let guard = locks.lock("plain", TTL).acquire(OnDrop::Release).await?;
            Ok::<_, lock_runtime::LockError>(guard.release().await)
        };
        runtime.block_on(plain_call()).unwrap();
        while !are_other_threads_idle() {
            std::thread::yield_now();
        }
        let fork::Fork::Parent(child) = fork::fork().unwrap() else {
            let mut call = Box::pin(plain_call());
            let is_pending = runtime
                .block_on(async { futures_util::FutureExt::now_or_never(&mut call).is_none() });
            std::process::exit(i32::from(!is_pending));
        };
        assert_eq!(fork::waitpid(child).unwrap(), 0);
        runtime.block_on(plain_call())
    });
    assert_eq!(parent.join().unwrap().unwrap(), ReleaseOutcome::Released);
}
