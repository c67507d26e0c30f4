//! One function for each form of the expansion, for `tests/checks/editor.sh`. Its control blanks the lines
//! that start with the attribute, so keep each attribute on one line.
#![allow(dead_code, clippy::pedantic)]

use std::pin::Pin;
use std::time::Duration;

use lock_runtime::{Key, LockError, LockManager, lock_key, redis_lock, skip};

struct Order {
    id: u64,
    cents: u64,
}

/// Reads an order.
async fn load(id: u64) -> Result<Order, LockError> {
    Ok(Order { id, cents: 1 })
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
async fn plain(id: u64) -> Result<u64, LockError> {
    let order = load(id).await?;
    let double = |cents: u64| cents.saturating_mul(2);
    assert!(order.cents > 0);
    Ok(double(order.cents))
}

#[redis_lock(key = "order:<id>", ttl = "30s", wait = "1s")]
async fn awaited_tail(id: u64) -> Result<Order, LockError> {
    load(id).await
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
async fn awaited_group(id: u64) -> Result<Order, LockError> {
    (if id > 0 { load(id) } else { load(1) }).await
}

#[redis_lock(key = "order:<id>", ttl = "30s", on_cancel = finish)]
async fn finishing(id: u64) -> Result<u64, LockError> {
    Ok(load(id).await?.cents)
}

#[redis_lock(key = "order:<id>", ttl = "30s", on_cancel = finish, hold_after_ok = "1m")]
async fn finishing_once(id: u64) -> Result<Order, LockError> {
    load(id).await
}

#[redis_lock(key = "order:<id>", ttl = "30s", renew, on_lost = cancel, release = background)]
async fn cancellable(id: u64) -> Result<u64, LockError> {
    Ok(load(id).await?.cents)
}

#[redis_lock(key = "order:<id>", for id in ids, ttl = "30s", if = is_locked, lease = _lock)]
async fn several(ids: &[u64], is_locked: bool) -> Result<bool, LockError> {
    Ok(ids.is_empty() && is_locked)
}

#[redis_lock(key = Key::verbatim(name), ttl = "30s", or_else = skip)]
async fn skipping(name: &str) -> Result<(), LockError> {
    load(name.parse().unwrap_or(0)).await.map(drop)
}

#[redis_lock(key = name, ttl = "30s", or_else = drop)]
async fn without_output(name: &'static str) {
    drop(name.to_owned());
}

#[redis_lock(key = "order:<id>", ttl = "30s", or_else = |_| (None, 0))]
async fn tuple(Order { id, cents }: Order) -> (Option<Order>, u64) {
    (load(id).await.ok(), cents)
}

#[redis_lock(key = "leader", ttl = "30s", or_else = |_| std::process::abort())]
async fn endless(id: u64) -> ! {
    loop {
        load(id).await.ok();
    }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn boxed(id: u64) -> Pin<Box<dyn Future<Output = Result<u64, LockError>>>> {
    let next = id + 1;
    Box::pin(async move { Ok(load(next).await?.cents) })
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn returned(id: u64) -> impl Future<Output = Result<u64, LockError>> {
    let next = id + 1;
    async move { Ok(load(next).await?.cents) }
}

type Pending = Pin<Box<dyn Future<Output = Result<u64, LockError>>>>;

#[redis_lock(key = "order:<id>", ttl = "30s", hold_after_ok = "1m")]
fn boxed_alias(id: u64) -> Pending {
    Box::pin(async move { load(id).await.map(|order| order.cents) })
}

#[redis_lock(key = "customer:<customer>", ttl = "30s")]
#[redis_lock(key = "order:<id>", ttl = "30s")]
async fn stacked(customer: u64, id: u64) -> Result<u64, LockError> {
    Ok(load(id).await?.cents + customer)
}

#[redis_lock(key = lock_key!("customer:<customer>"), ttl = "30s")]
async fn with_key_macro(locks: &LockManager, customer: u64, id: u64) -> Result<u64, LockError> {
    let order = load(id).await?;
    let key = lock_key!("order:<order.id>:<order.cents.pow(2)>");
    let length = key.clone().as_str()?.len();
    let request = locks.lock(lock_key!("length:<length>"), Duration::from_secs(1));
    Ok(request.run(load(order.id)).await?.cents + customer)
}

struct Shop {
    locks: LockManager,
    fee: u64,
}

impl Shop {
    #[redis_lock(key = "order:<order.id>", ttl = "30s", manager = self.locks)]
    async fn method(&self, order: &Order) -> Result<u64, LockError> {
        Ok(order.cents + self.fee)
    }
}

#[async_trait::async_trait]
trait Prices {
    async fn price(&self, id: u64) -> Result<u64, LockError>;
}

#[async_trait::async_trait]
impl Prices for Shop {
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    async fn price(&self, id: u64) -> Result<u64, LockError> {
        Ok(load(id).await?.cents + self.fee)
    }
}
