//! Running once: `hold_at_least` and `hold_after_ok` retain the key after the body (guarantee 2).

mod expired_key;
mod release_paths;
mod shared_locks;
mod waiting_duplicates;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, OnDrop, OptionFault, ReleaseOutcome, redis_lock};
use tests::events;
use tests::locks::{Backend, TTL, backends, behind_a_proxy, expect_busy, hold, lock_exclusive};
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

#[redis_lock(key = "job", ttl = "10s", hold_at_least = "1500ms", manager = locks)]
async fn job(locks: &LockManager, ran: &AtomicUsize, ok: bool) -> Result<(), LockError> {
    ran.fetch_add(1, Ordering::SeqCst);
    assert!(ok, "the job fails");
    Ok(())
}

#[tokio::test]
async fn hold_at_least_retains_the_key_after_success_or_panic() {
    for backend in backends().await {
        for ok in [true, false] {
            let ran = Arc::new(AtomicUsize::new(0));
            let began = Instant::now();
            let first = tokio::spawn({
                let locks = backend.locks.clone();
                let ran = Arc::clone(&ran);
                async move { job(&locks, &ran, ok).await }
            });
            assert_eq!(
                first.await.is_ok(),
                ok,
                "the body's panic must reach the caller"
            );
            let again = AtomicUsize::new(0);
            for locks in [&backend.locks, &backend.other_process] {
                match job(locks, &again, true).await {
                    Err(error) => assert!(error.is_busy(), "{error}"),
                    // On a busy machine, the retention period may already have elapsed.
                    Ok(()) => {
                        assert!(
                            began.elapsed() >= Duration::from_millis(1_495),
                            "the job ran twice in one retention period"
                        );
                    }
                }
            }
            let next = hold(backend.other_process.lock("job", TTL).wait(PATIENCE)).await;
            let age = began.elapsed();
            // The key expires after the retention period, not after the whole ttl.
            assert!(age >= Duration::from_millis(1_495), "{age:?}");
            assert!(
                age < Duration::from_secs(9) || again.into_inner() > 0,
                "{age:?}"
            );
            assert_eq!(ran.load(Ordering::SeqCst), 1);
            next.release().await;
        }
    }
}

#[redis_lock(
    key = "req:<id>", ttl = "10s", hold_after_ok = "3s", manager = locks, release = background,
    or_else = |error| Err(error.to_string())
)]
async fn request_in_background(locks: &LockManager, id: u64, ok: bool) -> Result<u64, String> {
    if ok {
        Ok(id)
    } else {
        Err("rejected by the body".to_owned())
    }
}

#[tokio::test]
async fn hold_after_ok_retains_the_key_only_if_the_body_returns_ok() {
    let check_retention = async |backend: Backend| {
        assert!(
            request_in_background(&backend.locks, 1, false)
                .await
                .is_err()
        );
        let began = Instant::now();
        let retried = request_in_background(&backend.locks, 1, true).await;
        assert_eq!(retried, Ok(1), "a failed request may be retried");
        let again = request_in_background(&backend.other_process, 1, true)
            .await
            .unwrap_err();
        assert!(again.contains("already done"), "{again}");
        let next = hold(backend.other_process.lock("req:1", TTL).wait(PATIENCE)).await;
        // The key expires after the retention period, not after the whole ttl.
        assert!(
            (2_950..8_000).contains(&began.elapsed().as_millis()),
            "{:?}",
            began.elapsed()
        );
        next.release().await;
    };
    let [redis, memory] = backends().await;
    tokio::join!(check_retention(redis), check_retention(memory));
}

struct Reply(u16);

impl lock_runtime::Succeeded for Reply {
    fn succeeded(&self) -> bool {
        self.0 < 400
    }
}

#[redis_lock(
    key = "reply:<status>", ttl = "10s", hold_after_ok = "60s", manager = locks, or_else = |_| Reply(503)
)]
async fn reply(locks: &LockManager, status: u16) -> Reply {
    Reply(status)
}

#[tokio::test]
async fn custom_return_type_decides_whether_hold_after_ok_retains_the_key() {
    for backend in backends().await {
        assert_eq!(reply(&backend.locks, 500).await.0, 500);
        assert_eq!(reply(&backend.locks, 500).await.0, 500);
        assert_eq!(reply(&backend.locks, 200).await.0, 200);
        assert_eq!(
            reply(&backend.locks, 200).await.0,
            503,
            "a successful call ran twice"
        );
    }
}

/// Whether the key is retained is decided when the body returns. If the caller drops the call while
/// it awaits the release, the key is still retained, and a retried release does not extend the
/// retention period (guarantee 2).
#[tokio::test]
async fn cancelling_during_the_release_keeps_the_retention_period() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.next("EVALSHA", Fault::HoldRequest);
    tokio::select! {
        _ = reply(&locks, 200) => panic!("the call returned although the proxy holds its release"),
        _ = proxy.wait_for("EVALSHA") => {}
    }
    proxy.release();
    eventually("the key is retained", PATIENCE, async || {
        let left = server.pttl("lock:reply:200").await;
        left > 50_000 && left <= 60_000
    })
    .await;
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn call_cancelled_with_on_cancel_release_can_be_retried_immediately() {
    #[redis_lock(
        key = "req", ttl = "10m", hold_after_ok = "10m", manager = locks, on_cancel = release
    )]
    async fn once(locks: &LockManager, body: impl Future<Output = ()>) -> Result<(), LockError> {
        body.await;
        Ok(())
    }
    for backend in backends().await {
        let (started, has_started) = tokio::sync::oneshot::channel();
        let hang = async {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            result = once(&backend.locks, hang) => panic!("the call has ended: {result:?}"),
            _ = has_started => {}
        }
        once(&backend.locks, async {}).await.unwrap();
    }
}

/// Covers guarantee 2 (ownership) and guarantee 4 (accurate errors).
#[tokio::test]
async fn retaining_a_deleted_key_logs_the_loss() {
    if ran_in_separate_process().await {
        return;
    }
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let guard = hold(backend.locks.lock("held-lost", TTL).hold_at_least(TTL)).await;
    server.del("lock:held-lost").await;
    let recorder = events::global();
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    assert!(
        !server.exists("lock:held-lost").await,
        "the release recreated a deleted key"
    );
    recorder
        .for_key("held-lost")
        .wait_for(|event| event.field("outcome") == "expired")
        .await;
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn hold_at_least_longer_than_the_ttl_is_rejected() {
    for backend in backends().await {
        let error = backend
            .locks
            .lock("x", TTL)
            .hold_at_least(TTL * 2)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let Some(fault) = error.option_fault() else {
            panic!("{error}")
        };
        assert_eq!(fault, OptionFault::HoldLongerThanTtl);
    }
}

/// `shutdown` completes pending releases, and retained keys keep their retention period.
#[tokio::test]
async fn retained_key_survives_shutdown() {
    let [backend, _] = backends().await;
    let guard = hold(
        backend
            .locks
            .lock("kept", TTL)
            .hold_at_least(Duration::from_secs(20)),
    )
    .await;
    drop(guard);
    backend.locks.shutdown(PATIENCE).await.unwrap();
    let left = backend.server.as_ref().unwrap().pttl("lock:kept").await;
    assert!((15_000..=20_000).contains(&left), "{left}");
}

/// The cleanup that follows a retried acquisition does not delete the retained key (guarantee 2).
#[tokio::test]
async fn retried_acquisition_still_retains_the_key() {
    let (server, proxy, locks, other_process) = behind_a_proxy().await;
    proxy.next("SET", Fault::CutReply);
    let guard = hold(
        locks
            .lock("job", TTL)
            .hold_at_least(Duration::from_secs(20)),
    )
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        expect_busy(lock_exclusive(&other_process, "job").await);
    }
    let left = server.pttl("lock:job").await;
    assert!((15_000..=20_000).contains(&left), "{left}");
}

/// A renewal that is in flight when the body ends must not extend the retention to a whole ttl
/// (guarantee 5).
#[tokio::test]
async fn delayed_renewal_does_not_extend_the_retention() {
    let (server, proxy, locks, _) = behind_a_proxy().await;
    let request = locks.lock("job", Duration::from_secs(9)).renew();
    let guard = hold(request.hold_at_least(Duration::from_secs(4))).await;
    let began = Instant::now();
    drop(proxy.take_commands());
    proxy.next("EVALSHA", Fault::DelayRequest(Duration::from_millis(150)));
    proxy.wait_for("EVALSHA").await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    eventually("the key is free", PATIENCE, async || {
        !server.exists("lock:job").await
    })
    .await;
    // If the renewal took effect, the key would expire after 12 s.
    assert!(
        began.elapsed() < Duration::from_secs(8),
        "{:?}",
        began.elapsed()
    );
}

#[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
async fn outer(locks: &LockManager, id: u64) -> Result<(), LockError> {
    inner(locks, id).await
}

#[redis_lock(key = "order:<id>", ttl = "5s", hold_after_ok = "20s", manager = locks)]
async fn inner(locks: &LockManager, id: u64) -> Result<(), LockError> {
    Ok(())
}

/// The retention of a nested call applies to the lease that it re-entered (guarantee 7).
#[tokio::test]
async fn retention_period_of_a_nested_call_applies_to_the_outer_lease() {
    let [backend, _] = backends().await;
    outer(&backend.locks, 1).await.unwrap();
    let left = backend.server.as_ref().unwrap().pttl("lock:order:1").await;
    assert!((15_000..=20_000).contains(&left), "{left}");
}

/// A request that reaches Redis late must neither extend a retention period nor shorten the lease
/// of a running body.
mod late_requests {
    use super::*;
    use lock_runtime::OnDrop;
    use tests::proxy::Command;
    use tokio::runtime::Builder;

    /// Matches a command that extends `order:1` to `ttl` milliseconds.
    fn is_extension_to(ttl: &'static str) -> impl Fn(&Command) -> bool + Send + 'static {
        move |command| {
            let words = command.words();
            (command.is("EVALSHA") || command.is("EVAL"))
                && words.iter().any(|word| word == "lock:order:1")
                && words.last().is_some_and(|last| last == ttl)
        }
    }

    async fn behind_a_proxy(response_timeout: Duration) -> (RedisServer, Proxy, LockManager) {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let builder = patient().response_timeout(response_timeout);
        let locks = builder.connect(&proxy.url()).await.unwrap();
        (server, proxy, locks)
    }

    #[redis_lock(key = "order:<id>", ttl = "9s", hold_at_least = "50ms", manager = locks)]
    async fn outer(
        locks: &LockManager,
        server: &RedisServer,
        proxy: &Proxy,
        id: u64,
    ) -> Result<(), LockError> {
        let token = server.get("lock:order:1").await;
        inner(locks, proxy, id).await?;
        proxy.release();
        // Renewals are handled in order. So once a second lock has been renewed, the manager has
        // handled the delayed reply to the renewal of `order:1`, and has sent any follow-up
        // command.
        let other = locks
            .lock("another", Duration::from_millis(2_700))
            .renew()
            .acquire(OnDrop::Release)
            .await?;
        proxy
            .wait_for_where(|command| command.is_script_on("lock:another"))
            .await;
        other.release().await;
        assert_eq!(
            server.get("lock:order:1").await,
            token,
            "the key changed while the body was running"
        );
        Ok(())
    }

    #[redis_lock(key = "order:<id>", ttl = "2s", renew, manager = locks)]
    async fn inner(locks: &LockManager, proxy: &Proxy, id: u64) -> Result<(), LockError> {
        proxy.wait_for_where(is_extension_to("9000")).await;
        Ok(())
    }

    /// A nested call with `renew` returns while its renewal is in flight. The outer body must keep
    /// the key (guarantee 1).
    #[tokio::test]
    async fn nested_renewal_does_not_end_the_outer_lease() {
        let (server, proxy, locks) = behind_a_proxy(PATIENCE).await;
        proxy.next_where(is_extension_to("9000"), Fault::HoldReply);
        outer(&locks, &server, &proxy, 1).await.unwrap();
        assert!(!server.exists("lock:order:1").await);
    }

    #[redis_lock(key = "order:<id>", ttl = "9s", renew, hold_after_ok = "3s", manager = locks)]
    async fn request(locks: &LockManager, proxy: &Proxy, id: u64) -> Result<(), LockError> {
        proxy.wait_for_where(is_extension_to("9000")).await;
        Ok(())
    }

    /// A renewal is in flight when the body ends and is retried. The first attempt reaches Redis
    /// after the retry has completed (guarantee 3).
    #[tokio::test]
    async fn renewal_in_flight_at_release_does_not_extend_retention() {
        let (server, proxy, locks) = behind_a_proxy(Duration::from_millis(1_500)).await;
        proxy.next_where(is_extension_to("9000"), Fault::HoldRequest);
        request(&locks, &proxy, 1).await.unwrap();
        eventually(
            "the retention period is nearly over",
            PATIENCE,
            async || server.pttl("lock:order:1").await < 2_000,
        )
        .await;
        proxy.release();
        eventually(
            "the key expires after its retention period",
            Duration::from_secs(7),
            async || !server.exists("lock:order:1").await,
        )
        .await;
    }

    #[redis_lock(key = "order:<id>", ttl = "9s", renew, hold_after_ok = "3s", manager = locks)]
    async fn renewed_request(
        locks: &LockManager,
        server: &RedisServer,
        id: u64,
    ) -> Result<(), LockError> {
        let mut before = i64::MAX;
        eventually("the lease is renewed", PATIENCE, async || {
            let left = server.pttl("lock:order:1").await;
            left > std::mem::replace(&mut before, left)
        })
        .await;
        Ok(())
    }

    /// A renewal is delayed, and its retry succeeds while the body runs. The first attempt reaches
    /// Redis after the release (guarantee 3).
    #[tokio::test]
    async fn duplicate_renewal_does_not_extend_retention() {
        let (server, proxy, locks) = behind_a_proxy(Duration::from_millis(1_500)).await;
        proxy.next_where(is_extension_to("9000"), Fault::HoldRequest);
        renewed_request(&locks, &server, 1).await.unwrap();
        proxy.release();
        eventually(
            "the key expires after its retention period",
            Duration::from_secs(7),
            async || !server.exists("lock:order:1").await,
        )
        .await;
    }

    /// An `extend` call is delayed, and its retry succeeds while the guard is held. The first
    /// attempt reaches Redis after the release (guarantee 3).
    #[tokio::test]
    async fn duplicate_extension_does_not_extend_retention() {
        let (server, proxy, locks) = behind_a_proxy(Duration::from_secs(4)).await;
        let retention = Duration::from_secs(5);
        let guard = hold(locks.lock("order:1", TTL).hold_at_least(retention)).await;
        proxy.next_where(is_extension_to("60000"), Fault::HoldRequest);
        guard.extend(TTL * 2).await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        proxy.release();
        eventually(
            "the key expires after its retention period",
            PATIENCE,
            async || !server.exists("lock:order:1").await,
        )
        .await;
    }

    #[redis_lock(key = "order:<id>", ttl = "60s", hold_at_least = "8s", release = background, manager = locks)]
    async fn job(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    /// The release command is built when the call ends, but is sent only when its stalled runtime
    /// resumes (guarantee 3).
    #[test]
    fn release_sent_late_does_not_extend_retention() {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        let observer = runtime();
        let stalled = runtime();
        let server = observer.block_on(RedisServer::start());
        let locks = LockManager::builder().response_timeout(PATIENCE);
        let locks = stalled.block_on(locks.connect(&server.url())).unwrap();
        stalled.block_on(job(&locks, 1)).unwrap();
        let wait_for_pttl_below = async |below: i64| {
            eventually(
                "the retention period is nearly over",
                PATIENCE,
                async || server.pttl("lock:order:1").await < below,
            )
            .await;
        };
        observer.block_on(wait_for_pttl_below(2_000));
        // Resume the stalled runtime, which sends the pending release.
        stalled.block_on(async { tokio::time::sleep(Duration::from_millis(100)).await });
        observer.block_on(eventually(
            "the key expires after its retention period",
            Duration::from_secs(6),
            async || !server.exists("lock:order:1").await,
        ));
    }
}

/// This is the form that the compile error for two keys shows.
#[tokio::test]
async fn nested_form_skips_a_duplicate_and_leaves_the_inner_key_free() {
    #[redis_lock(key = "hook:<id>", ttl = "30s", hold_after_ok = "10m", or_else = lock_runtime::skip_done, manager = locks)]
    async fn on_hook(locks: &LockManager, id: u64, w: u64) -> Result<bool, LockError> {
        credit(locks, w).await
    }
    #[redis_lock(key = "wallet:<w>", ttl = "20s", wait = "5s", manager = locks)]
    async fn credit(locks: &LockManager, w: u64) -> Result<bool, LockError> {
        Ok(true)
    }
    for backend in backends().await {
        let locks = &backend.locks;
        for (id, has_run) in [(1, true), (1, false), (2, true)] {
            assert_eq!(on_hook(locks, id, 7).await.unwrap(), has_run);
        }
        // Work that is still running may fail, so it is not skipped.
        let _running = lock_exclusive(&backend.other_process, "hook:3").await;
        assert!(on_hook(locks, 3, 7).await.unwrap_err().is_busy());
    }
}
