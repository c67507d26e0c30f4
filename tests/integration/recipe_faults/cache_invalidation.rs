//! The advice for deleting an entry that the cache recipe fills.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use lock_runtime::LockManager;
use tokio::time::sleep;

include!("../recipes/cache.rs");

const BUILD: Duration = Duration::from_secs(20);

thread_local! {
    /// The committed version of the data.
    static VERSION: Cell<u32> = const { Cell::new(1) };
}

#[derive(Default)]
struct Cache(RefCell<Option<String>>);

impl Cache {
    async fn get(&self, _id: u64) -> anyhow::Result<Option<String>> {
        Ok(self.0.borrow().clone())
    }

    async fn set(&self, _id: u64, report: &str) -> anyhow::Result<()> {
        self.0.replace(Some(report.to_owned()));
        Ok(())
    }

    fn delete(&self) {
        self.0.take();
    }
}

async fn build_report(_id: u64) -> anyhow::Result<String> {
    let version = VERSION.get();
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
