//! `layer().finish_on_cancel()`: a request that has acquired a lock runs to its end (guarantee 3).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::{Key, LockError, LockManager, OnDrop, redis_lock};
use tests::events::Recorder;
use tests::{PATIENCE, eventually};
use tokio::net::TcpListener;
use tokio::sync::watch;

mod invalid_calls;
mod joined_calls;
mod middleware;
mod protect;
mod renewal;
mod requests;
mod servers;
mod shutdown_recipes;
mod streams;
mod time_limit;
mod uploads;

const TTL: Duration = Duration::from_mins(1);

/// How the shop locks an order.
#[derive(Clone, Copy, Debug, Default)]
enum Api {
    #[default]
    Attribute,
    Guard,
    Run,
}

/// A checkout with two locked steps. Its payment gateway takes the money immediately, but replies
/// only when the test allows it.
#[derive(Default)]
struct Shop {
    api: Api,
    /// The ttl of an order's lock.
    ttl: Duration,
    gateway_replies: watch::Sender<bool>,
    charges: AtomicUsize,
    paid: Mutex<BTreeSet<u64>>,
    reserved: AtomicUsize,
}

impl Shop {
    fn new(api: Api) -> Arc<Self> {
        Self::with_ttl(api, TTL)
    }

    fn with_ttl(api: Api, ttl: Duration) -> Arc<Self> {
        Arc::new(Self {
            api,
            ttl,
            ..Self::default()
        })
    }

    async fn checkout(&self, order_id: u64) -> Result<(), LockError> {
        let locks = LockManager::current().unwrap();
        let lock = locks.lock(Key::verbatim(format!("order:{order_id}")), self.ttl);
        let is_new = match self.api {
            Api::Attribute => self.pay(order_id).await?,
            Api::Guard => {
                let guard = lock.acquire(OnDrop::Release).await?;
                let is_new = self.charge_once(order_id).await?;
                guard.release().await;
                is_new
            }
            Api::Run => lock.run(self.charge_once(order_id)).await?,
        };
        if is_new {
            self.reserve_stock().await?;
        }
        Ok(())
    }

    #[redis_lock(key = "order:<order_id>", ttl = self.ttl)]
    async fn pay(&self, order_id: u64) -> Result<bool, LockError> {
        self.charge_once(order_id).await
    }

    #[redis_lock(key = "stock", ttl = TTL, wait = "20s")]
    async fn reserve_stock(&self) -> Result<(), LockError> {
        self.reserved.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Returns `false` if the order was already recorded as paid.
    async fn charge_once(&self, order_id: u64) -> Result<bool, LockError> {
        if self.paid.lock().unwrap().contains(&order_id) {
            return Ok(false);
        }
        self.charges.fetch_add(1, Ordering::SeqCst);
        let mut replies = self.gateway_replies.subscribe();
        replies.wait_for(|replies| *replies).await.unwrap();
        Ok(self.paid.lock().unwrap().insert(order_id))
    }

    fn let_gateway_reply(&self) {
        self.gateway_replies.send_replace(true);
    }

    /// Returns the number of charges and of reserved items.
    fn totals(&self) -> (usize, usize) {
        let count = |counter: &AtomicUsize| counter.load(Ordering::SeqCst);
        (count(&self.charges), count(&self.reserved))
    }

    /// Drops `request` once it has made a charge.
    async fn leave_when_charged(&self, request: impl Future) {
        let before = self.totals().0;
        let charged = eventually("the order is charged", PATIENCE, async || {
            self.totals().0 > before
        });
        tokio::select! {
            _ = request => panic!("the request ended before the gateway replied"),
            () = charged => {}
        }
    }
}

/// Starts an axum server, which stops with the test's runtime.
async fn serve_axum(routes: axum::Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
    address
}

async fn wait_until_free(locks: &LockManager, key: &str) {
    eventually(format!("{key} is free"), PATIENCE, async || {
        locks.inspect(key).await.unwrap().is_none()
    })
    .await;
}

/// Returns the `outcome` of each warning.
fn warnings(recorder: &Recorder) -> Vec<String> {
    let events = recorder.events().into_iter();
    let warnings = events.filter(|event| event.level == tracing::Level::WARN);
    let ours = warnings.filter(|event| event.target == "lock_runtime");
    ours.map(|it| it.field("outcome").to_owned()).collect()
}
