//! A waiter is woken because it has become first in the local queue, but its task does not poll it
//! (guarantee 10).

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::poll::poll_once;

use super::TTL;

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_is_overtaken_after_the_response_timeout() {
    let timeout = Duration::from_millis(500);
    for wait in [Duration::ZERO, Duration::from_secs(3)] {
        let locks = LockManager::builder()
            .response_timeout(timeout)
            .build_in_memory();
        let guard = hold(locks.lock("order:1", TTL)).await;
        let mut idle = pin!(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release)
        );
        assert!(poll_once(idle.as_mut()).is_pending());
        guard.release().await;

        let requested = tokio::time::Instant::now();
        let next = locks
            .lock("order:1", TTL)
            .wait(wait)
            .acquire(OnDrop::Release)
            .await
            .expect("the lock is free");
        let took = requested.elapsed();
        assert!(
            took >= timeout && took < timeout + Duration::from_millis(10),
            "{took:?}"
        );

        // When the overtaken waiter is polled again, it is still first in the local queue.
        assert!(poll_once(idle.as_mut()).is_pending());
        assert_eq!(next.release().await, ReleaseOutcome::Released);
        assert_eq!(
            idle.await.unwrap().release().await,
            ReleaseOutcome::Released
        );
    }
}
