//! The `Display` output of snapshots, and the `Debug` output of public types.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::locks::hold;

use super::work;

#[tokio::test(start_paused = true)]
async fn snapshot_displays_one_line_per_holder_and_waiter() {
    #[redis_lock(key = "order:7", ttl = "10s", wait = "5s", manager = locks)]
    async fn waits(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let (_, _, now) = tokio::join!(work(&locks, 7, 2), waits(&locks), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        locks.snapshot()
    });
    let held = "held     lock:order:7 for 1000 ms, 8898 ms left, by integration::reporting::work";
    let waiting = format!(
        "waiting  lock:order:7 for 1000 ms, 0 ahead, by {}",
        now.waiting[0].function
    );
    assert_eq!(now.to_string(), format!("{held}\n{waiting}\n"));
}

#[tokio::test(start_paused = true)]
async fn debug_output_identifies_requests_leases_and_faults() {
    let locks = LockManager::in_memory();
    let request = || locks.lock("order:7", Duration::from_secs(10));
    let guard = hold(request()).await;
    for (shown, part) in [
        (format!("{:?}", request()), "ttl: 10s"),
        (format!("{:?}", *guard), guard.token()),
        (format!("{:?}", locks.faults()), "Faults"),
    ] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
}
