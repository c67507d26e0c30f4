//! The cache recipe with impatient callers, and the advice for deleting an entry.

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::LockManager;
use tokio::time::{sleep, timeout};

include!("../recipes/cache.rs");

const BUILD: Duration = Duration::from_secs(20);

thread_local! {
    /// The committed version of the data.
    static VERSION: Cell<u32> = const { Cell::new(1) };
    static BUILDS: Cell<u32> = const { Cell::new(0) };
}

#[derive(Clone, Default)]
struct Cache(Arc<Mutex<Option<String>>>);

impl Cache {
    async fn get(&self, _id: u64) -> anyhow::Result<Option<String>> {
        Ok(self.0.lock().unwrap().clone())
    }

    async fn set(&self, _id: u64, report: &str) -> anyhow::Result<()> {
        *self.0.lock().unwrap() = Some(report.to_owned());
        Ok(())
    }

    fn delete(&self) {
        self.0.lock().unwrap().take();
    }
}

async fn build_report(_id: u64) -> anyhow::Result<String> {
    let version = VERSION.get();
    BUILDS.set(BUILDS.get() + 1);
    sleep(BUILD).await;
    Ok(format!("version {version}"))
}

async fn change(cache: &Cache, id: u64) -> anyhow::Result<()> {
    VERSION.set(VERSION.get() + 1);
    cache.delete();
    delete_after_a_build(cache, id).await
}

#[redis_lock(key = "report:<id>", ttl = "30s", wait = "40s")]
async fn delete_after_a_build(cache: &Cache, id: u64) -> anyhow::Result<()> {
    cache.delete();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn change_leaves_no_stale_entry_during_a_build_or_an_outage() {
    let (cache, locks) = (Cache::default(), LockManager::in_memory());
    let change_during_the_build = async {
        sleep(BUILD / 10).await;
        change(&cache, 7).await
    };
    let both = async { tokio::try_join!(report(&cache, 7), change_during_the_build) };
    assert_eq!(locks.scope(both).await.unwrap().0, "version 1");
    assert_eq!(locks.scope(report(&cache, 7)).await.unwrap(), "version 2");

    locks.faults().unwrap().go_down();
    locks.scope(change(&cache, 7)).await.unwrap_err();
    assert_eq!(cache.get(7).await.unwrap(), None);
}

/// Callers arrive much faster than a build ends, and the first one leaves during its build. The
/// others could wait for a whole build, but the lock goes to the one that is about to leave.
#[tokio::test(start_paused = true)]
async fn cache_is_filled_once_although_impatient_callers_keep_arriving() {
    let (cache, locks) = (Cache::default(), LockManager::in_memory());
    let mut callers = Vec::new();
    for number in 0..120 {
        let (cache, locks) = (cache.clone(), locks.clone());
        let patience = if number == 0 {
            BUILD / 2
        } else {
            BUILD * 5 / 4
        };
        callers.push(tokio::spawn(async move {
            timeout(patience, locks.scope(report(&cache, 7))).await
        }));
        sleep(BUILD / 20).await;
    }
    assert_eq!(BUILDS.get(), 1);
    for caller in callers.drain(1..) {
        assert_eq!(caller.await.unwrap().unwrap().unwrap(), "version 1");
    }
}
