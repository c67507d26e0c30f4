//! Follows the advice of `body_cancelled` and of the upgrade steps, beside a control without it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::{join_all, try_join_all};
use lock_runtime::{LockError, LockManager, OnDrop, skip};
use tests::events::Recorder;
use tests::managers::patient;
use tests::server::RedisServer;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A function that locks a key with some options, and runs the work that it is given.
type Locked = fn(LockManager, &'static str, Work) -> Work;

macro_rules! locked {
    ($($option:tt)*) => {{
        #[redis_lock(key = key, manager = locks, $($option)*)]
        async fn locked(locks: LockManager, key: &'static str, work: Work) -> Outcome {
            work.await
        }
        (|locks, key, work| locked(locks, key, work).boxed()) as Locked
    }};
}

fn work_for(duration: Duration) -> Work {
    Box::pin(async move { sleep(duration).map(Ok).await })
}

async fn is_free(locks: &LockManager, key: &str) -> bool {
    locks.inspect(key).await.unwrap().is_none()
}

/// Another order holds the article `b` for a moment.
#[tokio::test(start_paused = true)]
async fn finish_or_join_all_frees_the_other_article_of_a_failed_join() {
    let (plain, finishing) = (locked!(ttl = TTL), locked!(ttl = TTL, on_cancel = finish));
    for has_layer in [false, true] {
        for (reserve, joins_all, frees) in [
            (plain, false, false),
            (finishing, false, true),
            (plain, true, true),
        ] {
            let locks = LockManager::in_memory();
            locks.faults().unwrap().give_to("b", "other order", SECOND);
            let calls = ["a", "b"].map(|sku| reserve(locks.clone(), sku, work_for(SECOND)));
            let reserve_all = async move {
                if joins_all {
                    join_all(calls).await.into_iter().collect()
                } else {
                    try_join_all(calls).await.map(drop)
                }
            };
            // `finish` on the outer function makes no difference, because that one is not dropped.
            let mut checkout = finishing(locks.clone(), "order", reserve_all.boxed());
            if has_layer {
                checkout = protect(&locks, checkout);
            }
            assert!(checkout.await.unwrap_err().is_busy());
            sleep(2 * SECOND).await;
            let case = (has_layer, joins_all);
            assert_eq!(is_free(&locks, "a").await, frees, "{case:?}");
        }
    }
}

/// The layer cannot help, because the handler's own `timeout` drops the method.
#[tokio::test(start_paused = true)]
async fn method_that_a_handler_drops_finishes_once_it_owns_self() {
    struct Shop(Duration);

    impl Shop {
        #[redis_lock(key = "borrowed", ttl = TTL)]
        async fn borrowed(&self) -> Outcome {
            work_for(self.0).await
        }

        #[redis_lock(key = "owned", ttl = TTL, on_cancel = finish)]
        async fn owned(self: Arc<Self>) -> Outcome {
            work_for(self.0).await
        }
    }

    let ((recorder, _installed), locks) = (Recorder::install(), LockManager::in_memory());
    let handler = async {
        let shop = Arc::new(Shop(2 * SECOND));
        timeout(SECOND, shop.borrowed()).await.unwrap_err();
        timeout(SECOND, shop.owned()).await.unwrap_err();
        Ok(())
    };
    protect(&locks, handler.boxed()).await.unwrap();
    sleep(2 * SECOND).await;
    assert!(!is_free(&locks, "borrowed").await && is_free(&locks, "owned").await);
    let warning = recorder.wait_for(|it| it.field("outcome") == "body_cancelled");
    assert!(warning.await.message.contains("`self: Arc<Self>`"));
}

#[tokio::test(start_paused = true)]
async fn protect_frees_the_key_of_a_block_that_a_failed_join_drops() {
    let locks = LockManager::in_memory();
    locks.faults().unwrap().give_to("b", "other order", SECOND);
    let reserve = |sku| protect(&locks, locks.lock(sku, TTL).run(work_for(SECOND)).boxed());
    let outcome = tokio::try_join!(reserve("a"), reserve("b"));
    assert!(outcome.unwrap_err().is_busy());
    sleep(2 * SECOND).await;
    assert!(is_free(&locks, "a").await);
}

#[tokio::test(start_paused = true)]
async fn run_keeps_the_key_of_a_write_that_is_cut_off_only_with_the_timeout_around_it() {
    let locks = LockManager::in_memory();
    let around = timeout(SECOND, locks.lock("around", TTL).run(work_for(TTL)));
    around.await.unwrap_err();
    let inside = async { timeout(SECOND, work_for(TTL)).await.unwrap_or(Ok(())) };
    locks.lock("inside", TTL).run(inside).await.unwrap();
    assert!(!is_free(&locks, "around").await);
    assert!(is_free(&locks, "inside").await);
}

/// Each attempt acquires the key that has just expired, and is dropped because of the other one.
#[tokio::test(start_paused = true)]
async fn retried_try_join_stays_busy_where_join_all_succeeds() {
    for joins_all in [false, true] {
        let locks = LockManager::in_memory();
        let faults = locks.faults().unwrap();
        faults.give_to("b", "other order", TTL / 2);
        faults.slow_down(Duration::from_millis(1));
        let reserve = locked!(ttl = TTL, wait = "100ms");
        let mut has_succeeded = false;
        for _ in 0..100 {
            let calls = ["a", "b"].map(|sku| reserve(locks.clone(), sku, work_for(SECOND)));
            has_succeeded |= if joins_all {
                join_all(calls).await.iter().all(Result::is_ok)
            } else {
                try_join_all(calls).await.is_ok()
            };
            sleep(TTL / 10).await;
        }
        assert_eq!(has_succeeded, joins_all);
    }
}

#[tokio::test(start_paused = true)]
async fn endless_loop_survives_abort_and_shutdown_only_with_finish() {
    for (lead, stops) in [
        (locked!(ttl = "10s", renew), true),
        (locked!(ttl = "10s", renew, on_cancel = release), true),
        (locked!(ttl = "10s", renew, on_cancel = finish), false),
    ] {
        let locks = LockManager::in_memory();
        let leader = tokio::spawn(lead(locks.clone(), "leader", work_for(TTL)));
        sleep(SECOND).await;
        leader.abort();
        assert_eq!(locks.shutdown(10 * SECOND).await.is_ok(), stops);
    }
}

#[tokio::test(start_paused = true)]
async fn finish_on_the_lock_of_a_step_lets_the_next_leader_work() {
    let leaders = [
        locked!(ttl = "10s", renew, wait = TTL),
        locked!(ttl = "10s", renew, wait = TTL, on_cancel = release),
    ];
    for lead in leaders {
        for (step, makes_progress) in [
            (locked!(ttl = TTL, wait = "5s"), false),
            (locked!(ttl = TTL, on_cancel = finish), true),
        ] {
            let locks = LockManager::in_memory();
            let run_node = |steps: Arc<AtomicU32>| {
                let for_steps = locks.clone();
                let work = async move {
                    loop {
                        if step(for_steps.clone(), "cursor", work_for(SECOND))
                            .await
                            .is_ok()
                        {
                            steps.fetch_add(1, Ordering::Relaxed);
                        }
                        sleep(SECOND / 10).await;
                    }
                };
                tokio::spawn(lead(locks.clone(), "leader", work.boxed()))
            };
            let leader = run_node(Arc::default());
            sleep(SECOND / 2).await;
            let steps = Arc::<AtomicU32>::default();
            let successor = run_node(Arc::clone(&steps));
            leader.abort();
            sleep(20 * SECOND).await;
            successor.abort();
            assert_eq!(steps.load(Ordering::Relaxed) > 0, makes_progress);
        }
    }
}

/// The first request takes 40 s, and its client retries after each timeout.
#[tokio::test(start_paused = true)]
async fn slow_request_under_the_layer_charges_once() {
    let pay = locked!(ttl = "30s");
    let locks = LockManager::in_memory();
    let layer = locks.layer().finish_on_cancel();
    let charges = Arc::<AtomicU32>::default();
    for delay in [40, 0, 0, 0, 0, 0] {
        let charges = Arc::clone(&charges);
        let charge = async move {
            if charges.load(Ordering::Relaxed) == 0 {
                sleep(delay * SECOND).await;
                charges.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        let request = layer.protect(pay(locks.clone(), "order", charge.boxed()));
        tokio::join!(timeout(8 * SECOND, request), sleep(8 * SECOND))
            .0
            .ok();
    }
    locks.shutdown(10 * SECOND).await.unwrap();
    assert_eq!(charges.load(Ordering::Relaxed), 1);
}

/// On SIGTERM, the program aborts its job and calls `shutdown`.
#[tokio::test]
async fn finish_and_shutdown_free_the_key_of_a_terminated_job() {
    for (job, frees) in [
        (locked!(ttl = TTL), false),
        (locked!(ttl = TTL, on_cancel = finish), true),
    ] {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let (start, started) = oneshot::channel();
        let (finish, finished) = oneshot::channel();
        let work = async {
            start.send(()).unwrap();
            finished.await.unwrap()
        };
        let task = tokio::spawn(job(locks.clone(), "job", work.boxed()));
        started.await.unwrap();
        task.abort();
        task.await.unwrap_err();
        let last_write = async { finish.send(Ok(())).ok() };
        tokio::join!(biased; locks.shutdown(PATIENCE), last_write)
            .0
            .unwrap();
        assert_eq!(server.exists("lock:job").await, !frees);
    }
}

/// The exit cuts off a job that runs every minute, and the next process continues the schedule.
#[tokio::test(start_paused = true)]
async fn ttl_below_the_interval_lets_the_next_run_of_a_terminated_job_start() {
    for (job, runs) in [
        (locked!(ttl = "10m", or_else = skip), false),
        (locked!(ttl = "50s", or_else = skip), true),
        (
            locked!(ttl = "10s", renew, max_hold = "10m", or_else = skip),
            true,
        ),
    ] {
        let locks = LockManager::in_memory();
        let run = || job(locks.clone(), "job", work_for(30 * SECOND));
        timeout(20 * SECOND, run()).await.unwrap_err();
        sleep(40 * SECOND).await;
        let began = Instant::now();
        run().await.unwrap();
        assert_eq!(began.elapsed() == 30 * SECOND, runs);
    }
}

/// The broker delivers a message five times, 10 s apart, after the exit has cut off its first delivery.
#[tokio::test(start_paused = true)]
async fn short_ttl_with_renewal_lets_a_redelivered_message_through() {
    for (handle, is_handled) in [
        (locked!(ttl = "10m"), false),
        (locked!(ttl = "15s", renew, max_hold = "10m"), true),
    ] {
        let locks = LockManager::in_memory();
        let deliver = || handle(locks.clone(), "message", work_for(60 * SECOND));
        timeout(30 * SECOND, deliver()).await.unwrap_err();
        let mut outcomes = Vec::new();
        for _ in 0..5 {
            sleep(10 * SECOND).await;
            outcomes.push(deliver().await);
        }
        assert_eq!(outcomes.iter().any(Result::is_ok), is_handled);
    }
}

/// The body works for at most 2 s, and waits for at most 20 s. Its ttl is twice the counted time.
#[tokio::test(start_paused = true)]
async fn ttl_that_counts_the_wait_of_a_nested_lock_prevents_an_overlap() {
    for (checkout, overlaps) in [(locked!(ttl = "4s"), true), (locked!(ttl = "44s"), false)] {
        let locks = LockManager::in_memory();
        let faults = locks.faults().unwrap();
        faults.give_to("stock", "other order", 19 * SECOND);
        let reserve = locked!(ttl = "4s", wait = "20s");
        let body = reserve(locks.clone(), "stock", work_for(2 * SECOND));
        let retry = async {
            sleep(20 * SECOND).await;
            locks.lock("order", TTL).acquire(OnDrop::Release).await
        };
        let (first, retry) = tokio::join!(checkout(locks.clone(), "order", body), retry);
        first.unwrap();
        assert_eq!(retry.as_ref().is_err_and(LockError::is_busy), !overlaps);
    }
}
