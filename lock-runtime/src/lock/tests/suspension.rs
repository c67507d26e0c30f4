//! Simulated suspensions: the boot-time clock jumps ahead, and the keys on the server expire.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout};

use crate::api::manager::LockManager;
use crate::attribute::{Call, Cancellable, request};
use crate::backend::key_state::{InspectResult, Matches};
use crate::backend::memory::MemoryBackend;
use crate::backend::tests::Refusing;
use crate::backend::{
    AcquireOptions, AcquireReply, Backend, Capabilities, Check, Extended, InDoubt, LockTarget,
    Released, StoreFuture,
};
use crate::lock::guard::LockGuard;
use crate::lock::reentrancy::check_join;
use crate::types::call_site::CallSite;
use crate::types::error::{LockError, LockErrorKind, StoreErrorKind};
use crate::types::key::KeyBuilder;
use crate::types::options::{LockOptions, RenewPolicy};
use crate::types::request::Request;
use crate::types::topology::{Topology, TopologyKind};
use crate::util::clock::Moment;
use crate::util::clock::tests::SUSPENDED;
use crate::util::mutex::lock;
use crate::{Key, OnDrop};

const TTL: Duration = Duration::from_mins(1);
/// The timeout for events that must happen.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A manager with a backend on another machine, which keeps running while this one is suspended.
struct Fixture {
    backend: Arc<RemoteBackend>,
    locks: LockManager,
    /// The simulated clock is global, so these tests run one at a time.
    _serial: MutexGuard<'static, ()>,
}

#[derive(Default)]
struct RemoteBackend {
    live: Mutex<Arc<MemoryBackend>>,
    /// The length in seconds of a suspension during the next grant or extension.
    suspend_during_reply: AtomicU64,
}

impl Fixture {
    async fn new() -> Self {
        static SERIAL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let backend = Arc::<RemoteBackend>::default();
        let locks = LockManager::on(Arc::clone(&backend) as Arc<dyn Backend>);
        Self {
            backend,
            locks,
            _serial: SERIAL.lock().await,
        }
    }

    async fn acquire(&self) -> LockGuard {
        self.locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap()
    }

    /// Simulates a suspension.
    fn suspend(&self, seconds: u64) {
        SUSPENDED.fetch_add(seconds, Ordering::SeqCst);
        if Duration::from_secs(seconds) >= TTL {
            *self.backend.live.lock().unwrap() = Arc::default();
        }
    }
}

impl RemoteBackend {
    fn live(&self) -> Arc<MemoryBackend> {
        Arc::clone(&lock(&self.live))
    }

    /// Simulates the suspension during a reply.
    fn before_reply(&self) {
        SUSPENDED.fetch_add(
            self.suspend_during_reply.swap(0, Ordering::SeqCst),
            Ordering::SeqCst,
        );
    }
}

impl Backend for RemoteBackend {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            is_remote: true,
            renews_itself: false,
            confirms_by_majority: false,
        }
    }

    fn topology(&self) -> Topology {
        Topology::new(TopologyKind::Memory, Vec::new())
    }

    fn acquire<'a>(
        &'a self,
        target: &'a LockTarget,
        options: AcquireOptions<'a>,
        in_doubt: &'a InDoubt,
    ) -> StoreFuture<'a, AcquireReply> {
        Box::pin(async move {
            let granted = self.live().acquire(target, options, in_doubt).await;
            self.before_reply();
            granted
        })
    }

    fn check<'a>(&'a self, target: &'a LockTarget) -> StoreFuture<'a, Check> {
        Box::pin(async move { self.live().check(target).await })
    }

    fn extend_all<'a>(
        &'a self,
        targets: &'a [&'a LockTarget],
        within: Duration,
    ) -> BoxFuture<'a, Extended> {
        Box::pin(async move {
            let extended = self.live().extend_all(targets, within).await;
            self.before_reply();
            extended
        })
    }

    fn extend<'a>(
        &'a self,
        target: &'a LockTarget,
        ttl: Duration,
        in_doubt: &'a InDoubt,
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move {
            let extended = self.live().extend(target, ttl, in_doubt).await;
            self.before_reply();
            extended
        })
    }

    fn release<'a>(
        &'a self,
        target: &'a LockTarget,
        keep: Duration,
        in_doubt: &'a InDoubt,
    ) -> StoreFuture<'a, Released> {
        Box::pin(async move { self.live().release(target, keep, in_doubt).await })
    }

    fn undo<'a>(
        &'a self,
        target: &'a LockTarget,
        keep: Duration,
        in_doubt: &'a InDoubt,
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move { self.live().undo(target, keep, in_doubt).await })
    }

    fn read_keys<'a>(&'a self, _: &'a [Arc<str>]) -> StoreFuture<'a, Vec<InspectResult>> {
        unreachable!("no test inspects this backend")
    }

    fn search<'a>(&'a self, _: &'a str, _: usize, _: Instant) -> StoreFuture<'a, Matches> {
        unreachable!("no test inspects this backend")
    }
}

/// Guarantee 1: every method reports the lease as lost.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_lease_expires_while_the_machine_is_suspended() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    fixture.suspend(20);
    // 60 s minus the 20 s suspension, the drift allowance of 602 ms and the run time of the test.
    let left = guard.remaining();
    assert!(
        !guard.is_lost() && left < Duration::from_millis(39_400) && left > Duration::from_secs(20),
        "{left:?}"
    );
    let nested = Request::new((***guard.lease()).clone(), LockOptions::default());
    assert!(check_join(guard.lease(), &nested).is_ok());
    fixture.suspend(60);
    assert!(guard.is_lost() && guard.remaining().is_zero());
    assert!(check_join(guard.lease(), &nested).is_err());
    let error = guard.extend(TTL).await.unwrap_err();
    let Some(held) = error.held() else {
        panic!("{error}")
    };
    assert!(
        held >= Duration::from_secs(80),
        "the hold time includes the suspension: {held:?}"
    );
}

/// An extension counts from when it was sent, on both clocks.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn an_extension_after_a_suspension_restores_the_lease() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    fixture.suspend(50);
    guard.extend(TTL).await.unwrap();
    let left = guard.remaining();
    assert!(left > Duration::from_secs(39), "{left:?}");
    fixture.suspend(59);
    assert!(
        guard.remaining() <= Duration::from_secs(1),
        "{:?}",
        guard.remaining()
    );
}

/// Guarantee 1: the machine is suspended while the reply is in flight.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn an_extension_that_arrives_after_a_suspension_counts_from_before_it() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    fixture
        .backend
        .suspend_during_reply
        .store(20, Ordering::SeqCst);
    guard.extend(TTL).await.unwrap();
    assert!(
        guard.remaining() <= Duration::from_secs(40),
        "{:?}",
        guard.remaining()
    );
    fixture
        .backend
        .suspend_during_reply
        .store(TTL.as_secs(), Ordering::SeqCst);
    let error = guard.extend(TTL).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Lost, "{error}");
}

/// Guarantee 1.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_renewal_that_arrives_after_a_suspension_counts_from_before_it() {
    let fixture = Fixture::new().await;
    // After the shorter suspension, the next renewal is not due yet.
    for seconds in [10, TTL.as_secs()] {
        let request = fixture
            .locks
            .lock(Key::verbatim(format!("order:{seconds}")), TTL)
            .renew();
        let guard = request.acquire(OnDrop::Release).await.unwrap();
        let changed = guard.lease().changed.notified();
        fixture
            .backend
            .suspend_during_reply
            .store(seconds, Ordering::SeqCst);
        fixture.suspend(45);
        timeout(TEST_TIMEOUT, changed)
            .await
            .expect("the lease is renewed");
        let left = guard.remaining();
        assert!(
            left <= TTL.saturating_sub(Duration::from_secs(seconds)),
            "{left:?} after {seconds} s"
        );
    }
}

/// A suspension does not lengthen a retention.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_suspension_counts_towards_the_retention() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    guard
        .lease()
        .retention()
        .add_nested(guard.lease().now() + TTL / 2);
    fixture.suspend(20);
    assert!(guard.lease().retained_for() <= TTL / 6);
    fixture.suspend(20);
    assert!(guard.lease().retained_for().is_zero());
}

/// Guarantee 1.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_grant_that_arrives_after_a_suspension_is_too_late() {
    let fixture = Fixture::new().await;
    fixture
        .backend
        .suspend_during_reply
        .store(TTL.as_secs(), Ordering::SeqCst);
    let error = fixture
        .locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::TooLate);
}

/// Guarantee 1: `on_lost = cancel`.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_cancellable_body_is_not_polled_after_its_lease_expired_in_a_suspension() {
    static SITE: CallSite = CallSite::new("order:<id>", "pay");
    let fixture = Fixture::new().await;
    let polled = AtomicU64::new(0);
    let body = std::future::poll_fn(|cx| {
        if polled.fetch_add(1, Ordering::SeqCst) == 1 {
            fixture.suspend(60);
        }
        cx.waker().wake_by_ref();
        Poll::<Result<(), LockError>>::Pending
    });
    let mut key = KeyBuilder::for_template(SITE.template());
    key.literal("order:1");
    let mut call = Call::new(
        request(&SITE, key, TTL).on_lost(crate::OnLost::Cancel),
        Some(&fixture.locks),
    );
    let body = pin!(Some(body));
    let mut kept = None;
    let run = call
        .run(body, Cancellable)
        .wait(&mut kept, |outcome| outcome.and_then(|output| output));
    let error = run.await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Lost, "{error}");
    assert_eq!(
        polled.load(Ordering::SeqCst),
        2,
        "the body is not polled again"
    );
}

/// Timers stop during a suspension, so `lost` checks the clock periodically.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn loss_is_signalled_soon_after_the_machine_resumes() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    let mut lost = pin!(guard.lost());
    assert!(
        std::future::poll_fn(|cx| Poll::Ready(lost.as_mut().poll(cx)))
            .await
            .is_pending()
    );
    fixture.suspend(60);
    timeout(TEST_TIMEOUT, lost)
        .await
        .expect("`lost` checks the clock again");
}

/// Guarantee 9: a local waiter does not wait for the stopped clock to reach the old deadline.
#[tokio::test]
async fn a_waiter_acquires_after_the_lease_expired_in_a_suspension() {
    let fixture = Fixture::new().await;
    let guard = fixture.acquire().await;
    let mut next = pin!(
        fixture
            .locks
            .lock("order:1", TTL)
            .wait(TEST_TIMEOUT)
            .acquire(OnDrop::Release)
    );
    assert!(
        std::future::poll_fn(|cx| Poll::Ready(next.as_mut().poll(cx)))
            .await
            .is_pending()
    );
    fixture.suspend(60);
    let next = next.await.unwrap();
    assert!(guard.is_lost() && !next.is_lost());
}

/// The renewal is not yet due on tokio's clock, but is overdue on the boot clock.
#[tokio::test]
#[cfg_attr(windows, ignore = "no boot clock")]
async fn a_renewing_lease_is_renewed_or_reported_lost_soon_after_the_resume() {
    let fixture = Fixture::new().await;
    let guard = fixture
        .locks
        .lock("order:1", TTL)
        .renew()
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    let lease = guard.lease();
    let changed = lease.changed.notified();
    fixture.suspend(45);
    assert!(guard.remaining() < Duration::from_secs(15));
    timeout(TEST_TIMEOUT, changed)
        .await
        .expect("the lease is renewed");
    assert!(
        guard.remaining() > Duration::from_secs(30),
        "{:?}",
        guard.remaining()
    );

    let changed = lease.changed.notified();
    fixture.suspend(60);
    timeout(TEST_TIMEOUT, changed)
        .await
        .expect("the lease is reported as lost");
    assert!(
        guard.is_lost() && !lease.mark_lost(crate::types::lease::Loss::Deadline),
        "the renewal task has recorded the loss"
    );
}

/// The in-memory backend uses only tokio's clock, which a test may have paused.
#[tokio::test(start_paused = true)]
async fn in_memory_locks_ignore_suspensions() {
    let fixture = Fixture::new().await;
    let guard = LockManager::in_memory()
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    fixture.suspend(600);
    assert!(!guard.is_lost());
    assert_eq!(guard.remaining(), Duration::from_millis(59_398));
    let start = Instant::now();
    guard.lost().await;
    assert_eq!(start.elapsed().as_millis(), 59_398);
}

/// Guarantee 1: a smaller difference may only mean that the two clocks were read at different
/// times.
#[tokio::test(start_paused = true)]
async fn a_suspension_of_100_ms_brings_renewals_forward() {
    let lease = Arc::<Refusing>::default().lease(TTL);
    let at = Instant::now();
    let schedule = lease.manager.renewal_schedule();
    let due_after = |suspended| {
        let now = Moment::with_boot_time(at, Duration::from_millis(suspended));
        let Err(next) = schedule.next(now) else {
            panic!("nothing is due yet")
        };
        next.map(|next| (next - at).as_millis())
    };
    assert_eq!(due_after(0), None);
    schedule.insert(&lease.state, RenewPolicy::default(), 0);
    assert_eq!(
        [99, 100, 101].map(due_after),
        [20_000, 19_900, 19_900].map(Some)
    );
}
