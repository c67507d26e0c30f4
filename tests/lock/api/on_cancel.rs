//! The option `on_cancel`: what happens when a call is dropped after its body has started.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, OnDrop, StoreErrorKind, redis_lock,
};
use tests::events::Recorder;
use tests::locks::{TTL, backends, expect_busy, lock_exclusive, two_processes};
use tests::managers::patient;
use tests::poll::poll_once;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tracing::Instrument as _;

#[derive(Debug)]
enum Error {
    Lock(LockError),
    Declined,
}

impl From<LockError> for Error {
    fn from(error: LockError) -> Self {
        Self::Lock(error)
    }
}

type Outcome = Result<(), Error>;

/// A payment gateway that replies when the test allows it.
#[derive(Clone)]
struct Gateway {
    called: Arc<Notify>,
    replies: Arc<Semaphore>,
    completed: Arc<AtomicUsize>,
}

impl Gateway {
    fn new() -> Self {
        Self {
            called: Arc::default(),
            replies: Arc::new(Semaphore::new(0)),
            completed: Arc::default(),
        }
    }

    async fn charge(&self) -> Outcome {
        self.called.notify_one();
        let reply = self.replies.acquire().await;
        reply.map_err(|_| Error::Declined)?.forget();
        self.completed.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn accept(&self) {
        self.replies.add_permits(1);
    }

    fn decline(&self) {
        self.replies.close();
    }

    fn completed(&self) -> usize {
        self.completed.load(Ordering::SeqCst)
    }

    /// Drops `call` once its body is waiting for the gateway, as a web server does when the client
    /// disconnects.
    async fn cancel_midway(&self, call: impl Future<Output = Outcome>) {
        tokio::select! {
            outcome = call => panic!("the call ended before the gateway replied: {outcome:?}"),
            () = self.called.notified() => {}
        }
    }
}

macro_rules! payment {
    ($name:ident, $($option:tt)*) => {
        #[redis_lock(key = "order:1", $($option)*)]
        async fn $name(gateway: Gateway) -> Outcome {
            gateway.charge().await
        }
    };
}

payment!(finishes, ttl = TTL, on_cancel = finish);
payment!(holds, ttl = TTL, on_cancel = hold);

async fn wait_until_free(locks: &LockManager, key: &str) {
    eventually(format!("{key} is free"), PATIENCE, async || {
        locks.inspect(key).await.unwrap().is_none()
    })
    .await;
}

async fn is_held(locks: &LockManager, key: &str) -> bool {
    let lock = locks.inspect(key).await.unwrap();
    lock.is_some_and(|lock| !lock.is_kept())
}

#[tokio::test]
async fn finish_completes_the_body_under_its_lock_and_then_releases_it() {
    for backend in backends().await {
        let gateway = Gateway::new();
        let call = backend.locks.scope(finishes(gateway.clone()));
        gateway.cancel_midway(call).await;
        expect_busy(lock_exclusive(&backend.other_process, "order:1").await);
        gateway.accept();
        wait_until_free(&backend.other_process, "order:1").await;
        assert_eq!(gateway.completed(), 1);
    }
}

#[tokio::test]
async fn finish_keeps_an_owned_self_that_the_body_binds() {
    struct Checkout {
        _permit: OwnedSemaphorePermit,
    }

    impl Checkout {
        #[redis_lock(key = "order:1", ttl = TTL, on_cancel = finish)]
        async fn pay(self, gateway: Gateway) -> Outcome {
            let _this = self;
            gateway.charge().await
        }
    }

    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let checkouts = Arc::new(Semaphore::new(1));
    let permit = Arc::clone(&checkouts).try_acquire_owned().unwrap();
    let call = Checkout { _permit: permit }.pay(gateway.clone());
    gateway.cancel_midway(locks.scope(call)).await;
    assert_eq!(checkouts.available_permits(), 0);
    gateway.accept();
    wait_until_free(&locks, "order:1").await;
    assert_eq!((gateway.completed(), checkouts.available_permits()), (1, 1));
}

#[tokio::test]
async fn call_that_is_dropped_while_it_waits_never_runs() {
    payment!(waits, ttl = TTL, wait = "1m", on_cancel = finish);
    for backend in backends().await {
        let locks = &backend.locks;
        let held = lock_exclusive(locks, "order:1").await.unwrap();
        let gateway = Gateway::new();
        gateway.accept();
        assert!(locks.scope(waits(gateway.clone())).now_or_never().is_none());
        assert_eq!(Arc::strong_count(&gateway.completed), 1, "body is dropped");
        held.release().await;
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(gateway.completed(), 0);
        assert!(!is_held(&backend.other_process, "order:1").await);
    }
}

#[tokio::test]
async fn finish_records_the_real_result_for_hold_after_ok() {
    payment!(once, ttl = TTL, hold_after_ok = "10m", on_cancel = finish);
    for backend in backends().await {
        let locks = &backend.locks;
        let declining = Gateway::new();
        let call = locks.scope(once(declining.clone()));
        declining.cancel_midway(call).await;
        declining.decline();
        wait_until_free(locks, "order:1").await;

        let gateway = Gateway::new();
        let call = backend.other_process.scope(once(gateway.clone()));
        gateway.cancel_midway(call).await;
        gateway.accept();
        eventually("a retry finds the work done", PATIENCE, async || {
            let retry = locks.scope(once(gateway.clone())).await;
            matches!(retry, Err(Error::Lock(error)) if error.is_done())
        })
        .await;
        assert_eq!(gateway.completed(), 1);
    }
}

#[tokio::test]
async fn finish_keeps_renewing_the_lease() {
    payment!(renews, ttl = "3s", renew, on_cancel = finish);
    let (server, locks, _) = two_processes().await;
    let gateway = Gateway::new();
    let call = locks.scope(renews(gateway.clone()));
    gateway.cancel_midway(call).await;
    let mut left = server.pttl("lock:order:1").await;
    eventually("the lease is renewed", PATIENCE, async || {
        let before = std::mem::replace(&mut left, server.pttl("lock:order:1").await);
        left > before
    })
    .await;
    gateway.accept();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists("lock:order:1").await);
}

#[redis_lock(key = Key::verbatim(key), ttl = "1s")]
async fn update(key: &str, gateway: &Gateway) -> Outcome {
    gateway.completed.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

#[redis_lock(key = "order:1", ttl = TTL, on_cancel = finish)]
async fn pay_and_update(key: &'static str, gateway: Gateway) -> Outcome {
    gateway.charge().await?;
    update(key, &gateway).await
}

#[tokio::test]
async fn finish_keeps_reentrancy_and_the_scoped_manager() {
    for backend in backends().await {
        let gateway = Gateway::new();
        let call = pay_and_update("order:1", gateway.clone());
        gateway.cancel_midway(backend.locks.scope(call)).await;
        gateway.accept();
        wait_until_free(&backend.other_process, "order:1").await;
        assert_eq!(gateway.completed(), 2);
    }
}

/// Guarantee 1: a caller that gives up on the call, as after a timeout, is still running.
#[tokio::test]
async fn finishing_body_neither_reenters_nor_keeps_another_lock_of_its_caller() {
    #[redis_lock(key = "cart:1", ttl = TTL)]
    async fn gives_up(locks: &LockManager, gateway: &Gateway, waits: bool) -> Outcome {
        let call = pay_and_update("cart:1", gateway.clone());
        gateway.cancel_midway(call).await;
        if waits {
            gateway.accept();
            wait_until_free(locks, "order:1").await;
            assert_eq!(gateway.completed(), 1, "the update ran beside this body");
        }
        Ok(())
    }
    for waits in [true, false] {
        let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
        let call = gives_up(&locks, &gateway, waits);
        locks.scope(call).await.unwrap();
        assert!(!is_held(&locks, "cart:1").await);
    }
}

#[tokio::test]
async fn nested_call_with_finish_stops_if_its_caller_has_on_lost_cancel() {
    #[redis_lock(key = "order:1", ttl = TTL, on_lost = cancel)]
    async fn checkout(gateway: Gateway) -> Outcome {
        finishes(gateway).await
    }
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let mut call = pin!(locks.scope(checkout(gateway.clone())));
    assert!(poll_once(call.as_mut()).is_pending());
    assert!(locks.faults().unwrap().take_away("order:1"));
    std::assert_matches!(call.await, Err(Error::Lock(_)));
    gateway.accept();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(gateway.completed(), 0);
}

#[tokio::test]
async fn nested_call_with_finish_keeps_the_lease_that_it_reentered() {
    #[redis_lock(key = "order:1", ttl = TTL, on_cancel = release)]
    async fn checkout(gateway: Gateway) -> Outcome {
        finishes(gateway).await
    }
    for backend in backends().await {
        let gateway = Gateway::new();
        let call = backend.locks.scope(checkout(gateway.clone()));
        gateway.cancel_midway(call).await;
        assert!(is_held(&backend.locks, "order:1").await);
        gateway.accept();
        wait_until_free(&backend.other_process, "order:1").await;
        assert_eq!(gateway.completed(), 1);
    }
}

#[tokio::test]
async fn finish_keeps_the_span_of_its_caller() {
    #[redis_lock(key = "order:1", ttl = TTL, on_cancel = finish)]
    async fn pay(gateway: Gateway) -> Outcome {
        gateway.charge().await?;
        tracing::info!(step = "charged");
        Ok(())
    }
    let (recorder, _installed) = Recorder::install();
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let call = locks.scope(pay(gateway.clone()));
    let request = tracing::info_span!("request");
    gateway.cancel_midway(call.instrument(request)).await;
    gateway.accept();
    let event = recorder.wait_for(|event| event.fields.contains_key("step"));
    let spans: Vec<_> = event.await.spans.into_iter().map(|it| it.name).collect();
    assert_eq!(spans, ["request"]);
}

#[tokio::test]
async fn finish_completes_a_body_that_runs_without_a_lock() {
    payment!(unlocked, ttl = TTL, if = false, on_cancel = finish);
    let gateway = Gateway::new();
    gateway.cancel_midway(unlocked(gateway.clone())).await;
    gateway.accept();
    eventually("the body ends", PATIENCE, async || gateway.completed() == 1).await;
}

#[tokio::test]
async fn finish_still_drops_the_body_for_on_lost_cancel() {
    payment!(watches, ttl = TTL, on_lost = cancel, on_cancel = finish);
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let call = locks.scope(watches(gateway.clone()));
    gateway.cancel_midway(call).await;
    assert!(locks.faults().unwrap().take_away("order:1"));
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(Arc::strong_count(&gateway.completed), 1, "body is dropped");
    assert_eq!(gateway.completed(), 0);
}

/// A checkout whose client has left is not a connection that the web server waits for. It must
/// still be able to lock the stock after it has charged the order.
#[tokio::test]
async fn shutdown_waits_for_finish_and_lets_it_acquire_more_locks() {
    #[redis_lock(key = "order:1", ttl = TTL, on_cancel = finish)]
    async fn checkout(gateway: Gateway) -> Outcome {
        gateway.charge().await?;
        take_stock(&gateway).await
    }
    #[redis_lock(key = "stock:1", ttl = TTL, wait = "1m")]
    async fn take_stock(gateway: &Gateway) -> Outcome {
        gateway.completed.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    for is_waiting in [false, true] {
        let (server, locks, other_process) = two_processes().await;
        let gateway = Gateway::new();
        let stock = lock_exclusive(&other_process, "stock:1").await.unwrap();
        let call = locks.scope(checkout(gateway.clone()));
        gateway.cancel_midway(call).await;
        let charge = async || {
            gateway.accept();
            eventually("the body waits for the stock", PATIENCE, async || {
                !locks.snapshot().waiting.is_empty()
            })
            .await;
        };
        if is_waiting {
            charge().await;
        }
        let mut shutdown = pin!(locks.shutdown(PATIENCE));
        assert!(poll_once(shutdown.as_mut()).is_pending());
        let rejected = lock_exclusive(&locks, "order:2").await.unwrap_err();
        let cause = rejected.store_error().unwrap().kind();
        assert_eq!(cause, StoreErrorKind::ShutDown);
        if !is_waiting {
            charge().await;
        }
        stock.release().await;
        shutdown.await.unwrap();
        assert_eq!(gateway.completed(), 2);
        assert_eq!(server.keys("lock:*").await, [""; 0]);
    }
}

#[tokio::test]
async fn panic_reaches_the_caller_and_releases_the_lock() {
    #[redis_lock(key = "order:1", ttl = TTL, on_cancel = finish)]
    async fn finishes() -> Outcome {
        tokio::task::yield_now().await;
        panic!("out of paper")
    }
    #[redis_lock(key = "order:1", ttl = TTL, on_cancel = hold)]
    async fn holds() -> Outcome {
        tokio::task::yield_now().await;
        panic!("out of paper")
    }
    for backend in backends().await {
        for call in [finishes().boxed(), holds().boxed()] {
            let locks = backend.locks.clone();
            let task = tokio::spawn(async move { locks.scope(call).await });
            let panic = task.await.unwrap_err().into_panic();
            assert_eq!(panic.downcast_ref(), Some(&"out of paper"));
            wait_until_free(&backend.other_process, "order:1").await;
        }
    }
}

#[tokio::test]
async fn panic_after_the_caller_has_left_releases_the_lock() {
    #[redis_lock(key = "order:1", ttl = TTL, hold_after_ok = "10m", on_cancel = finish)]
    async fn pay(gateway: Gateway) -> Outcome {
        gateway.charge().await?;
        panic!("out of paper")
    }
    let (server, locks, _) = two_processes().await;
    let (recorder, _installed) = Recorder::install();
    let gateway = Gateway::new();
    let call = locks.scope(pay(gateway.clone()));
    gateway.cancel_midway(call).await;
    gateway.accept();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(gateway.completed(), 1);
    assert!(!server.exists("lock:order:1").await);
    assert_eq!(warnings(&recorder), ["body_unfinished"]);
    recorder
        .wait_for(|it| it.message.ends_with("it panicked"))
        .await;
}

#[tokio::test]
async fn finish_keeps_the_key_if_its_runtime_shuts_down() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let manager = locks.clone();
    let on_another_runtime = move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let gateway = Gateway::new();
        let call = gateway.cancel_midway(manager.scope(finishes(gateway.clone())));
        runtime.enable_all().build().unwrap().block_on(call);
    };
    let ended = tokio::task::spawn_blocking(on_another_runtime);
    ended.await.unwrap();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(server.exists("lock:order:1").await);
}

#[test]
fn finishing_body_that_its_runtime_drops_is_logged() {
    payment!(unlocked, ttl = TTL, if = false, on_cancel = finish);
    let (recorder, _installed) = Recorder::install();
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    for call in [
        finishes(gateway.clone()).boxed(),
        unlocked(gateway.clone()).boxed(),
    ] {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let call = gateway.cancel_midway(locks.scope(call));
        runtime.enable_all().build().unwrap().block_on(call);
    }
    assert_eq!(warnings(&recorder), ["body_unfinished"; 2]);
    let mut events = recorder.events();
    events.retain(|event| event.message.contains("its runtime has stopped"));
    let kept = events
        .iter()
        .map(|it| (it.field("key"), it.blocked_for().is_some()));
    assert!(kept.eq([("lock:order:1", true), ("", false)]));
}

/// `shutdown` would wait for a release or a renewed lease, so the key is final when it returns.
#[tokio::test]
async fn hold_leaves_the_key_to_expire_without_marking_it_as_done() {
    #[redis_lock(key = "order:1", ttl = TTL, hold_after_ok = "10m", on_cancel = hold)]
    async fn once(gateway: &Gateway) -> Outcome {
        gateway.charge().await
    }
    for backend in backends().await {
        let gateway = Gateway::new();
        let locks = &backend.locks;
        gateway.cancel_midway(locks.scope(once(&gateway))).await;
        let Err(Error::Lock(retry)) = locks.scope(once(&gateway)).await else {
            panic!("the retry was not rejected")
        };
        assert!(retry.is_busy() && !retry.is_done(), "{retry}");
        locks.shutdown(PATIENCE).await.unwrap();
        let lock = locks.inspect("order:1").await.unwrap().unwrap();
        assert!(!lock.is_kept() && lock.expires_in.unwrap() <= TTL);
    }
}

#[tokio::test]
async fn dropped_call_stops_renewal_and_a_waiter_gets_the_lock_when_it_expires() {
    payment!(plain, ttl = "1s", wait = PATIENCE, renew);
    payment!(held, ttl = "1s", wait = PATIENCE, renew, on_cancel = hold);
    for backend in backends().await {
        for waiter in [&backend.locks, &backend.other_process] {
            let gateway = Gateway::new();
            for call in [
                plain(gateway.clone()).boxed(),
                held(gateway.clone()).boxed(),
            ] {
                let started = std::time::Instant::now();
                gateway.cancel_midway(backend.locks.scope(call)).await;
                let next = waiter
                    .lock("order:1", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release)
                    .await;
                assert!(started.elapsed() >= Duration::from_millis(990));
                next.unwrap().release().await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn caller_that_was_already_waiting_gets_a_kept_key_as_soon_as_it_expires() {
    payment!(renews, ttl = TTL, renew);
    let (locks, began) = (LockManager::in_memory(), tokio::time::Instant::now());
    let call = tokio::time::timeout(TTL / 10, locks.scope(renews(Gateway::new())));
    let waiter = async {
        tokio::time::sleep(TTL / 20).await;
        locks
            .lock("order:1", TTL)
            .wait(2 * TTL)
            .acquire(OnDrop::Release)
            .await
    };
    let (dropped, granted) = tokio::join!(call, waiter);
    assert!(dropped.is_err() && granted.is_ok());
    assert!(began.elapsed().abs_diff(TTL) < Duration::from_millis(50));
}

#[tokio::test]
async fn hold_does_not_shorten_hold_at_least() {
    payment!(
        hourly,
        ttl = TTL,
        renew,
        hold_at_least = "1h",
        on_cancel = hold
    );
    let (server, locks, _) = two_processes().await;
    let gateway = Gateway::new();
    let call = locks.scope(hourly(gateway.clone()));
    gateway.cancel_midway(call).await;
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(server.pttl("lock:order:1").await > 3_000_000);
}

#[tokio::test]
async fn nested_call_with_hold_keeps_its_callers_key_and_blocks_a_retry() {
    #[redis_lock(key = "order:1", ttl = TTL)]
    async fn retries(gateway: Gateway) -> Outcome {
        gateway.cancel_midway(step(gateway.clone())).await;
        gateway.accept();
        step(gateway).await
    }
    #[redis_lock(key = "order:1", ttl = TTL)]
    async fn step(gateway: Gateway) -> Outcome {
        holds(gateway).await
    }
    for backend in backends().await {
        let locks = &backend.locks;
        let outcome = locks.scope(retries(Gateway::new())).await;
        std::assert_matches!(outcome, Err(Error::Lock(it)) if it.kind() == LockErrorKind::Reentrant);
        locks.shutdown(PATIENCE).await.unwrap();
        assert!(is_held(locks, "order:1").await);
    }
}

#[tokio::test]
async fn call_that_is_not_cancelled_releases_its_lock() {
    for backend in backends().await {
        let gateway = Gateway::new();
        for call in [
            finishes(gateway.clone()).boxed(),
            holds(gateway.clone()).boxed(),
        ] {
            let reply = async {
                gateway.called.notified().await;
                gateway.accept();
            };
            tokio::join!(backend.locks.scope(call), reply).0.unwrap();
            assert!(!is_held(&backend.other_process, "order:1").await);
        }
    }
}

#[tokio::test]
async fn hold_reports_a_lease_that_was_already_lost() {
    payment!(overruns, ttl = "1s", on_cancel = hold);
    tokio::time::pause();
    let (recorder, _installed) = Recorder::install();
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let call = locks.scope(overruns(gateway));
    assert!(tokio::time::timeout(TTL, call).await.is_err());
    assert_eq!(warnings(&recorder), ["deadline"]);
}

fn warnings(recorder: &Recorder) -> Vec<String> {
    let events = recorder.events().into_iter();
    let warnings = events.filter(|event| event.level == tracing::Level::WARN);
    warnings.map(|it| it.field("outcome").to_owned()).collect()
}

#[tokio::test]
async fn release_and_on_lost_cancel_do_not_warn_about_cancellation() {
    payment!(releases, ttl = TTL, on_cancel = release);
    payment!(watches, ttl = TTL, on_lost = cancel);
    let (recorder, _installed) = Recorder::install();
    let (locks, gateway) = (LockManager::in_memory(), Gateway::new());
    let call = locks.scope(releases(gateway.clone()));
    gateway.cancel_midway(call).await;
    let lock = locks.lock("order:1", TTL).release_on_cancel();
    gateway.cancel_midway(lock.run(gateway.charge())).await;
    assert!(!is_held(&locks, "order:1").await);
    let faults = locks.faults().unwrap();
    let call = faults.take_away_at_poll("order:1", 2, watches(gateway));
    let call = locks.scope(call);
    let mut call = pin!(call);
    assert!(poll_once(call.as_mut()).is_pending());
    std::assert_matches!(call.await, Err(Error::Lock(_)));
    assert!(!warnings(&recorder).contains(&"body_cancelled".to_owned()));
}
