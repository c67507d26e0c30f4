//! Many calls without `wait` arrive while the first local waiter's request is in flight
//! (guarantee 5).

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop, ReleaseOutcome};
use rustix::time::{ClockId, clock_gettime};
use tests::locks::hold;
use tests::poll::poll_once;
use tests::process::one_at_a_time;

use super::TTL;

/// Returns this thread's CPU time, which other processes on a busy machine do not affect.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        time.tv_sec.try_into().unwrap(),
        time.tv_nsec.try_into().unwrap(),
    )
}

#[tokio::test]
async fn burst_of_calls_without_wait_is_rejected_in_linear_time() {
    let _busy = one_at_a_time().await;
    let locks = LockManager::builder()
        .response_timeout(TTL)
        .build_in_memory();
    let guard = hold(locks.lock("order:1", TTL)).await;
    let mut head = pin!(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(head.as_mut()).is_pending());
    // The release makes the waiter first in the local queue. The result of its attempt is not
    // known yet.
    guard.release().await;
    let began = thread_cpu_time();
    let mut burst: Vec<_> = (0..8_000)
        .map(|_| Box::pin(locks.lock("order:1", TTL).acquire(OnDrop::Release)))
        .collect();
    for call in &mut burst {
        assert!(poll_once(call.as_mut()).is_pending());
    }
    let guard = head.await.unwrap();
    for call in burst {
        assert!(call.await.unwrap_err().is_busy());
    }
    let took = thread_cpu_time().checked_sub(began).unwrap();
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}
