//! A payment with the manual's error type. Each test uses its own orders.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use lock_runtime::redis_lock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/error.rs"));

pub const PATIENCE: Duration = Duration::from_secs(20);

/// What has happened to the orders, including the library's events.
static LOG: LazyLock<watch::Sender<Vec<String>>> = LazyLock::new(Default::default);

/// The runtime that has charged each order.
pub static RUNTIMES: Mutex<BTreeMap<String, Handle>> = Mutex::new(BTreeMap::new());

pub struct Log;

impl std::io::Write for Log {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        LOG.send_modify(|log| log.push(String::from_utf8_lossy(line).into()));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub fn record(order: &str, step: &str) {
    LOG.send_modify(|log| log.push(format!("{order} {step}")));
}

pub fn count(order: &str, step: &str) -> usize {
    let matches = |line: &&String| line.contains(order) && line.contains(step);
    LOG.borrow().iter().filter(matches).count()
}

async fn wait_without_limit(order: &str, step: &str) {
    let mut log = LOG.subscribe();
    while count(order, step) == 0 {
        log.changed().await.unwrap();
    }
}

pub async fn wait_for(order: &str, step: &str) {
    let logged = timeout(PATIENCE, wait_without_limit(order, step)).await;
    assert!(logged.is_ok(), "{order}: no {step}");
}

/// The gateway takes the money immediately, but replies only when the test allows it.
#[redis_lock(key = "order:<order>", ttl = "30s")]
async fn pay_once(order: &str) -> Result<(), ApiError> {
    if count(order, "paid") == 0 {
        let runtime = Handle::current();
        RUNTIMES.lock().unwrap().insert(order.to_owned(), runtime);
        record(order, "charged");
        assert!(!order.contains("panic"), "the handler has a bug");
        wait_without_limit(order, "gateway replies").await;
        record(order, "paid");
    }
    Ok(())
}

pub async fn pay(order: &str) -> hyper::StatusCode {
    match pay_once(order).await {
        Ok(()) => hyper::StatusCode::OK,
        Err(ApiError::Lock { status, .. }) => status.try_into().unwrap(),
    }
}
