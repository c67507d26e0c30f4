//! The values and labels of counters, histograms and gauges.

use std::collections::BTreeMap;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use metrics_util::CompositeKey;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use tests::locks::hold;

use super::work;

/// Metrics have no label for the key. The release counters, split by outcome, are enough to compute
/// how often a body outlives its lease.
#[test]
fn metrics_are_labelled_by_template_not_by_key() {
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    metrics::with_local_recorder(&recorder, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let locks = LockManager::in_memory();
            for id in 0..9 {
                work(&locks, id, 1).await.unwrap();
            }
            work(&locks, 9, 11).await.unwrap();
            let (_, busy) = tokio::join!(work(&locks, 1, 1), work(&locks, 1, 1));
            assert!(busy.unwrap_err().is_busy());
        });
    });
    let mut counters = BTreeMap::new();
    let mut histograms = BTreeMap::new();
    for (key, _, _, value) in snapshotter.snapshot().into_vec() {
        let (name, labels) = name_and_labels(&key);
        assert_eq!(
            (&*labels["template"], &*labels["function"]),
            ("order:<id>", "integration::reporting::work")
        );
        assert_eq!(
            labels.keys().collect::<Vec<_>>(),
            ["function", "outcome", "template"]
        );
        match value {
            DebugValue::Counter(count) => {
                counters.insert((name, labels["outcome"].clone()), count);
            }
            DebugValue::Histogram(values) => {
                drop(histograms.insert(
                    (name, labels["outcome"].clone()),
                    values.iter().map(|v| v.0).collect::<Vec<_>>(),
                ));
            }
            DebugValue::Gauge(_) => panic!("unexpected gauge {name}"),
        }
    }
    let count = |name: &str, outcome: &str| {
        counters
            .get(&(name.to_owned(), outcome.to_owned()))
            .copied()
    };
    assert_eq!(count("redis_lock_acquisitions_total", "granted"), Some(11));
    assert_eq!(count("redis_lock_acquisitions_total", "busy"), Some(1));
    assert_eq!(count("redis_lock_releases_total", "released"), Some(10));
    assert_eq!(
        count("redis_lock_releases_total", "expired"),
        Some(1),
        "one of the 11 bodies outlived its lease"
    );
    let values = |name: &str, outcome: &str| &histograms[&(name.to_owned(), outcome.to_owned())];
    assert_eq!(values("redis_lock_wait_seconds", "granted").len(), 11);
    let near = |value: f64, expected: f64| (value - expected).abs() < 0.01;
    assert!(
        values("redis_lock_hold_seconds", "released")
            .iter()
            .all(|held| near(*held, 1.0))
    );
    assert!(
        values("redis_lock_ttl_share", "released")
            .iter()
            .all(|share| near(*share, 0.1))
    );
    assert!(near(values("redis_lock_ttl_share", "expired")[0], 1.1));
}

/// The gauges show long-running holders and their waiters while the calls are still in progress.
#[test]
fn gauges_report_current_holders_and_waiters() {
    #[redis_lock(key = "report:<id>", ttl = "90s", wait = "60s", manager = locks)]
    async fn report(locks: &LockManager, id: u64) -> Result<(), LockError> {
        tokio::time::sleep(Duration::from_secs(30)).await;
        Ok(())
    }
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let read = || {
        lock_runtime::record_gauges();
        let mut gauges = BTreeMap::new();
        for (key, _, _, value) in snapshotter.snapshot().into_vec() {
            let (name, labels) = name_and_labels(&key);
            if let DebugValue::Gauge(value) = value
                && labels["function"].ends_with("::report")
            {
                assert_eq!(labels.keys().collect::<Vec<_>>(), ["function", "template"]);
                gauges.insert(name, format!("{value:.0}"));
            }
        }
        [
            "held",
            "oldest_held_seconds",
            "waiting",
            "oldest_waiting_seconds",
        ]
        .map(|name| gauges[&format!("redis_lock_{name}")].clone())
    };
    metrics::with_local_recorder(&recorder, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            // Calls of one function on two different managers are combined in the same gauges.
            let [locks, others] = [LockManager::in_memory(), LockManager::in_memory()];
            let later = async {
                tokio::time::sleep(Duration::from_secs(10)).await;
                tokio::join!(report(&locks, 1), report(&others, 1))
            };
            let check = async {
                tokio::time::sleep(Duration::from_secs(15)).await;
                assert_eq!(read(), ["2", "15", "1", "5"]);
                tokio::time::sleep(Duration::from_secs(20)).await;
                assert_eq!(read(), ["2", "25", "0", "0"]);
            };
            let (first, (second, other), ()) = tokio::join!(report(&locks, 1), later, check);
            assert!(first.is_ok() && second.is_ok() && other.is_ok());
            assert_eq!(read(), ["0"; 4], "the gauges should return to zero");
        });
    });
}

fn name_and_labels(key: &CompositeKey) -> (String, BTreeMap<String, String>) {
    let labels = key
        .key()
        .labels()
        .map(|label| (label.key().to_owned(), label.value().to_owned()));
    (key.key().name().to_owned(), labels.collect())
}

#[tokio::test(start_paused = true)]
async fn usage_errors_and_losses_are_counted() {
    tests::events::enable_callsites();
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let locks = LockManager::in_memory();
    locks
        .lock("order:7", Duration::ZERO)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let guard = hold(locks.lock("order:7", Duration::from_secs(10))).await;
    assert!(locks.faults().unwrap().take_away("order:7"));
    guard.lost().await;
    let mut counted = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let (name, labels) = name_and_labels(&key);
        counted.insert(format!("{name} {}", labels["outcome"]), value);
    }
    for counter in [
        "redis_lock_acquisitions_total invalid_option",
        "redis_lock_losses_total gone",
    ] {
        assert_eq!(
            counted.get(counter),
            Some(&DebugValue::Counter(1)),
            "{counted:?}"
        );
    }
}
