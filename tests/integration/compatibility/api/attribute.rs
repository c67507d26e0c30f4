//! The attribute's options with every form of their values, and key templates.

use std::borrow::Borrow;
use std::error::Error;
use std::fmt::{Debug, Display};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{Lease, LockError, LockManager, redis_lock, skip};

use super::{AppError, Done, Reply, T, spawns};

#[redis_lock(key = "order:<id>", ttl = "30s")]
async fn plain(id: u64) -> Result<u64, AppError> {
    Ok(id)
}

#[redis_lock(key = "order:<id>", ttl = "1m 30s", wait = "500ms", renew, max_hold = "20m", on_lost = cancel, hold_at_least = "5s",
    fenced, lease = lock, tag = trace, release = wait)]
async fn literals(id: u64, trace: &str) -> Result<Option<u64>, LockError> {
    let lock: &Lease = lock;
    Ok(lock.fence())
}

#[redis_lock(key = "order:<id>", ttl = time, wait = time / 2, renew, max_hold = time * 10, on_lost = continue,
    hold_at_least = T, permits = most, release = background,)]
async fn expressions(id: u64, time: Duration, most: u32) -> Done {
    Ok(())
}

#[redis_lock(key = "pay:<id>", ttl = "30s", hold_after_ok = "10m")]
async fn kept(id: u64) -> Done {
    Ok(())
}

#[redis_lock(key = "pay:<id>", ttl = "30s", permits = 3)]
async fn limited(id: u64) -> Done {
    Ok(())
}

#[redis_lock(key = "pay:<id>", ttl = "30s", shared)]
async fn reader(id: u64) -> Done {
    Ok(())
}

#[redis_lock(key = "pay:<id>", ttl = "30s", hold_after_ok = T)]
async fn own_return_type(id: u64) -> Reply {
    Reply(200)
}

#[redis_lock(key = "order:<id>", key = "stock:<sku>", for sku in skus, key = "bin:<row>:<shelf>", for (row, shelf) in bins.iter(), ttl = "10s")]
async fn several(id: u64, skus: &[&str], bins: Vec<(u8, u8)>) -> Done {
    Ok(())
}

#[redis_lock(key = "stock:<sku>", for sku in skus, if_empty = run, ttl = "10s")]
async fn empty_runs(skus: &[&str]) -> Done {
    Ok(())
}

#[redis_lock(key = "stock:<sku>", for sku in skus, if_empty = refuse, ttl = "10s")]
async fn empty_refused(skus: &[&str]) -> Done {
    Ok(())
}

#[redis_lock(key = "inventory_<warehouse>-<sku>", verbatim, ttl = "10s")]
async fn verbatim(warehouse: &str, sku: &str) -> Done {
    Ok(())
}

#[redis_lock(key = "job:<name>", ttl = "10m", or_else = |error| u8::from(error.is_busy()))]
async fn or_else_closure(name: &str) -> u8 {
    0
}

#[redis_lock(key = "job:<name>", ttl = "10m", or_else = drop)]
async fn or_else_path(name: &str) {}

#[redis_lock(key = "import:<id>", ttl = "30s", returns_future)]
async fn returns_future(id: u64) -> Result<std::future::Ready<u64>, LockError> {
    Ok(std::future::ready(id))
}

#[redis_lock(key = "export:<id>", ttl = "30s", release = background)]
async fn output_is_not_send(id: u64) -> Result<u64, Box<dyn Error>> {
    Ok(id)
}

mod platform {
    pub use ::lock_runtime as lock;
}

#[platform::lock::redis_lock(key = "order:<id>", ttl = "30s", crate = platform::lock)]
async fn reexported(id: u64) -> Done {
    Ok(())
}

// The template.
const TENANT: &str = "acme";

static ZONE: &str = "eu";

mod config {
    pub const REGION: &str = "west";
}

struct Path<X>(X);

struct Line {
    sku: String,
}

struct Order {
    lines: Vec<Line>,
}

impl Order {
    fn id(&self) -> u64 {
        1
    }
    fn part(&self, of: &u8, n: u8) -> u8 {
        n
    }
}

struct Shop {
    region: String,
    locks: LockManager,
    shared: Arc<LockManager>,
}

impl Shop {
    const KIND: &'static str = "shop";

    #[redis_lock(key = "{<TENANT>}:<ZONE>:<config::REGION>:<Self::KIND>:<N>:<self.region>:<id:08>:<type>", ttl = "30s", manager = self.locks)]
    async fn names<const N: usize>(&mut self, Path(id): Path<u64>, r#type: &str) -> Done {
        Ok(())
    }

    #[redis_lock(key = r#"<order.lines[0].sku>:<order.id()>:<order.part(&c, 1)>:<pair.0>:<map["x"]>:<pair:?>:<<x>>:<'#c'>"#,
        ttl = "30s", manager = self.shared)]
    async fn paths(
        &self,
        order: &Order,
        c: u8,
        pair: (u8, u8),
        map: &std::collections::BTreeMap<&str, u8>,
    ) -> Done {
        Ok(())
    }

    #[redis_lock(key = "shop:<id>", ttl = "30s", manager = locks)]
    async fn by_reference<'a>(
        self,
        id: impl Display,
        locks: &'a LockManager,
    ) -> Result<impl Debug + 'a, LockError> {
        Ok(locks)
    }

    /// The shape that `#[async_trait]` generates.
    #[redis_lock(key = "shop:<id>", ttl = "30s")]
    fn boxed(&self, id: u64) -> Pin<Box<dyn Future<Output = Done> + Send + '_>> {
        Box::pin(async move { Ok(()) })
    }
}

trait Pays {
    async fn pay(&self, id: u64) -> Done;
    #[redis_lock(key = "refund:<id>", ttl = "30s")]
    async fn refund(&self, id: u64) -> Done {
        Ok(())
    }
}

impl Pays for Shop {
    #[redis_lock(key = "pay:<id>", ttl = "30s")]
    async fn pay(&self, id: u64) -> Done {
        Ok(())
    }
}

fn the_futures_keep_their_traits() {
    fn syncs(_: impl Future + Send + Sync + 'static) {}
    syncs(plain(1));
    syncs(literals(1, "a"));
    syncs(expressions(1, T, 1));
    syncs(several(1, &[], vec![]));
    spawns::<Result<u64, Box<dyn Error>>>(output_is_not_send(1));
}

fn skip_any<V: Default, E: From<LockError>>(error: LockError) -> Result<V, E> {
    skip::<V, E>(error)
}

#[redis_lock(key = "job", ttl = "10m", or_else = lock_runtime::skip)]
async fn skipped() -> Result<Option<u64>, LockError> {
    Ok(Some(1))
}

const KEY: &str = "chat:bootstrap";

#[redis_lock(key = KEY, ttl = "30s")]
async fn key_from_a_constant() -> Done {
    Ok(())
}

#[redis_lock(key = lock_runtime::Key::verbatim(&name), key = lock_runtime::Key::verbatim(format!("order:{id}")), key = "stock:<id>", ttl = "30s")]
async fn keys_from_expressions(name: impl Display, id: u64) -> Done {
    Ok(())
}

#[redis_lock(key = "account:<id>", ttl = "30s", if = !dry_run)]
async fn conditional(id: u64, dry_run: bool) -> Done {
    Ok(())
}

#[redis_lock(key = lock_runtime::Key::verbatim(name), ttl = "30s", if = name.len() > 1, fenced, lease = lock, on_lost = cancel, release = background)]
async fn conditional_with_a_lease(name: &str) -> Result<Option<u64>, LockError> {
    let lock: &Lease = lock;
    Ok(lock.fence())
}

#[redis_lock(key = "report", ttl = "30s", renew, hold_at_least = "5m")]
async fn retained_for_longer_than_the_ttl() -> Done {
    Ok(())
}

#[redis_lock(key = "order", ttl = "30s", manager = locks)]
async fn manager_that_can_be_borrowed(locks: impl Borrow<LockManager>) -> Done {
    Ok(())
}

#[redis_lock(key = "order", ttl = "30s", manager = locks)]
async fn manager_behind_several_pointers(locks: &Arc<Box<LockManager>>) -> Done {
    Ok(())
}

fn futures_with_skip_and_expressions_keep_their_traits() {
    spawns::<Result<Option<u64>, LockError>>(skipped());
    spawns::<Done>(key_from_a_constant());
    spawns::<Done>(keys_from_expressions("a", 1));
    spawns::<Done>(conditional(1, false));
    spawns::<Result<Option<u64>, LockError>>(conditional_with_a_lease("a"));
}
