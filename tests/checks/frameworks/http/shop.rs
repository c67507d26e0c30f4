//! A payment with the manual's error type. Each test uses its own orders.

use std::sync::Mutex;
use std::time::Duration;

use lock_runtime::redis_lock;
use tokio::time::{sleep, timeout};

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/error.rs"));

pub const PATIENCE: Duration = Duration::from_secs(20);

/// What has happened to the orders, including the library's events.
static LOG: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub struct Log;

impl std::io::Write for Log {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        LOG.lock()
            .unwrap()
            .push(String::from_utf8_lossy(line).into());
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub fn record(order: &str, step: &str) {
    LOG.lock().unwrap().push(format!("{order} {step}"));
}

pub fn count(order: &str, step: &str) -> usize {
    let matches = |line: &&String| line.contains(order) && line.contains(step);
    LOG.lock().unwrap().iter().filter(matches).count()
}

pub async fn wait_for(order: &str, step: &str) {
    let logged = async {
        while count(order, step) == 0 {
            sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(
        timeout(PATIENCE, logged).await.is_ok(),
        "{order}: no {step}"
    );
}

/// The gateway takes the money immediately, but replies only when the test allows it.
#[redis_lock(key = "order:<order>", ttl = "60s")]
async fn pay_once(order: &str) -> Result<(), ApiError> {
    if count(order, "paid") == 0 {
        record(order, "charged");
        assert!(!order.contains("panic"), "the handler has a bug");
        wait_for(order, "gateway replies").await;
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
