//! A nested body with `on_cancel = finish` that outlives its callers keeps everything that it got
//! from them (guarantees 1 and 7).

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::PATIENCE;
use tests::locks::{TTL, hold, lock_exclusive, two_processes};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep, timeout};

type Body = BoxFuture<'static, Result<(), LockError>>;

const SHORT: Duration = Duration::from_millis(100);
/// The duration of the innermost body, which is three ttls.
const WORK: Duration = Duration::from_secs(3);
const RETENTION: Duration = Duration::from_secs(4);

/// A function that locks `order` and runs the body that it is given.
#[derive(Clone, Copy)]
struct Level {
    options: &'static str,
    function: fn(LockManager, Body) -> Body,
}

impl Level {
    fn call(self, locks: &LockManager, body: Body) -> Body {
        (self.function)(locks.clone(), body)
    }

    fn has(self, option: &str) -> bool {
        self.options.contains(option)
    }
}

macro_rules! level {
    ($($option:tt)*) => {{
        #[redis_lock(key = "order", manager = locks, $($option)*)]
        async fn locked(locks: LockManager, body: Body) -> Result<(), LockError> {
            body.await
        }
        Level {
            options: stringify!($($option)*),
            function: |locks, body| locked(locks, body).boxed(),
        }
    }};
}

/// Returns one level for each option that affects a running body, each with the `common` options.
macro_rules! levels {
    ($($common:tt)*) => {
        vec![
            level!(ttl = "1s", $($common)*),
            level!(ttl = "5s", $($common)*),
            level!(ttl = "1s", renew, $($common)*),
            level!(ttl = "1s", renew, max_hold = "1500ms", $($common)*),
            level!(ttl = "1s", on_lost = cancel, $($common)*),
            level!(ttl = "1s", renew, hold_at_least = RETENTION, $($common)*),
            level!(ttl = "1s", hold_after_ok = "1s", $($common)*),
            level!(ttl = "1s", release = background, $($common)*),
            level!(ttl = "1s", fenced, lease = _lease, $($common)*),
            level!(ttl = "1s", shared, $($common)*),
        ]
    };
}

fn pause(duration: Duration) -> Body {
    async move { sleep(duration).map(Ok).await }.boxed()
}

fn then(first: Body, second: Body) -> Body {
    async { first.await.and(second.await) }.boxed()
}

fn give_up_on(call: Body) -> Body {
    async { timeout(SHORT, call).await.unwrap_or(Ok(())) }.boxed()
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    BothStay,
    BothAreDropped,
    BothReturn,
    /// The outer call drops the middle one and returns.
    OuterReturns,
    /// The middle call drops the inner one and returns, and the outer call continues.
    MiddleReturns,
}

/// What a caller sees that requests the lock four times per ttl.
#[derive(Debug, PartialEq)]
struct Protection {
    /// When it first got the lock beside the innermost body.
    overlap: Option<Duration>,
    /// When that body had ended, and whether it had reached its end.
    ended: (Duration, bool),
}

async fn observe(locks: &LockManager, levels: [Level; 3], ending: Ending) -> Protection {
    let [outer, middle, inner] = levels;
    let (finish, mut finished) = oneshot::channel();
    let work = pause(WORK).inspect(|_| finish.send(()).unwrap());
    let inner = inner.call(locks, work.boxed());
    let middle = |body| middle.call(locks, body);
    let outer = |body| outer.call(locks, body);
    tokio::spawn(match ending {
        Ending::BothStay => outer(middle(inner)),
        Ending::BothAreDropped => give_up_on(outer(middle(inner))),
        Ending::BothReturn => outer(middle(give_up_on(inner))),
        Ending::OuterReturns => outer(give_up_on(middle(inner))),
        Ending::MiddleReturns => outer(then(middle(give_up_on(inner)), pause(WORK))),
    });
    let began = Instant::now();
    let mut overlap = None;
    loop {
        // No request coincides with an expiry or with the end of a body.
        sleep(Duration::from_millis(260)).await;
        let result = finished.try_recv();
        if result != Err(TryRecvError::Empty) {
            let ended = (began.elapsed(), result.is_ok());
            return Protection { overlap, ended };
        }
        if overlap.is_none() && lock_exclusive(locks, "order").await.is_ok() {
            overlap = Some(began.elapsed());
        }
    }
}

async fn assert_callers_can_leave(levels: [Level; 3]) {
    let case = levels.map(|level| level.options);
    let expected = observe(&LockManager::in_memory(), levels, Ending::BothStay).await;
    let renewing = levels.into_iter().find(|level| level.has("renew"));
    let is_renewed = renewing.is_some_and(|level| !level.has("max_hold"));
    let is_covered = is_renewed || levels.iter().any(|level| level.has("\"5s\""));
    let is_stopped = !is_covered && levels.iter().any(|level| level.has("on_lost"));
    assert_eq!(
        (expected.overlap.is_none(), expected.ended.1),
        (is_covered || is_stopped, !is_stopped),
        "{case:?}"
    );
    let is_retained = is_covered
        && levels.iter().any(|level| level.has("hold_at_least"))
        && !levels[0].has("hold_after_ok");
    let is_freed = !levels.iter().any(|level| level.has("hold"));
    for ending in [
        Ending::BothAreDropped,
        Ending::BothReturn,
        Ending::OuterReturns,
        Ending::MiddleReturns,
    ] {
        let locks = LockManager::in_memory();
        let found = observe(&locks, levels, ending).await;
        assert_eq!(found, expected, "{ending:?}: {case:?}");
        let is_kept = match ending {
            Ending::BothAreDropped if !levels[0].has("on_cancel") => true,
            Ending::OuterReturns => {
                !levels[1].has("on_cancel") && !levels[0].has("on_cancel = release")
            }
            _ => false,
        };
        let stays = is_retained || is_kept && is_covered;
        if stays || is_freed {
            let is_free = lock_exclusive(&locks, "order").await.is_ok();
            assert_eq!(is_free, !stays, "{ending:?}: {case:?}");
        }
        let next = locks
            .lock("order", TTL)
            .wait(RETENTION)
            .acquire(OnDrop::Release)
            .await;
        assert!(next.is_ok(), "still renewed after {ending:?}: {case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn body_is_protected_as_if_its_callers_had_stayed() {
    let mut callers = levels!(on_cancel = release);
    callers.extend([
        level!(ttl = "1s"),
        level!(ttl = "1s", renew),
        level!(ttl = "1s", renew, hold_at_least = RETENTION),
        level!(ttl = "1s", on_cancel = hold),
        level!(ttl = "1s", on_cancel = finish),
    ]);
    for &outer in &callers {
        let can_reenter = |nested: &Level| {
            (outer.has("fenced") || !nested.has("fenced"))
                && (nested.has("shared") || !outer.has("shared"))
        };
        for middle in callers.iter().copied().filter(can_reenter) {
            for inner in levels!(on_cancel = finish).into_iter().filter(can_reenter) {
                assert_callers_can_leave([outer, middle, inner]).await;
            }
        }
    }
}

/// On Redis, the manager's thread renews the lease instead of the backend.
#[tokio::test]
async fn renewal_of_a_dropped_middle_call_continues_on_redis() {
    let (_server, locks, other_process) = two_processes().await;
    let (start, started) = oneshot::channel();
    let (finish, finished) = oneshot::channel();
    let work = async {
        start.send(()).unwrap();
        finished.await.unwrap()
    };
    let charge = level!(ttl = "3s", on_cancel = finish).call(&locks, work.boxed());
    let checkout = level!(ttl = "3s", renew).call(&locks, charge);
    tokio::select! {
        result = level!(ttl = "3s").call(&locks, checkout) => panic!("{result:?}"),
        _ = started => {}
    }
    let next = || other_process.lock("order", TTL);
    let beside = next()
        .wait(Duration::from_secs(4))
        .acquire(OnDrop::Release)
        .await;
    assert!(beside.unwrap_err().is_busy());
    finish.send(Ok(())).unwrap();
    hold(next().wait(PATIENCE)).await.release().await;
}

/// The waiting call must find the body that is still running, whichever one was polled last.
#[tokio::test(start_paused = true)]
async fn next_nested_call_waits_for_every_body_of_the_previous_one() {
    let locks = LockManager::in_memory();
    let nested = |body| level!(ttl = "1s", on_cancel = release).call(&locks, body);
    let finishing = |work| level!(ttl = "1s", on_cancel = finish).call(&locks, pause(work));
    let in_a_set = |call: Body| {
        let mut set = FuturesUnordered::from_iter([call]);
        async move { set.next().await.unwrap() }.boxed()
    };
    let cases = [
        (
            "the middle call ends immediately",
            give_up_on(finishing(WORK)),
            WORK,
        ),
        (
            "the middle call ends later",
            then(give_up_on(finishing(WORK)), pause(SHORT)),
            WORK,
        ),
        (
            "four levels",
            then(give_up_on(nested(finishing(WORK))), pause(SHORT)),
            WORK,
        ),
        (
            "the inner body ends first",
            then(give_up_on(finishing(SHORT * 2)), pause(WORK)),
            SHORT + WORK,
        ),
        (
            "the inner body has its own waker",
            then(in_a_set(finishing(SHORT)), pause(WORK)),
            SHORT + WORK,
        ),
    ];
    for (case, middle, duration) in cases {
        // Unlike `join!`, this polls a call only after its own waker was woken.
        let calls = FuturesUnordered::from_iter([nested(middle), nested(pause(SHORT))]);
        let began = Instant::now();
        let body = calls.collect::<Vec<_>>().map(move |results| {
            assert!(results.iter().all(Result::is_ok), "{case}: {results:?}");
            assert_eq!(began.elapsed(), duration + SHORT, "{case}");
            Ok(())
        });
        let outer = level!(ttl = "1s", renew).call(&locks, body.boxed());
        outer.await.unwrap();
    }
}
