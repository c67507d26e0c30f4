//! Cancellation and requests with an unknown outcome: no key is left behind, and an abandoned
//! request never makes a later call in the same process fail with `Busy`.

use std::time::Duration;

use lock_runtime::redis::aio::{ConnectionLike, MultiplexedConnection};
use lock_runtime::{Key, LockError, LockManager, OnDrop, ReleaseOutcome, redis, redis_lock};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient, patient_behind_a_proxy, patient_connection};
use tests::monitor::Monitor;
use tests::poll::drop_after;
use tests::process::Process;
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(30);

/// Asserts that the next call in this process acquires the lock without `wait`.
async fn assert_next_call_acquires(locks: &LockManager, context: &str) {
    match locks.lock("order:1", TTL).acquire(OnDrop::Release).await {
        Ok(guard) => assert_eq!(guard.release().await, ReleaseOutcome::Released, "{context}"),
        Err(error) => panic!("{context}: {error}"),
    }
}

/// Defines a locked function whose body needs a few polls. The tests define one such function for
/// each combination of options that changes how a call is polled.
macro_rules! call {
    ($name:ident, $($option:tt)*) => {
        #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks, on_cancel = release, $($option)*)]
        async fn $name(locks: &LockManager, id: u64) -> Result<(), LockError> {
            for _ in 0..3 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        }
    };
}

call!(plain, release = wait);
call!(waits, wait = "5s");
call!(renews, renew, wait = "5s");
call!(watches, on_lost = cancel);
call!(in_background, release = background);
call!(
    all_options,
    release = background,
    renew,
    wait = "5s",
    on_lost = cancel
);

macro_rules! for_each_call {
    ($locks:expr, $polls:expr, $context:expr) => {
        for_each_call!($locks, $polls, $context, plain, waits, renews, watches, in_background, all_options)
    };
    ($locks:expr, $polls:expr, $context:expr, $($name:ident),*) => {
        $({
            // The call may complete in fewer polls, which is not a failure.
            let _ = drop_after($name($locks, 1), $polls).await;
            assert_next_call_acquires($locks, &format!("{}, {} dropped after {} polls", $context, stringify!($name), $polls)).await;
        })*
    };
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn call_dropped_at_any_poll_leaves_no_key() {
    let (server, _proxy, redis) = behind_a_proxy().await;
    for (locks, context) in [(&redis, "redis"), (&LockManager::in_memory(), "memory")] {
        for polls in 1..=9 {
            for_each_call!(locks, polls, context);
        }
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn call_dropped_on_a_slow_network_leaves_no_key() {
    let (server, proxy, locks) = behind_a_proxy().await;
    proxy.replies(Flow::Delay(Duration::from_millis(15)));
    for polls in 1..=5 {
        for_each_call!(&locks, polls, "slow replies");
    }
    proxy.pass();
    proxy.requests(Flow::Delay(Duration::from_millis(15)));
    for polls in 1..=5 {
        for_each_call!(&locks, polls, "slow requests");
    }
    proxy.pass();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A call is dropped while it waits for a reply that never arrives. The cleanup deletes the key
/// that it set (guarantee 3).
#[tokio::test]
async fn call_dropped_after_a_lost_reply_leaves_no_key() {
    let (server, proxy, locks) = behind_a_proxy().await;
    proxy.next("SET", Fault::SwallowReply);
    tokio::select! {
        // On a busy machine, a retry on another connection may complete the call first.
        _ = plain(&locks, 1) => {}
        () = eventually("the key is set", PATIENCE, async || server.exists("lock:order:1").await) => {}
    }
    eventually("the key is cleaned up", PATIENCE, async || {
        !server.exists("lock:order:1").await
    })
    .await;
    assert_next_call_acquires(&locks, "after a swallowed reply").await;
}

/// If the first waiter in the queue is cancelled after Redis has granted its request, the next
/// waiter still acquires the lock (guarantees 3 and 10).
#[tokio::test]
async fn cancelled_queue_head_does_not_block_the_next_waiter() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    // Use a new key in each iteration, because the cleanup of the previous key may still be
    // pending.
    for id in 0..20 {
        proxy.next("SET", Fault::HoldReply);
        let caller = || {
            let locks = locks.clone();
            tokio::spawn(async move { waits(&locks, id).await })
        };
        let head = caller();
        tokio::task::yield_now().await;
        let next = caller();
        eventually(
            "the queue head's request is executed",
            PATIENCE,
            async || server.exists(&format!("lock:order:{id}")).await,
        )
        .await;
        head.abort();
        proxy.release();
        next.await
            .unwrap()
            .expect("the next waiter does not wait for the cancelled head's ttl");
        assert!(head.await.unwrap_err().is_cancelled());
    }
}

/// An acquire request lists the tokens of earlier cancelled calls, which may still hold its keys. A
/// multi-key request lists each such token once, not once per key (guarantee 10).
#[tokio::test]
async fn multi_key_request_lists_each_cancelled_calls_token_only_once() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    let all = |n: u32| (0..n).map(|n| format!("stock:{n}"));
    let keys = 50;
    let attempts = 10;
    proxy.black_hole_existing();
    for _ in 0..attempts {
        assert!(
            drop_after(
                locks
                    .lock_all(all(keys).map(Key::verbatim), TTL)
                    .acquire(OnDrop::Release),
                1
            )
            .await
            .is_pending()
        );
    }
    drop(proxy.take_commands());
    hold(locks.lock_all(all(keys).map(Key::verbatim), TTL))
        .await
        .release()
        .await;
    // Ignore cleanup commands, which are longer because they also name the queue of each key.
    let sent = proxy
        .take_commands()
        .into_iter()
        .filter(|command| !command.is_script_on("queue:{lock:stock:0}"));
    let longest = sent.map(|command| command.args.len()).max();
    // The command has the keys, the tokens and fewer than ten other arguments.
    assert!(longest < Some(50 + 10 + 10), "{longest:?} words");
}

/// Covers guarantee 3 (no orphaned locks).
mod unknown_outcome {
    use lock_runtime::OnDrop;

    use super::*;

    /// Lets a delayed acquire request reach Redis only after the first cleanup has found no key.
    /// Asserts that the cleanup is repeated, and deletes the key that the request set long before
    /// its ttl has elapsed.
    async fn assert_late_request_is_cleaned_up(server: &RedisServer, proxy: &Proxy) {
        let monitor = Monitor::attach(server);
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        assert!(
            !server.exists("lock:order:1").await,
            "the delayed request arrived too early"
        );
        proxy.release();
        monitor
            .wait_for(|command| command.is("SET") && !command.in_script())
            .await;
        eventually("the key is cleaned up", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }

    /// The acquire request is delayed in the network, the call fails, and the client's connection
    /// closes. The request then reaches Redis, and the key that it sets must be deleted.
    #[tokio::test]
    async fn late_request_of_a_failed_call_is_cleaned_up() {
        let (server, proxy, locks) = behind_a_proxy().await;
        proxy.next("SET", Fault::HoldRequest);
        // The manager retries the request on another connection. Reject that retry, so that the
        // call fails.
        let full = Fault::error("OOM command not allowed when used memory > 'maxmemory'.");
        proxy.next_where(|command| command.is_script_on("lock:order:1"), full);
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.is_unavailable(), "{error}");
        proxy.cut_clients();
        assert_late_request_is_cleaned_up(&server, &proxy).await;
    }

    /// Covers guarantee 3 (no orphaned locks).
    #[tokio::test]
    async fn late_request_of_a_cancelled_call_is_cleaned_up() {
        let (server, proxy, locks) = patient_behind_a_proxy().await;
        proxy.next("SET", Fault::HoldRequest);
        tokio::select! {
            _ = locks.lock("order:1", TTL).acquire(OnDrop::Release) => panic!("the call returned although the proxy holds its request"),
            _ = proxy.wait_for("SET") => {}
        }
        proxy.cut_clients();
        assert_late_request_is_cleaned_up(&server, &proxy).await;
    }

    /// A proxy replies with an error although the server has set the key (guarantee 3).
    #[tokio::test]
    async fn key_is_cleaned_up_after_a_proxy_error() {
        let (server, proxy, locks) = patient_behind_a_proxy().await;
        proxy.next(
            "SET",
            Fault::ReplaceReply(b"-upstream failure\r\n".to_vec()),
        );
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains("upstream failure"),
            "{error}"
        );
        eventually("the key is cleaned up", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }

    /// The first request is delayed and its retry is granted. The cleanup must not delete the held
    /// lock, and must still delete the late request's key after the release (guarantees 1 and 3).
    #[tokio::test]
    async fn cleanup_after_a_retry_does_not_delete_the_held_lock() {
        let (server, proxy, locks) = patient_behind_a_proxy().await;
        proxy.next("SET", Fault::HoldRequest);
        let call = tokio::spawn(locks.lock("order:1", TTL).acquire(OnDrop::Release));
        proxy.wait_for("SET").await;
        proxy.cut_clients();
        let guard = call
            .await
            .unwrap()
            .expect("the retry on a new connection succeeds");
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_millis(40)).await;
            assert_eq!(
                server.get("lock:order:1").await.as_deref(),
                Some(guard.token())
            );
        }
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        assert_late_request_is_cleaned_up(&server, &proxy).await;
    }
}

/// The first acquire request is delayed, its retry is granted, and `hold_after_ok` retains the key.
/// The cleanup must continue after the retained key expires, because the first request can still
/// arrive (guarantee 3).
#[tokio::test]
async fn late_request_is_cleaned_up_after_retention_ends() {
    #[redis_lock(key = "order:<id>", ttl = "60s", hold_after_ok = "500ms", manager = locks)]
    async fn request(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.next("SET", Fault::HoldRequest);
    let call = tokio::spawn(async move { request(&locks, 1).await });
    proxy.wait_for("SET").await;
    proxy.cut_clients();
    call.await
        .unwrap()
        .expect("the retry on a new connection succeeds");
    let gone = async || !server.exists("lock:order:1").await;
    eventually("the retained key expires", PATIENCE, gone).await;
    let monitor = Monitor::attach(&server);
    proxy.release();
    monitor
        .wait_for(|command| command.is("SET") && !command.in_script())
        .await;
    eventually("the key is cleaned up", PATIENCE, gone).await;
}

/// Covers guarantee 3 (no orphaned locks).
mod release_in_background {

    use super::*;

    /// The release is queued on the connection before the call returns, so the next call's request
    /// follows it.
    #[tokio::test]
    async fn release_is_sent_before_the_call_returns() {
        let (_server, proxy, locks) = patient_behind_a_proxy().await;
        for _ in 0..50 {
            drop(proxy.take_commands());
            in_background(&locks, 1).await.unwrap();
            in_background(&locks, 1).await.unwrap();
            hold(locks.lock("order:1", TTL)).await.release().await;
            // Ignore other connections: if the test's thread stalls briefly, the background thread
            // sends a second copy of the release on one of them.
            let own = proxy
                .take_commands()
                .into_iter()
                .filter(|command| command.connection == 1);
            let sent: Vec<_> = own.map(|command| command.words()[0].clone()).collect();
            assert_eq!(sent, ["SET", "EVALSHA", "SET", "EVALSHA", "SET", "EVALSHA"]);
        }
    }

    /// A call that is rejected while a release is pending waits for that release and then retries.
    #[tokio::test]
    async fn next_call_waits_until_a_retried_background_release_completes() {
        let (server, proxy, locks) = behind_a_proxy().await;
        for _ in 0..5 {
            server.script_flush().await;
            in_background(&locks, 1).await.unwrap();
            assert_next_call_acquires(&locks, "after NOSCRIPT").await;
        }
        proxy.next("EVALSHA", Fault::CutRequest);
        in_background(&locks, 1).await.unwrap();
        assert_next_call_acquires(&locks, "after a reconnect").await;
    }

    /// With `release = background`, a function whose output is not `Send` still returns a `Send`
    /// future, as it does without the attribute (guarantee 6).
    #[tokio::test]
    async fn future_is_send_even_if_the_output_is_not() {
        #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks, release = background)]
        async fn not_send(
            locks: LockManager,
            id: u64,
        ) -> Result<std::rc::Rc<u64>, Box<dyn std::error::Error>> {
            tokio::task::yield_now().await;
            Ok(std::rc::Rc::new(id))
        }
        fn is_send<F: Future + Send>(future: F) -> F {
            future
        }
        let (_server, _proxy, locks) = behind_a_proxy().await;
        assert_eq!(*is_send(not_send(locks, 7)).await.unwrap(), 7);
    }
}

/// A clean shutdown leaves no keys, and the keys of a killed process expire (guarantee 3).
mod process_exit {

    use super::*;

    const URL: &str = "LOCK_RUNTIME_TEST_ENDING";
    const HOW: &str = "LOCK_RUNTIME_TEST_HOW";

    #[tokio::test]
    #[ignore = "entry point of a child process"]
    async fn child_process_entry_point() {
        let (Ok(url), Ok(how)) = (std::env::var(URL), std::env::var(HOW)) else {
            return;
        };
        let locks = patient().connect(&url).await.unwrap();
        let mut guards = Vec::new();
        for n in 0..1_000 {
            guards.push(
                hold(locks.lock(Key::verbatim(format!("n:{n}")), Duration::from_secs(2))).await,
            );
        }
        if how == "shutdown" {
            drop(guards);
            in_background(&locks, 1).await.unwrap();
            locks.shutdown(PATIENCE).await.unwrap();
            println!("down");
        } else {
            println!("holding");
            std::future::pending::<()>().await;
        }
    }

    #[tokio::test]
    async fn clean_shutdown_leaves_no_key() {
        let server = RedisServer::start().await;
        let child = Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(URL, &server.url()), (HOW, "shutdown")],
        );
        child.wait_for_line("down").await;
        assert_eq!(server.keys("*").await, Vec::<String>::new());
        assert!(child.wait(PATIENCE).await.success());
    }

    #[tokio::test]
    async fn keys_of_a_killed_process_expire_within_their_ttl() {
        let server = RedisServer::start().await;
        let child = Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(URL, &server.url()), (HOW, "killed")],
        );
        child.wait_for_line("holding").await;
        child.kill();
        let left = server.pttl("lock:n:999").await;
        assert!(
            left <= 2_000 && left != -1,
            "the key must expire within its ttl, but PTTL is {left}"
        );
        let locks = patient().connect(&server.url()).await.unwrap();
        let guard = hold(locks.lock("n:999", TTL).wait(PATIENCE)).await;
        drop(guard);
        eventually("the other keys expire", PATIENCE, async || {
            server.keys("lock:n:*").await.is_empty()
        })
        .await;
    }
}

/// The first waiter in the queue is cancelled while its acquire request is in flight (guarantees 4
/// and 10).
mod cancelled_queue_head {
    use lock_runtime::OnDrop;

    use super::*;

    #[tokio::test]
    async fn remaining_waiters_acquire_the_lock_after_the_first_is_cancelled() {
        let (server, proxy, locks) = behind_a_proxy().await;
        server
            .set_px("lock:order:1", "another holder", 60_000)
            .await;
        let monitor = Monitor::attach(&server);
        let waiting = || {
            tokio::spawn(
                locks
                    .lock("order:1", TTL)
                    .wait(Duration::from_secs(30))
                    .acquire(OnDrop::Release),
            )
        };
        let head = waiting();
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        let mut behind: Vec<_> = (0..5).map(|_| waiting()).collect();
        // Wait for longer than the response timeout.
        tokio::time::sleep(Duration::from_millis(3_200)).await;
        monitor.settled().await;
        drop(proxy.take_commands());
        // Delay replies, but by much less than the response timeout.
        proxy.replies(Flow::Delay(Duration::from_millis(50)));
        server.set_px("lock:order:1", "another one", 60_000).await;
        proxy
            .wait_for_where(|command| command.is_script_on("lock:order:1"))
            .await;
        head.abort();
        assert!(head.await.unwrap_err().is_cancelled());
        server.del("lock:order:1").await;
        for waiter in behind.drain(..) {
            let guard = waiter
                .await
                .unwrap()
                .expect("a cancelled queue head must not fail other waiters");
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }
}

/// A user-supplied connection that switches sockets between requests, like the `ConnectionManager`
/// of `redis` (guarantee 3).
mod reconnecting_user_connection {
    use lock_runtime::OnDrop;

    use super::*;
    use std::sync::{Arc, Mutex};

    #[derive(Clone)]
    struct Reconnecting(Arc<Mutex<MultiplexedConnection>>);

    impl Reconnecting {
        fn current(&self) -> MultiplexedConnection {
            self.0.lock().unwrap().clone()
        }
    }

    impl ConnectionLike for Reconnecting {
        fn req_packed_command<'a>(
            &'a mut self,
            cmd: &'a redis::Cmd,
        ) -> redis::RedisFuture<'a, redis::Value> {
            let mut current = self.current();
            Box::pin(async move { current.req_packed_command(cmd).await })
        }

        fn req_packed_commands<'a>(
            &'a mut self,
            pipeline: &'a redis::Pipeline,
            offset: usize,
            count: usize,
        ) -> redis::RedisFuture<'a, Vec<redis::Value>> {
            let mut current = self.current();
            Box::pin(async move { current.req_packed_commands(pipeline, offset, count).await })
        }

        fn get_db(&self) -> i64 {
            0
        }
    }

    #[tokio::test]
    async fn late_request_on_the_old_socket_is_cleaned_up() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let client = redis::Client::open(proxy.url()).unwrap();
        let connection = Reconnecting(Arc::new(Mutex::new(patient_connection(&client).await)));
        let locks = LockManager::builder()
            .response_timeout(Duration::from_secs(3))
            .build_on(connection.clone());
        // Make the server cache the scripts.
        let first = hold(locks.lock("order:2", TTL)).await;
        assert_eq!(first.release().await, ReleaseOutcome::Released);
        let monitor = Monitor::attach(&server);
        proxy.next_where(
            |command| command.is_script_on("lock:order:1"),
            Fault::HoldRequest,
        );
        let call = tokio::spawn(locks.lock("order:1", TTL).acquire(OnDrop::Release));
        proxy
            .wait_for_where(|command| command.is_script_on("lock:order:1"))
            .await;
        let another = patient_connection(&client).await;
        *connection.0.lock().unwrap() = another;
        call.abort();
        assert!(call.await.unwrap_err().is_cancelled());
        // The cleanup reaches the server before the delayed acquire request.
        monitor
            .wait_for(|command| command.is_script_on("lock:order:1"))
            .await;
        let scripts = || {
            monitor
                .seen()
                .into_iter()
                .filter(|command| command.is_script_on("lock:order:1"))
        };
        let before = scripts().count();
        proxy.release();
        eventually("the delayed request arrives", PATIENCE, async || {
            scripts().count() > before
        })
        .await;
        eventually("the late request's key is deleted", PATIENCE, async || {
            !server.exists("lock:order:1").await
        })
        .await;
    }
}
