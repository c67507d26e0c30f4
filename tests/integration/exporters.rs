//! The Prometheus exporters of both supported versions of `metrics` render every documented series.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::locks::hold;
use tests::process::ran_in_separate_process;
use tokio::time::{sleep, timeout};
use tower::{Layer as _, Service as _, service_fn};

use crate::monitoring::documented_metrics;

type Outcome = Result<(), LockError>;

const TTL: Duration = Duration::from_secs(30);

/// Installs both exporters for the process, and returns a function that renders their lock series.
fn install_exporters() -> impl Fn() -> Vec<String> {
    let old = prometheus_0_18::PrometheusBuilder::new();
    let new = prometheus_0_19::PrometheusBuilder::new();
    let (old, new) = (old.install_recorder(), new.install_recorder());
    let (old, new) = (old.unwrap(), new.unwrap());
    move || {
        lock_runtime::record_gauges();
        let [old, new] = [old.render(), new.render()].map(|page| {
            let series = page.lines().filter(|line| line.starts_with("redis_lock_"));
            // Each exporter estimates quantiles in its own way.
            let series = series.filter(|line| !line.contains("quantile="));
            let mut series: Vec<_> = series.map(str::to_owned).collect();
            series.sort();
            series
        });
        assert_eq!(old, new, "left: metrics 0.24, right: metrics 0.25");
        new
    }
}

/// Returns the outcome and the value of each series of `redis_lock_interruptions_total`.
fn interruptions(series: &[String]) -> Vec<String> {
    let counts = series.iter().filter_map(|line| {
        let labels = line.strip_prefix("redis_lock_interruptions_total")?;
        Some(labels.split_once("outcome=\"")?.1.replace("\"}", ""))
    });
    let mut counts: Vec<_> = counts.collect();
    counts.sort();
    counts
}

#[redis_lock(key = "order:<id>", ttl = TTL)]
async fn never_ends(id: u64) -> Outcome {
    pending().await
}

#[redis_lock(key = "overrun", ttl = TTL, on_lost = cancel, on_cancel = release)]
async fn overruns() -> Outcome {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn both_exporters_render_every_metric() {
    if ran_in_separate_process().await {
        return;
    }
    let render = install_exporters();
    let locks = LockManager::in_memory();
    locks.scope(overruns()).await.unwrap_err();
    assert!(locks.scope(never_ends(1)).now_or_never().is_none());
    let _held = hold(locks.lock("report", TTL)).await;

    let series = render();
    // That counter needs a process that cannot start a thread.
    for name in documented_metrics().filter(|name| *name != "redis_lock_thread_failures_total") {
        let is_rendered = series.iter().any(|line| line.starts_with(name));
        assert!(is_rendered, "{name} is not in {series:#?}");
    }
    let is_held = |line: &String| line.starts_with("redis_lock_held{") && line.ends_with("} 1");
    assert!(series.iter().any(is_held), "{series:#?}");
}

#[tokio::test(start_paused = true)]
async fn dropped_body_is_counted_every_time_unless_it_is_dropped_on_purpose() {
    #[redis_lock(key = "feed", ttl = TTL, on_cancel = release)]
    async fn releases() -> Outcome {
        pending().await
    }
    #[redis_lock(key = "upload", ttl = TTL, on_cancel = hold)]
    async fn holds() -> Outcome {
        pending().await
    }
    #[redis_lock(key = "refund", ttl = TTL, on_cancel = finish)]
    async fn panics_later() -> Outcome {
        sleep(Duration::from_secs(1)).await;
        panic!("on purpose")
    }
    if ran_in_separate_process().await {
        return;
    }
    let render = install_exporters();
    let locks = LockManager::in_memory();
    for call in [releases().boxed(), holds().boxed()] {
        assert!(locks.scope(call).now_or_never().is_none());
    }
    assert_eq!(interruptions(&render()), [""; 0]);

    for call in [
        never_ends(1).boxed(),
        never_ends(2).boxed(),
        panics_later().boxed(),
    ] {
        assert!(locks.scope(call).now_or_never().is_none());
    }
    locks.shutdown(TTL).await.unwrap();
    let expected = ["body_cancelled 2", "body_unfinished 1"];
    assert_eq!(interruptions(&render()), expected);
}

/// Starts a request that charges an order and then runs `rest`, and leaves it during the charge.
fn leave_request(locks: &LockManager, rest: impl Future<Output = Outcome> + Send + 'static) {
    #[redis_lock(key = "charge", ttl = TTL, shared)]
    async fn charge() -> Outcome {
        sleep(Duration::from_secs(1)).await;
        Ok(())
    }
    let handler = async {
        charge().await?;
        rest.await
    };
    let layer = locks.layer().finish_on_cancel();
    let request = layer.layer(service_fn(|handler| handler)).call(handler);
    assert!(request.now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn request_that_stops_after_its_charge_is_counted() {
    if ran_in_separate_process().await {
        return;
    }
    let render = install_exporters();
    let locks = LockManager::in_memory();
    let stock = hold(locks.lock("order:1", TTL)).await;
    leave_request(&locks, async { Ok(()) });
    leave_request(&locks, never_ends(1));
    leave_request(&locks, async { panic!("on purpose") });
    leave_request(&locks, async {
        timeout(TTL / 10, never_ends(2)).await.unwrap_or(Ok(()))
    });
    let other = LockManager::in_memory();
    let loses_its_runtime = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async { leave_request(&other, pending()) });
    });
    loses_its_runtime.join().unwrap();
    sleep(TTL / 2).await;
    stock.release().await;
    locks.shutdown(TTL).await.unwrap();
    let expected = ["body_cancelled 1", "request_busy 1", "request_unfinished 2"];
    assert_eq!(interruptions(&render()), expected);
}

#[tokio::test(start_paused = true)]
async fn request_that_meets_an_outage_after_its_charge_is_counted_once() {
    if ran_in_separate_process().await {
        return;
    }
    let render = install_exporters();
    let locks = LockManager::in_memory();
    leave_request(&locks, async {
        never_ends(1).await.or(never_ends(2).await)
    });
    locks.faults().unwrap().go_down();
    locks.shutdown(TTL).await.unwrap();
    assert_eq!(interruptions(&render()), ["request_busy 1"]);
}
