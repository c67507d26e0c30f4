//! A split vote can make every host skip a job, unless the hosts wait as the manual advises.

use futures_util::future::join_all;
use lock_runtime::{LockError, redis_lock, skip};

use super::*;

#[redis_lock(key = "job", ttl = "10m", hold_at_least = "5m", wait = wait, or_else = skip, manager = host)]
async fn job(host: &LockManager, wait: Duration, runs: &AtomicU64) -> Result<(), LockError> {
    runs.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

/// Starts the job on five hosts while two rivals have one of the three votes each, so that nobody
/// holds the lock. Returns how often the job ran.
async fn runs_after_a_split_vote(wait: Duration) -> u64 {
    let quorum = QuorumSet::start(3).await;
    let hosts = join_all((0..5).map(|_| connect_patient(&quorum))).await;
    let rivals = || quorum.servers().iter().zip(["one", "another"]);
    for (server, token) in rivals() {
        server.set_px("lock:job", token, 600_000).await;
    }
    let runs = AtomicU64::new(0);
    let jobs = join_all(hosts.iter().map(|host| job(host, wait, &runs)));
    let mut jobs = std::pin::pin!(futures_util::future::maybe_done(jobs));
    if wait.is_zero() {
        jobs.as_mut().await;
    }
    tokio::join!(jobs.as_mut(), async {
        // The split lasts until a caller without `wait` has given up.
        let other = connect_patient(&quorum).await;
        assert!(
            other
                .lock("job", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_busy()
        );
        for (server, _) in rivals() {
            server.del("lock:job").await;
        }
    });
    for result in jobs.take_output().unwrap() {
        result.unwrap();
    }
    runs.load(Ordering::SeqCst)
}

#[tokio::test]
async fn job_with_a_short_wait_runs_once_after_a_split_vote() {
    assert_eq!(runs_after_a_split_vote(Duration::from_secs(5)).await, 1);
}

/// Negative control.
#[tokio::test]
async fn job_without_wait_is_skipped_on_every_host_during_a_split_vote() {
    assert_eq!(runs_after_a_split_vote(Duration::ZERO).await, 0);
}
