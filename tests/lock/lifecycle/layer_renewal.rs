//! The layer renews the locks of a request until that request ends (guarantee 1), and no longer
//! (guarantee 5). The requests in this file move early.
//!
//! `integration/finish_on_cancel/renewal.rs` tests real servers and topologies.

use std::future::pending;
use std::time::Duration;

use lock_runtime::{
    FinishOnCancelLayer, LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock,
};
use tests::events::Recorder;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::subscriber::DefaultGuard;

mod before_the_move;
mod on_redis;

// These times are in seconds.
const TTL: u64 = 30;
const TIMEOUT: u64 = 10;
const LIMIT: u64 = 200;

type Outcome = Result<(), LockError>;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

async fn work_for(seconds: u64) -> Outcome {
    sleep(secs(seconds)).await;
    Ok(())
}

#[redis_lock(key = "order", ttl = secs(TTL))]
async fn plain(work: impl Future<Output = Outcome>) -> Outcome {
    work.await
}

struct Service {
    locks: LockManager,
    layer: FinishOnCancelLayer,
    began: Instant,
    events: Recorder,
    _installed: DefaultGuard,
}

impl Service {
    fn new() -> Self {
        let locks = LockManager::in_memory();
        let layer = locks.layer().finish_on_cancel().give_up_after(secs(LIMIT));
        let began = Instant::now();
        let (events, installed) = Recorder::install();
        Self {
            locks,
            layer,
            began,
            events,
            _installed: installed,
        }
    }

    /// Runs a request until the timeout moves it.
    async fn send(&self, handler: impl Future<Output = Outcome> + Send + 'static) {
        self.send_for(TIMEOUT, handler).await;
    }

    /// Runs a request until its client leaves after `seconds`.
    async fn send_for(
        &self,
        seconds: u64,
        handler: impl Future<Output = Outcome> + Send + 'static,
    ) {
        let response = timeout(secs(seconds), self.layer.protect(handler)).await;
        assert!(response.is_err(), "{response:?}");
    }

    /// Returns the `outcome` of each warning.
    fn warnings(&self) -> Vec<String> {
        let events = self.events.events();
        let warnings = events.iter().filter(|it| it.level == tracing::Level::WARN);
        warnings.map(|it| it.field("outcome").to_owned()).collect()
    }

    /// Returns the second in which the key is first found free.
    async fn freed_at(&self) -> u64 {
        // The offset keeps a check from coinciding with another event.
        sleep(Duration::from_millis(1)).await;
        while self.locks.inspect("order").await.unwrap().is_some() {
            assert!(self.began.elapsed() < secs(10 * LIMIT), "the key stays");
            sleep(secs(1)).await;
        }
        self.began.elapsed().as_secs()
    }

    /// The last renewal is at most a third of the ttl before the end of renewal.
    async fn assert_renewed_until(&self, second: u64) {
        let (freed_at, expiry) = (self.freed_at().await, second + TTL * 2 / 3..=second + TTL);
        assert!(expiry.contains(&freed_at), "{freed_at} s, not {expiry:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_kept_until_the_request_releases_it() {
    let service = Service::new();
    service.send(plain(work_for(100))).await;
    assert_eq!(service.freed_at().await, 100);
}

#[tokio::test(start_paused = true)]
async fn guard_that_is_acquired_after_the_move_is_renewed() {
    let service = Service::new();
    let locks = service.locks.clone();
    let handler = async move {
        locks.lock("first", secs(TTL)).run(work_for(20)).await?;
        let guard = locks.lock("order", secs(TTL)).acquire(OnDrop::Hold).await?;
        work_for(80).await?;
        guard.release().await;
        Ok(())
    };
    service.send(handler).await;
    sleep(secs(TIMEOUT)).await;
    assert_eq!(service.freed_at().await, 100);
}

#[tokio::test(start_paused = true)]
async fn hung_request_is_renewed_until_it_is_given_up() {
    let service = Service::new();
    service.send(plain(pending())).await;
    service.assert_renewed_until(TIMEOUT + LIMIT).await;
    assert_eq!(service.warnings(), ["request_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn hung_request_is_given_up_after_a_minute_by_default() {
    let mut service = Service::new();
    service.layer = service.locks.layer().finish_on_cancel();
    service.send(plain(pending())).await;
    service.assert_renewed_until(TIMEOUT + 60).await;
    assert_eq!(service.warnings(), ["request_unfinished"]);
    let event = (service.events).wait_for(|it| it.field("outcome") == "request_unfinished");
    let message = event.await.message;
    assert!(message.contains("default time limit of 60s") && !message.contains("give_up_after"));
}

#[tokio::test(start_paused = true)]
async fn ttl_still_limits_a_body_with_on_lost_cancel() {
    #[redis_lock(key = "order", ttl = secs(TTL), on_lost = cancel)]
    async fn cancelled() -> Outcome {
        pending().await
    }
    let service = Service::new();
    service.send(cancelled()).await;
    assert!(service.freed_at().await <= TTL);
}

#[tokio::test(start_paused = true)]
async fn max_hold_still_limits_a_call() {
    #[redis_lock(key = "order", ttl = secs(TTL), max_hold = "60s")]
    async fn limited() -> Outcome {
        pending().await
    }
    let service = Service::new();
    service.send(limited()).await;
    service.assert_renewed_until(60).await;

    // A nested call that starts before the move, and one that starts after it.
    for start in [0, 20] {
        let service = Service::new();
        let body = async move { work_for(start).await.and(limited().await) };
        service.send(plain(body)).await;
        service.assert_renewed_until(start + 60).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_renewed_after_a_nested_call_with_renew() {
    #[redis_lock(key = "order", ttl = secs(TTL), renew)]
    async fn step() -> Outcome {
        work_for(20).await
    }
    for start in [0, 20] {
        let service = Service::new();
        let body = async move {
            work_for(start).await?;
            step().await?;
            work_for(100).await
        };
        service.send(plain(body)).await;
        assert_eq!(service.freed_at().await, start + 120);
    }
}

/// Nothing polls the request when the job ends.
#[tokio::test(start_paused = true)]
async fn lock_is_renewed_after_a_nested_job_has_ended_in_its_own_task() {
    #[redis_lock(key = "order", ttl = secs(TTL), renew, on_cancel = finish)]
    async fn job() -> Outcome {
        work_for(20).await
    }
    let service = Service::new();
    let body = async {
        assert!(timeout(secs(1), job()).await.is_err());
        work_for(99).await
    };
    service.send(plain(body)).await;
    assert_eq!(service.freed_at().await, 100);
}

#[tokio::test(start_paused = true)]
async fn nested_job_with_renew_keeps_the_lock_after_the_request_is_given_up() {
    #[redis_lock(key = "order", ttl = secs(TTL), renew, on_cancel = finish)]
    async fn job() -> Outcome {
        work_for(2 * LIMIT).await
    }
    for start in [0, 20] {
        let service = Service::new();
        let body = async move { work_for(start).await.and(job().await) };
        service.send(plain(body)).await;
        assert!(service.freed_at().await >= start + 2 * LIMIT);
    }
}

#[tokio::test(start_paused = true)]
async fn guard_that_outlives_its_request_is_not_renewed() {
    let service = Service::new();
    let locks = service.locks.clone();
    let handler = async move {
        let guard = locks.lock("order", secs(TTL)).acquire(OnDrop::Hold).await?;
        tokio::spawn(async move {
            pending::<()>().await;
            guard.release().await
        });
        work_for(50).await
    };
    service.send(handler).await;
    service.assert_renewed_until(50).await;
}

/// The end of the layer's renewal is not a `max_hold`, which would reject these calls.
#[tokio::test(start_paused = true)]
async fn body_that_outlives_its_request_can_make_nested_calls() {
    #[redis_lock(key = "order", ttl = secs(TTL), on_cancel = finish)]
    async fn job(report: oneshot::Sender<()>) -> Outcome {
        for _ in 0..2 * LIMIT / 5 {
            plain(work_for(5)).await?;
        }
        report.send(()).unwrap();
        Ok(())
    }
    let (report, finished) = oneshot::channel();
    Service::new().send(job(report)).await;
    finished.await.expect("no nested call fails");
}

#[tokio::test(start_paused = true)]
async fn renewal_continues_after_another_moved_part_of_the_request_has_ended() {
    let service = Service::new();
    let layer = service.layer.clone();
    let body = async move {
        work_for(LIMIT).await?;
        let part = timeout(secs(1), layer.protect(work_for(20))).await;
        assert!(part.is_err());
        work_for(99).await
    };
    service.send_for(LIMIT + TIMEOUT, plain(body)).await;
    assert_eq!(service.freed_at().await, LIMIT + 100);
}
