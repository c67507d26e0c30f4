//! Guarantee 13: while cleanups fail, the rate of their retries does not grow with their number, and
//! a backlog does not overload a server that has recovered.

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;
use crate::backend::tests::Refusing;

async fn clean_up(backend: &dyn Backend, throttles: &Throttles, request: Settles) {
    clean_up_in(&InDoubt::default(), backend, throttles, request).await;
}

async fn clean_up_in(
    in_doubt: &InDoubt,
    backend: &dyn Backend,
    throttles: &Throttles,
    request: impl SentRequest + 'static,
) {
    in_doubt.sent(Arc::new(request)).unwrap();
    let cleanup = Cleanup {
        throttles,
        backend,
        target: &target(),
        until: Instant::now() + TTL,
        response_timeout: SECOND,
        was_granted: false,
        retention: &|| Duration::ZERO,
        on_sufficient: &|| (),
    };
    cleanup.run(in_doubt).await;
}

/// Runs `count` cleanups, which start `interval` apart, and returns when all of them have ended.
/// Each request is settled with `outcome` after `stall`.
async fn backlog(
    backend: &dyn Backend,
    count: u32,
    interval: Duration,
    (outcome, stall): (Settled, Duration),
) {
    let throttles = Throttles::new(128);
    let cleanup = async |number: u32| {
        sleep(interval * number).await;
        let request = Settles {
            is_given_up: false,
            ..Settles::after(outcome, stall)
        };
        clean_up(backend, &throttles, request).await;
    };
    join_all((0..count).map(&cleanup)).await;
}

/// Takes the permits for retries, as a backlog does.
fn all_permits(throttles: &Throttles) -> Vec<RetryPermit> {
    std::iter::from_fn(|| throttles.of(0).retry_permit().now_or_never()?).collect()
}

/// Guarantee 5: a cleanup that waits for its retry still ends after one ttl.
#[tokio::test(start_paused = true)]
async fn retries_have_a_fixed_rate_however_long_the_outage_lasts() {
    for (outcome, first_undos) in [
        (Settled::UndoFailed, 0),
        (Settled::Answered, 3_000),
        (Settled::ConnectionEnded, 3_000),
    ] {
        let server = Refusing::default();
        let began = Instant::now();
        backlog(&server, 3_000, SECOND / 100, (outcome, Duration::ZERO)).await;
        assert_eq!(began.elapsed().as_secs(), 39, "{outcome:?}");
        let retries = server.requests() - first_undos;
        assert!((150..=170).contains(&retries), "{outcome:?}: {retries}");
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_without_a_backlog_is_retried_by_its_own_backoff() {
    for outcome in [Settled::UndoFailed, Settled::Answered] {
        let (backend, _) = Scripted::start(&[Reply::Timeout; 8]);
        backlog(&*backend, 1, Duration::ZERO, (outcome, Duration::ZERO)).await;
        let undone = lock(&backend.undone);
        let times: Vec<_> = undone.iter().map(|(at, _)| at.as_millis()).collect();
        assert_eq!(times, [0, 20, 60, 140, 300, 620, 1_260, 2_260, 3_260]);
    }
}

/// Guarantee 3, even if the requests were stalled for longer than the ttl.
#[tokio::test(start_paused = true)]
async fn backlog_is_undone_as_soon_as_a_retry_succeeds() {
    for stall in [Duration::ZERO, TTL * 2] {
        let (backend, _) = Scripted::start(&[Reply::Timeout; 40]);
        backlog(
            &*backend,
            1_000,
            Duration::ZERO,
            (Settled::UndoFailed, stall),
        )
        .await;
        let undone = lock(&backend.undone);
        assert_eq!(undone.len(), 1_040, "{stall:?}");
        let last_failure = undone[39].0;
        assert!(undone[1_039].0 <= last_failure + SECOND / 2, "{stall:?}");
    }
}

/// Guarantee 3: a request may have set the key just before it was settled.
#[tokio::test(start_paused = true)]
async fn request_that_is_settled_during_the_wait_for_a_retry_is_undone_immediately() {
    let (backend, _) = Scripted::start(&[Reply::Timeout; 1_000]);
    let throttles = Throttles::new(128);
    let _permits = all_permits(&throttles);
    let request = Settles::after(Settled::Answered, SECOND * 5);
    clean_up(&*backend, &throttles, request).await;
    let undone = lock(&backend.undone);
    let times: Vec<_> = undone.iter().map(|(at, _)| *at).collect();
    assert_eq!(times, [SECOND * 2, SECOND * 5]);
}

/// Guarantee 3, guarantee 5: the wait only postpones the first undo, and not the end of the cleanup.
#[tokio::test(start_paused = true)]
async fn first_undo_waits_only_after_an_error_reply_and_behind_a_backlog() {
    struct Recorded(Arc<Mutex<Option<Instant>>>);

    impl SentRequest for Recorded {
        fn settle<'a>(&'a self, _: &'a LockTarget, _: Duration) -> BoxFuture<'a, Settled> {
            *lock(&self.0) = Some(Instant::now());
            Box::pin(async { Settled::UndoFailed })
        }
    }

    for (has_failed, has_backlog, wait) in [
        (true, true, TTL),
        (true, false, Duration::ZERO),
        (false, true, Duration::ZERO),
    ] {
        let (throttles, in_doubt) = (Throttles::new(128), InDoubt::default());
        let _permits = has_backlog.then(|| all_permits(&throttles));
        if has_failed {
            in_doubt.failed();
        }
        let (began, sent) = (Instant::now(), Arc::default());
        let request = Recorded(Arc::clone(&sent));
        clean_up_in(&in_doubt, &Refusing::default(), &throttles, request).await;
        assert_eq!(*lock(&sent), Some(began + wait));
        assert_eq!(began.elapsed().as_secs(), TTL.as_secs());
    }
}

/// A connection can close while a whole backlog waits for its first undos.
#[tokio::test(start_paused = true)]
async fn undo_is_not_repeated_if_the_connection_closes_after_the_error_reply() {
    let ((backend, _), in_doubt) = (Scripted::start(&[Reply::Gone; 9]), InDoubt::default());
    in_doubt.failed();
    let request = Settles::after(Settled::ConnectionEnded, Duration::ZERO);
    clean_up_in(&in_doubt, &*backend, &Throttles::new(1), request).await;
    assert_eq!(lock(&backend.undone).len(), 1);
}

/// Guarantee 3: a server that fails every third undo gets as many as it needs.
#[tokio::test(start_paused = true)]
async fn intermittent_errors_build_no_backlog() {
    let replies = [Reply::Timeout, Reply::Gone, Reply::Gone].repeat(1_000);
    let (backend, _) = Scripted::start(&replies);
    let (began, failed) = (Instant::now(), (Settled::UndoFailed, Duration::ZERO));
    backlog(&*backend, 500, SECOND / 100, failed).await;
    assert_eq!(began.elapsed().as_secs(), 5);
}

/// A request whose undo on its own connection has this result after this time.
struct Proxied {
    outcome: Settled,
    latency: Duration,
    has_timed_out: bool,
}

impl SentRequest for Proxied {
    fn settle<'a>(&'a self, _: &'a LockTarget, _: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(sleep(self.latency).map(|()| self.outcome))
    }

    fn slow_after(&self, response_timeout: Duration) -> Option<Duration> {
        self.has_timed_out.then_some(response_timeout / 8)
    }
}

/// Whether a proxy has timed out, the latency of an undo, and the time from one round of eight undos
/// to the next. The times are in milliseconds, and the response timeout is 1 s.
const ROUNDS: [(bool, u32, u32); 6] = [
    (false, 250, 250),
    (true, 10, 10),
    (true, 125, 125),
    (true, 150, 325),
    (true, 250, 1_125),
    // Guarantee 3: the reply may have been delayed by a stall that is over.
    (true, 3_000, 4_000),
];

/// Asserts that 24 cleanups take three rounds.
async fn assert_rounds(cleanup: impl AsyncFn(), latency: u32, round: u32) {
    let began = Instant::now();
    join_all((0..24).map(|_| cleanup())).await;
    assert_eq!(began.elapsed(), SECOND * (2 * round + latency) / 1_000);
}

#[tokio::test(start_paused = true)]
async fn first_undos_slow_down_while_the_server_is_slow() {
    for (has_timed_out, latency, round) in ROUNDS {
        let (backend, throttles) = (Refusing::default(), Throttles::new(128));
        let cleanup = async || {
            let request = Proxied {
                outcome: Settled::Undone,
                latency: SECOND * latency / 1_000,
                has_timed_out,
            };
            let in_doubt = InDoubt::default();
            in_doubt.failed();
            clean_up_in(&in_doubt, &backend, &throttles, request).await;
        };
        assert_rounds(cleanup, latency, round).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_slow_down_while_the_server_is_slow() {
    for (has_timed_out, latency, round) in ROUNDS {
        // Half of the undos find a key.
        let (backend, _) = Scripted::start(&[Reply::Granted, Reply::Gone].repeat(12));
        *lock(&backend.undo_latency) = SECOND * latency / 1_000;
        let throttles = Throttles::new(128);
        let cleanup = async || {
            let request = Proxied {
                outcome: Settled::UndoFailed,
                latency: Duration::ZERO,
                has_timed_out,
            };
            clean_up_in(&InDoubt::default(), &*backend, &throttles, request).await;
        };
        assert_rounds(cleanup, latency, round).await;
    }
}
