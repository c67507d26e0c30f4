//! Turns and queue entries of the README's cart, whose order sorts before the contended product
//! (guarantee 10).

use futures_util::FutureExt as _;
use lock_runtime::{Key, LockRequest};
use tests::locks::freeze_clock;
use tests::poll::poll_once;
use tokio::task::JoinSet;
use tokio::time::advance;

use super::*;

const PRODUCT: &str = "stock:1";
const PRODUCT_KEY: &str = "lock:stock:1";
const MS: Duration = Duration::from_millis(1);
/// A cart with this `wait` is pressed after 500 ms, and overdue after 1 s.
const WAIT: Duration = Duration::from_secs(2);
const PATIENT_WAIT: Duration = Duration::from_mins(1);
const OTHER_PROCESS: &str = "the other process";

/// Two processes on a frozen clock. The first runs the carts.
struct Shop {
    all: Processes<2>,
    /// Each returns its name and its guard.
    callers: JoinSet<(&'static str, LockGuard)>,
    _frozen: std::sync::mpsc::Sender<()>,
}

impl Shop {
    async fn start() -> Self {
        let all = Processes::patient().await;
        all.server.load_scripts().await;
        Self {
            all,
            callers: JoinSet::new(),
            _frozen: freeze_clock(),
        }
    }

    fn cart(&self, order: &str, other_products: &[&str]) -> LockRequest {
        let keys = [&[order, PRODUCT], other_products].concat();
        self.all.locks[0].lock_all(keys.iter().map(Key::verbatim), TTL)
    }

    fn call(&mut self, name: &'static str, request: LockRequest) {
        let mut acquire = request.acquire(OnDrop::Release).boxed();
        assert!(poll_once(acquire.as_mut()).is_pending());
        self.callers
            .spawn(async move { (name, acquire.await.unwrap()) });
    }

    fn order(&mut self, order: &'static str, wait: Duration) {
        self.call(order, self.cart(order, &[]).wait(wait));
    }

    /// Queues the second process for the product, and lets the holder learn of that.
    async fn join(&mut self, wait: Duration) {
        let request = self.all.locks[1].lock("stock:1", TTL).wait(wait);
        self.call(OTHER_PROCESS, request);
        self.until_queued().await;
        self.pass(Duration::ZERO).await;
    }

    async fn until_queued(&self) {
        let is_queued = async || self.all.server.exists("queue:{lock:stock:1}").await;
        eventually("a call is queued", PATIENCE, is_queued).await;
    }

    /// Lets this time pass, and both processes react to it.
    async fn pass(&self, time: Duration) {
        advance(time).await;
        for process in [1, 0] {
            self.all.receive_notifications(process).await;
        }
    }

    /// Returns the guard of the next holder, which must be `expected`. No time passes.
    async fn next_immediately(&mut self, expected: &str) -> LockGuard {
        let next = tests::clock::timeout(PATIENCE, self.callers.join_next()).await;
        let (name, guard) = next.expect(expected).unwrap().unwrap();
        assert_eq!(name, expected);
        guard
    }

    /// The same after the longest yield, which a cart without a turn may need.
    async fn next_after_a_yield(&mut self, expected: &str) -> LockGuard {
        self.pass(Duration::ZERO).await;
        self.pass(MS * 10).await;
        self.next_immediately(expected).await
    }

    async fn run_body(&self, guard: LockGuard, time: Duration) {
        self.pass(time).await;
        release(guard).await;
    }
}

/// A long turn would starve the clients that cannot queue, and would pass no waiter.
#[tokio::test]
async fn backlog_leaves_the_key_free_if_nobody_is_queued() {
    let mut shop = Shop::start().await;
    let guard = hold(shop.cart("order:0", &[])).await;
    shop.order("order:1", WAIT);
    shop.order("order:2", WAIT);
    shop.run_body(guard, MS * 510).await;
    let guard = shop.next_after_a_yield("order:1").await;
    shop.run_body(guard, MS * 200).await;
    shop.pass(Duration::ZERO).await;

    let server = &shop.all.server;
    let set = ["SET", PRODUCT_KEY, "an outsider", "NX"];
    assert!(server.call::<Option<String>>(&set).await.is_some());
    server.del(PRODUCT_KEY).await;
    release(shop.next_after_a_yield("order:2").await).await;
}

/// Two of these bodies start within a turn of 120 ms.
#[tokio::test]
async fn cart_that_steps_aside_does_not_restart_the_turn() {
    const BODY: Duration = Duration::from_millis(70);
    let mut shop = Shop::start().await;
    let _job = hold(shop.all.locks[0].lock("stock:2", TTL)).await;
    let guard = hold(shop.cart("order:0", &[])).await;
    shop.order("order:1", WAIT);
    shop.call("order:2", shop.cart("order:2", &["stock:2"]).wait(WAIT));
    shop.order("order:3", WAIT);
    shop.order("order:4", WAIT);
    shop.run_body(guard, MS * 510).await;
    let guard = shop.next_after_a_yield("order:1").await;
    shop.join(MS * 999).await;

    shop.run_body(guard, BODY).await;
    let guard = shop.next_immediately("order:3").await;
    shop.run_body(guard, BODY).await;
    release(shop.next_immediately(OTHER_PROCESS).await).await;
}

/// The other process has slack, so the turn lasts until the short `wait` is served.
#[tokio::test]
async fn short_wait_behind_a_patient_cart_lengthens_the_turn() {
    let mut shop = Shop::start().await;
    let guard = hold(shop.cart("order:0", &[])).await;
    shop.order("order:1", PATIENT_WAIT);
    shop.order("order:2", PATIENT_WAIT);
    shop.order("order:3", MS * 900);
    shop.run_body(guard, MS * 30).await;
    let mut guard = shop.next_after_a_yield("order:1").await;
    shop.join(PATIENT_WAIT).await;

    for next in ["order:2", "order:3", OTHER_PROCESS] {
        shop.run_body(guard, MS * 150).await;
        guard = shop.next_immediately(next).await;
    }
}

/// Readers that overlap never leave the key free, so the cart needs an entry to hold them back.
#[tokio::test]
async fn cart_with_a_short_wait_queues() {
    let mut shop = Shop::start().await;
    let reader = |shop: &Shop| shop.all.locks[1].lock("stock:1", TTL).shared();
    let reading = hold(reader(&shop)).await;
    shop.order("order:1", MS * 400);
    shop.pass(Duration::ZERO).await;
    shop.pass(MS * 210).await;
    shop.until_queued().await;

    let later = reader(&shop).acquire(OnDrop::Release).await;
    assert!(later.unwrap_err().is_busy());
    release(reading).await;
    release(shop.next_after_a_yield("order:1").await).await;
}
