//! The requests that confirm the keys of a multi-key lock behind a proxy, and faults during them.
//! The proxies are doubles with one server. `sharding_proxy` has real shards.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, LockManagerBuilder, LockRequest, OnDrop,
    ReleaseOutcome, StoreErrorKind,
};
use tests::known_proxies::{ALL, Double, ENVOY_HELLO};
use tests::locks::{TTL, lock_all};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::time::sleep;

use super::proxies::lock_and_release;

pub(super) type Mode = fn(LockRequest) -> LockRequest;

pub(super) const MODES: [Mode; 3] = [
    |request| request,
    LockRequest::shared,
    |request| request.permits(1),
];
const KEYS: [&str; 3] = ["a", "b", "c"];
const PROXY_TIMEOUT: &str = "upstream failure";
/// Eight undos may be sent immediately, and then four per second while they fail.
const CALLS: usize = 16;

/// Matches a script that has only this key.
fn confirms(key: &'static str) -> impl Fn(&Command) -> bool + Copy {
    move |command| command.is_script_on(key) && command.args[2] == b"1"
}

/// Matches the release of all of [`KEYS`].
fn is_release(command: &Command) -> bool {
    command.is_script_on("lock:a") && command.args.len() == 8
}

/// Matches the acquisition of two keys.
fn is_acquire(command: &Command) -> bool {
    command.args.len() == 9
}

/// The reply of a shard that does not have the key.
fn not_found() -> Fault {
    Fault::Reply(b":0\r\n".into())
}

struct Scene {
    server: RedisServer,
    proxy: Proxy,
    locks: LockManager,
    has_run: AtomicBool,
}

impl Scene {
    async fn start(builder: LockManagerBuilder) -> Self {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let proxy = Double::Envoy.start(&server);
        let locks = builder.connect(&proxy.url()).await.unwrap();
        Self {
            server,
            proxy,
            locks,
            has_run: AtomicBool::new(false),
        }
    }

    async fn call(&self, mode: Mode, ttl: Duration) -> Result<(), LockError> {
        let body = async {
            self.has_run.store(true, Ordering::SeqCst);
            Ok(())
        };
        mode(self.locks.lock_all(KEYS, ttl)).run(body).await
    }

    /// Polls the call until the proxy has received a matching request.
    async fn poll_until(&self, call: impl Future, wanted: impl Fn(&Command) -> bool) {
        tokio::select! {
            _ = call => panic!("the call has ended"),
            _ = self.proxy.wait_for_where(wanted) => {}
        }
    }

    /// Makes [`CALLS`] calls for two keys each, which must fail.
    async fn fail_many_calls(&self) {
        let calls = (0..CALLS).map(|id| {
            let keys = [format!("a:{id}"), format!("b:{id}")];
            self.locks
                .lock_all(keys.into_iter().map(Key::verbatim), TTL)
                .acquire(OnDrop::Release)
        });
        assert!(join_all(calls).await.iter().all(Result::is_err));
    }

    /// Waits for the first `count` releases of two or three keys.
    async fn undos(&self, count: usize) -> Vec<Command> {
        let is_undo = |it: &Command| it.is_about_a_lock() && matches!(it.args.len(), 7 | 8);
        let undos = || self.proxy.commands().into_iter().filter(is_undo);
        let are_sent = async || undos().count() >= count;
        eventually("the undos are sent", PATIENCE, are_sent).await;
        undos().take(count).collect()
    }

    async fn assert_undone(&self) {
        let is_empty = async || self.server.keys("*").await.is_empty();
        eventually("no key remains", PATIENCE, is_empty).await;
        assert!(!self.has_run.load(Ordering::SeqCst));
    }
}

#[track_caller]
fn assert_unavailable(result: Result<(), LockError>, cause: StoreErrorKind) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    assert_eq!(error.store_error().unwrap().kind(), cause, "{error}");
}

/// Returns the number of commands that acquire and release these keys.
async fn count_commands(locks: &LockManager, proxy: &Proxy, keys: &[&str]) -> usize {
    proxy.take_commands();
    let guard = lock_all(locks, keys).await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    locks.shutdown(PATIENCE).await.unwrap();
    let commands = proxy.commands().into_iter();
    commands.filter(Command::is_about_a_lock).count()
}

#[tokio::test]
async fn only_further_keys_behind_a_proxy_cost_a_command() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let direct = ["", "?protocol=2"].map(|query| (Proxy::start(server.port()), query, 2));
    let proxied = ALL.map(|double| (double.start(&server), "", 4));
    for (proxy, query, for_three_keys) in direct.into_iter().chain(proxied) {
        for (keys, expected) in [(&KEYS[..1], 2), (&KEYS, for_three_keys)] {
            let locks = patient().connect(&(proxy.url() + query)).await.unwrap();
            assert_eq!(count_commands(&locks, &proxy, keys).await, expected);
        }
    }
}

/// Guarantee 1: Envoy's `remove_prefix` rewrites only the first key of a script.
#[tokio::test]
async fn key_that_is_not_found_alone_is_rejected_behind_each_proxy() {
    let server = RedisServer::start().await;
    let mut proxies = Vec::from(ALL.map(|double| double.start(&server)));
    // A proxy that also forwards subscriptions, with which readers could use the wait queue.
    let subscribing = Proxy::start(server.port());
    let hello = format!("{ENVOY_HELLO}\r\n").into_bytes();
    subscribing.every("HELLO", Fault::ReplaceReply(hello));
    proxies.push(subscribing);
    for proxy in proxies {
        proxy.every_where(confirms("lock:c"), not_found());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        for mode in MODES {
            let error = mode(locks.lock_all(KEYS, TTL))
                .acquire(OnDrop::Release)
                .await
                .unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
            assert_eq!(server.keys("*").await, [""; 0]);
        }
    }
}

/// Guarantee 1: two connections to one address can take different paths.
#[tokio::test]
async fn direct_connection_does_not_exempt_one_through_a_proxy() {
    let scene = Scene::start(patient()).await;
    scene.proxy.clear_faults();
    let (accepted, locks) = (scene.proxy.accepted(), scene.locks.clone());
    let on_another_runtime = move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(lock_and_release(&locks));
    };
    let other = tokio::task::spawn_blocking(on_another_runtime);
    other.await.unwrap();
    assert!(scene.proxy.accepted() > accepted);
    assert_eq!(count_commands(&scene.locks, &scene.proxy, &KEYS).await, 4);
}

/// Guarantee 3.
#[tokio::test]
async fn cancelled_call_leaves_no_key() {
    for mode in MODES {
        let scene = Scene::start(patient()).await;
        let last = confirms("lock:c");
        scene.proxy.next_where(last, Fault::HoldRequest);
        scene.poll_until(scene.call(mode, TTL), last).await;
        scene.proxy.release();
        scene.assert_undone().await;
    }
}

/// Guarantee 3, on each server.
#[tokio::test]
async fn cancelled_call_leaves_no_key_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    let servers = quorum.servers().iter();
    let proxies: Vec<_> = servers.map(|server| Double::Envoy.start(server)).collect();
    let locks = patient().connect(&url_through(&proxies)).await.unwrap();
    for proxy in &proxies {
        proxy.next_where(confirms("lock:c"), Fault::HoldRequest);
    }
    let all_confirm = async {
        for proxy in &proxies {
            proxy.wait_for_where(confirms("lock:c")).await;
        }
    };
    tokio::select! {
        result = lock_all(&locks, &KEYS) => panic!("{result:?}"),
        () = all_confirm => {}
    }
    proxies.iter().for_each(Proxy::release);
    let is_empty = async || quorum.count("lock:a").await + quorum.count("lock:c").await == 0;
    eventually("no key remains", PATIENCE, is_empty).await;
}

/// Guarantee 3: the release of a rejected call is itself in doubt.
#[tokio::test]
async fn rejected_call_leaves_no_key_if_its_release_fails() {
    let scene = Scene::start(patient()).await;
    scene.proxy.every_where(confirms("lock:b"), not_found());
    let failure = Fault::error("LOADING Redis is loading the dataset in memory");
    scene.proxy.next_where(is_release, failure);
    // A retry with the same token could lose its keys to that release.
    let result = scene.call(|request| request.wait(PATIENCE), TTL).await;
    assert_unavailable(result, StoreErrorKind::Refused);
    scene.assert_undone().await;
}

/// Guarantee 3, guarantee 5.
#[tokio::test]
async fn call_that_times_out_leaves_no_key() {
    let scene = Scene::start(patient().response_timeout(Duration::from_secs(2))).await;
    scene
        .proxy
        .every_where(confirms("lock:c"), Fault::HoldRequest);
    assert_unavailable(scene.call(MODES[0], TTL).await, StoreErrorKind::Timeout);
    scene.proxy.release();
    scene.assert_undone().await;
}

/// Guarantee 3, guarantee 4.
#[tokio::test]
async fn error_of_the_proxy_leaves_no_key() {
    for key in ["lock:b", "lock:c"] {
        let scene = Scene::start(patient()).await;
        let failure = Fault::error(PROXY_TIMEOUT);
        scene.proxy.next_where(confirms(key), failure);
        assert_unavailable(scene.call(MODES[0], TTL).await, StoreErrorKind::Refused);
        scene.assert_undone().await;
    }
}

/// Guarantee 13: a new connection costs a slow server as much as dozens of commands.
#[tokio::test]
async fn unconfirmed_grant_is_undone_on_its_own_connection() {
    for is_cancelled in [true, false] {
        let scene = Scene::start(patient()).await;
        let (last, call) = (confirms("lock:c"), scene.call(MODES[0], TTL));
        if is_cancelled {
            scene.proxy.next_where(last, Fault::HoldReply);
            scene.poll_until(call, last).await;
            scene.proxy.release();
        } else {
            scene.proxy.next_where(last, Fault::error(PROXY_TIMEOUT));
            assert_unavailable(call.await, StoreErrorKind::Refused);
        }
        scene.assert_undone().await;
        let connection_of = async |wanted: &dyn Fn(&Command) -> bool| {
            scene.proxy.wait_for_where(wanted).await.connection
        };
        assert_eq!(connection_of(&is_release).await, connection_of(&last).await);
    }
}

/// Guarantee 3.
#[tokio::test]
async fn unconfirmed_grant_is_undone_after_its_connection_has_closed() {
    for mode in MODES {
        let scene = Scene::start(patient()).await;
        scene.proxy.every_where(confirms("lock:c"), Fault::CutReply);
        let error = scene.call(mode, TTL).await.unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
        scene.assert_undone().await;
    }
}

/// Guarantee 3.
#[tokio::test]
async fn unconfirmed_grant_is_undone_if_its_connection_is_dead() {
    let scene = Scene::start(patient()).await;
    let last = confirms("lock:c");
    scene.proxy.next_where(last, Fault::SwallowReply);
    let mut call = Box::pin(scene.call(MODES[0], TTL));
    scene.poll_until(&mut call, last).await;
    scene.proxy.black_hole_where(last);
    drop(call);
    scene.assert_undone().await;
}

/// Guarantee 13: the proxy may have timed out because the server is overloaded.
#[tokio::test]
async fn cleanups_after_errors_of_the_proxy_are_throttled() {
    let scene = Scene::start(patient()).await;
    let fails = |command: &Command| command.is_about_a_lock() && !is_acquire(command);
    scene.proxy.every_where(fails, Fault::error(PROXY_TIMEOUT));
    let began = Instant::now();
    scene.fail_many_calls().await;
    scene.undos(CALLS).await;
    assert!(began.elapsed() > Duration::from_secs(1));
    scene.proxy.clear_faults();
    scene.assert_undone().await;
}

/// Guarantee 13: neither an earlier grant on another connection nor many later errors exempt it.
#[tokio::test]
async fn cleanup_of_a_waiter_is_throttled() {
    let check = async |reconnects: bool| {
        let scene = Scene::start(patient()).await;
        let (proxy, failure) = (&scene.proxy, Fault::error(PROXY_TIMEOUT));
        let attempt = |command: &Command| command.is_script_on("lock:a") && command.args.len() > 8;
        let others = |it: &Command| it.is_about_a_lock() && it.args.len() < 9;
        let attempts = async |count: usize| {
            proxy.take_commands();
            let sent = async || proxy.commands().into_iter().filter(attempt).count() >= count;
            eventually("the waiter retries", PATIENCE * 2, sent).await;
        };
        let is_denied = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_denied);
        let denied = move |command: &Command| attempt(command) && flag.load(Ordering::SeqCst);
        proxy.every_where(denied, Fault::error("NOPERM no access to a key"));
        if reconnects {
            proxy.next_where(confirms("lock:c"), Fault::CutReply);
        }
        let fails = move |command: &Command| others(command) && !confirms("lock:b")(command);
        proxy.every_where(fails, failure.clone());
        // A waiter retries such errors only after it has found its key held.
        scene.server.set_px("lock:a", "another", 60_000).await;
        let outage = async {
            attempts(2).await;
            scene.server.del("lock:a").await;
            proxy.wait_for_where(confirms("lock:c")).await;
            if !reconnects {
                proxy.every_where(attempt, failure);
            }
            attempts(if reconnects { 2 } else { 10 }).await;
            scene.fail_many_calls().await;
            is_denied.store(true, Ordering::SeqCst);
        };
        let (result, ()) = tokio::join!(scene.call(|request| request.wait(TTL * 2), TTL), outage);
        assert_unavailable(result, StoreErrorKind::Refused);
        let undos = scene.undos(CALLS - 1).await;
        assert!(!undos.iter().any(is_release), "it has overtaken the others");
    };
    tokio::join!(check(true), check(false));
}

/// Guarantee 13, after a proxy's timeout for an acquisition or for a confirmation.
#[tokio::test]
async fn cleanups_pause_while_the_server_is_slow() {
    // More than an eighth of the response timeout, and too little for a spare connection.
    const LATENCY: Duration = Duration::from_secs(2);

    let check = async |fails: fn(&Command) -> bool| {
        let scene = Scene::start(patient()).await;
        for _ in 0..5 {
            lock_and_release(&scene.locks).await;
        }
        scene.proxy.replies(Flow::Delay(LATENCY));
        let timeout = format!("-{PROXY_TIMEOUT}\r\n").into_bytes();
        scene.proxy.every_where(fails, Fault::ReplaceReply(timeout));
        scene.fail_many_calls().await;
        let undos = scene.undos(9).await;
        assert!(undos[8].at - undos[0].at > LATENCY + Duration::from_millis(500));
        scene.assert_undone().await;
    };
    let is_confirmation = |command: &Command| command.is_about_a_lock() && command.args.len() == 5;
    tokio::join!(check(is_acquire), check(is_confirmation));
}

/// Guarantee 9, guarantee 12: the keys of the first attempt neither block the second nor shorten its
/// lease.
#[tokio::test]
async fn waiter_outlasts_an_error_and_gets_a_full_lease() {
    const DELAY: Duration = Duration::from_millis(300);

    for mode in MODES {
        let scene = Scene::start(patient()).await;
        let failure = Fault::error("LOADING Redis is loading the dataset in memory");
        let (first, last) = (confirms("lock:b"), confirms("lock:c"));
        scene.proxy.next_where(first, Fault::DelayRequest(DELAY));
        scene.proxy.next_where(last, failure);
        let guard = mode(scene.locks.lock_all(KEYS, TTL))
            .wait(TTL)
            .acquire(OnDrop::Release)
            .await;
        let guard = guard.unwrap();
        let commands = scene.proxy.commands().into_iter();
        let attempts: Vec<_> = commands.filter(|it| it.is_script_on("lock:a")).collect();
        assert_eq!(attempts.len(), 2);
        let in_redis = Duration::from_millis(scene.server.pttl("lock:c").await.unsigned_abs());
        assert!(in_redis + attempts[1].at.elapsed() + Duration::from_millis(2) >= TTL);
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        scene.assert_undone().await;
    }
}

/// Guarantee 4: neither is a fault of the configuration.
#[tokio::test]
async fn deleted_or_replaced_key_is_reported_as_lost() {
    for (mode, key) in MODES
        .into_iter()
        .flat_map(|it| [(it, "lock:b"), (it, "lock:c")])
    {
        for is_replaced in [false, true] {
            let scene = Scene::start(patient()).await;
            scene.proxy.next_where(confirms(key), Fault::HoldRequest);
            let mut call = pin!(scene.call(mode, TTL));
            scene.poll_until(call.as_mut(), confirms(key)).await;
            assert!(scene.server.del(key).await);
            if is_replaced {
                scene.server.set_px(key, "another holder", 60_000).await;
            }
            scene.proxy.release();
            assert_unavailable(call.await, StoreErrorKind::TooLate);
            assert_eq!(scene.server.del(key).await, is_replaced);
            scene.assert_undone().await;
        }
    }
}

/// Guarantee 1: the lease starts with the acquire request, so the confirmation is part of it.
#[tokio::test]
async fn confirmation_that_outlasts_the_lease_starts_no_body() {
    const SHORT: Duration = Duration::from_millis(500);

    // The first finds the key expired, and the second finds it in time.
    for fault in [Fault::HoldRequest, Fault::HoldReply] {
        let scene = Scene::start(patient()).await;
        let last = confirms("lock:c");
        scene.proxy.next_where(last, fault);
        let mut call = pin!(scene.call(MODES[0], SHORT));
        scene.poll_until(call.as_mut(), last).await;
        sleep(SHORT).await;
        scene.assert_undone().await;
        scene.proxy.release();
        assert_unavailable(call.await, StoreErrorKind::TooLate);
        scene.assert_undone().await;
    }
}
