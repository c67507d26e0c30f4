//! The event, metric, Cargo feature and alert rules that 809341c added.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{Credentials, LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::server::RedisServer;
use tracing::Level;

use super::telemetry_408c863::assert_event;

#[tokio::test]
async fn failed_refresh_keeps_its_event() {
    static IS_DOWN: AtomicBool = AtomicBool::new(false);
    let server = RedisServer::start().await;
    let (events, _installed) = Recorder::install();
    let builder = patient().credentials(|| {
        ready(if IS_DOWN.load(Ordering::SeqCst) {
            Err("the identity service is down")
        } else {
            Ok(Credentials::new("default", "any").valid_for(Duration::from_millis(100)))
        })
    });
    let _locks = builder.connect(&server.url()).await.unwrap();
    IS_DOWN.store(true, Ordering::SeqCst);
    assert_event(&events, "refresh_failed", Level::WARN, "", "error").await;
}

/// This exporter needs the feature `metrics-0_25`.
#[tokio::test]
async fn interruptions_keep_their_counter_and_labels() {
    #[redis_lock(key = "report", ttl = "10m")]
    async fn hangs() -> Result<(), LockError> {
        pending().await
    }
    if ran_in_separate_process().await {
        return;
    }
    let exporter = prometheus_0_19::PrometheusBuilder::new().install_recorder();
    let locks = LockManager::in_memory();
    assert!(locks.scope(hangs()).now_or_never().is_none());
    let page = exporter.unwrap().render();
    let parts = [
        "redis_lock_interruptions_total{",
        "template=\"report\"",
        "function=\"",
        "outcome=\"body_cancelled\"",
    ];
    let is_counter = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(page.lines().any(is_counter), "{page}");
}

#[test]
fn alert_rules_keep_their_names() {
    let rules = include_str!("../../../lock-runtime/monitoring/prometheus-rules.yml");
    assert!(rules.contains("alert: RedisLockNestedCallFailed\n"));
    assert!(rules.contains("alert: RedisLockWorkInterrupted\n"));
}
