//! Guarantee 7: every enclosing call counts, whether it is the outermost, a middle or the innermost
//! one, and so does each of its keys.

use futures_util::FutureExt as _;
use tokio::time::advance;

use super::*;
use crate::backend::tests::spec;
use crate::observe::tests::EventLog;
use crate::{Key, LockErrorKind, LockManager, LockRequest, OnDrop};

const KEYS: [&str; 3] = ["a", "b", "c"];
const TTL: Duration = Duration::from_mins(1);

async fn frame_with(lock: LockRequest, set: impl FnOnce(&mut LockOptions)) -> Arc<Frame> {
    let mut options = LockOptions::default();
    set(&mut options);
    Arc::new(Frame::outermost(
        lock.acquire(OnDrop::Release).await.unwrap(),
        &options,
    ))
}

async fn frame(lock: LockRequest) -> Arc<Frame> {
    frame_with(lock, |_| {}).await
}

/// Returns an exclusive request for sorted keys, which needs no extension.
fn request(keys: &[&str]) -> Request {
    let mut spec = spec(TTL / 10, Mode::Exclusive);
    spec.target.keys = keys
        .iter()
        .map(|key| format!("lock:{key}").into())
        .collect();
    Request::new(spec, LockOptions::default())
}

/// Runs `call` inside the bodies of `frames`, of which the first is the outermost.
fn inside<T>(frames: &[Arc<Frame>], call: impl FnOnce() -> T) -> T {
    match frames {
        [] => call(),
        [outer, rest @ ..] => outer.enter(Waker::noop(), || inside(rest, call)),
    }
}

/// Returns the token of the lease that a nested call joins.
fn joined(
    locks: &LockManager,
    frames: &[Arc<Frame>],
    keys: &[&str],
) -> Result<Option<Arc<str>>, LockErrorKind> {
    let parent = inside(frames, || find_parent(locks.inner(), &request(keys)));
    let parent = parent.map_err(|error| error.kind())?;
    Ok(parent.map(|parent| token(parent.lease())))
}

fn token(lease: &LeaseRef) -> Arc<str> {
    Arc::clone(&lease.target.token)
}

/// Returns three calls that share a lease, each nested in the one before. `set` changes the options
/// of the call at `level`.
async fn chain(locks: &LockManager, level: usize, set: fn(&mut LockOptions)) -> Vec<Arc<Frame>> {
    let set_at = |at| if at == level { set } else { |_: &mut _| {} };
    let mut frames = vec![frame_with(locks.lock("a", TTL), set_at(0)).await];
    for at in 1..3 {
        let mut request = request(&["a"]);
        set_at(at)(&mut request.options);
        let joining = Parent::of(&frames[at - 1]).join(Arc::new(request));
        frames.push(Arc::new(joining.await.unwrap()));
    }
    frames
}

#[tokio::test(start_paused = true)]
async fn nested_call_joins_the_lease_of_any_enclosing_call() {
    let locks = LockManager::in_memory();
    let mut frames = Vec::new();
    for key in KEYS {
        frames.push(frame(locks.lock(key, TTL)).await);
    }
    for (key, frame) in KEYS.into_iter().zip(&frames) {
        let expected = Some(token(frame.lease()));
        assert_eq!(joined(&locks, &frames, &[key]), Ok(expected), "{key}");
    }
    assert_eq!(joined(&locks, &frames, &["d"]), Ok(None));
}

/// Otherwise the writer would wait for its own caller.
#[tokio::test(start_paused = true)]
async fn writer_is_rejected_inside_any_enclosing_reader() {
    let locks = LockManager::in_memory();
    let mut frames = Vec::new();
    for key in KEYS {
        frames.push(frame(locks.lock(key, TTL).shared()).await);
    }
    for key in KEYS {
        let result = joined(&locks, &frames, &[key]);
        assert_eq!(result, Err(LockErrorKind::Reentrant), "{key}");
    }
}

/// Guarantee 1: the same key of another manager may be on another server.
#[tokio::test(start_paused = true)]
async fn nested_call_skips_the_locks_of_other_managers() {
    let managers = [(); 3].map(|()| LockManager::in_memory());
    let mut frames = Vec::new();
    for locks in &managers {
        frames.push(frame(locks.lock("a", TTL)).await);
    }
    for (locks, frame) in managers.iter().zip(&frames) {
        let expected = Some(token(frame.lease()));
        assert_eq!(joined(locks, &frames, &["a"]), Ok(expected));
    }
}

/// Only one of the enclosing leases is still valid.
#[tokio::test(start_paused = true)]
async fn nested_call_skips_enclosing_leases_that_it_cannot_join() {
    for valid in 0..3 {
        let locks = LockManager::in_memory();
        let mut frames = Vec::new();
        for level in 0..3 {
            let ttl = if level == valid { TTL } else { TTL / 4 };
            frames.push(frame(locks.lock("a", ttl).shared()).await);
        }
        advance(TTL / 2).await;
        let mut reader = spec(TTL / 10, Mode::Shared);
        reader.target.keys = frames[0].lease().target.keys.clone();
        let reader = Request::new(reader, LockOptions::default());
        let parent = inside(&frames, || find_parent(locks.inner(), &reader));
        let parent = parent.unwrap().unwrap();
        assert_eq!(token(parent.lease()), token(frames[valid].lease()));
    }
}

/// The calls further out have given their join locks to the calls that are nested in them.
#[tokio::test(start_paused = true)]
async fn nested_call_joins_the_innermost_call_that_has_its_key() {
    for unrelated in 0..=3 {
        let locks = LockManager::in_memory();
        let mut frames = chain(&locks, 0, |_| {}).await;
        frames.insert(unrelated, frame(locks.lock("b", TTL)).await);
        let request = Arc::new(request(&["a"]));
        let parent = inside(&frames, || find_parent(locks.inner(), &request));
        let joined = parent.unwrap().unwrap().join(request).now_or_never();
        assert!(matches!(joined, Some(Ok(_))), "{unrelated}");
    }
}

/// Guarantee 1: a nested call must not run without one of its keys.
#[tokio::test(start_paused = true)]
async fn nested_call_joins_only_a_lease_that_has_all_its_keys() {
    for key in KEYS {
        let others: Vec<_> = KEYS.into_iter().filter(|other| *other != key).collect();
        for (held, wanted, joins) in [
            (&KEYS[..], &[key][..], true),
            (&KEYS, &others, true),
            (&KEYS, &[key, "z"], false),
            (&KEYS, &["0", key], false),
            (&others, &KEYS, false),
            (&[key], &KEYS, false),
        ] {
            let locks = LockManager::in_memory();
            let frames = [frame(locks.lock_all(held.iter().copied(), TTL)).await];
            let expected = joins.then(|| Some(token(frames[0].lease())));
            assert_eq!(
                joined(&locks, &frames, wanted),
                expected.ok_or(LockErrorKind::Reentrant),
                "{wanted:?} inside {held:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn error_reports_the_time_for_which_the_outermost_lock_was_held() {
    let locks = LockManager::in_memory();
    let mut frames = Vec::new();
    for key in KEYS {
        frames.push(frame(locks.lock(key, TTL)).await);
        advance(TTL / 10).await;
    }
    let busy = locks
        .lock("a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let error = inside(&frames, error_context)(busy);
    assert_eq!(error.held(), Some(TTL * 3 / 10));
}

#[tokio::test(start_paused = true)]
async fn opposite_order_is_reported_for_any_enclosing_lock() {
    for (level, key) in KEYS.into_iter().enumerate() {
        let locks = LockManager::in_memory();
        let wanted = format!("inverted:{level}");
        let events = EventLog::start(&format!("lock:{wanted}"));
        let waiting = || locks.lock(Key::verbatim(&wanted), TTL).wait(TTL);
        let opposite = async {
            locks
                .lock(key, TTL)
                .wait(TTL)
                .run(async { Ok::<_, LockError>(()) })
                .await
        };
        waiting().run(opposite).await.unwrap();
        // Each lock has its own call site, because an order is recorded once for a pair of sites.
        let frames = [
            frame(locks.lock("a", TTL)).await,
            frame(locks.lock("b", TTL)).await,
            frame(locks.lock("c", TTL)).await,
        ];
        let call = inside(&frames, || {
            waiting()
                .run(async { Ok::<_, LockError>(()) })
                .now_or_never()
        });
        std::assert_matches!(call, Some(Ok(())));
        assert!(events.outcomes().contains(&"lock_order".into()), "{key}");
    }
}

/// A shutdown admits the calls of such a body, so that it can run to its end.
#[tokio::test(start_paused = true)]
async fn call_is_inside_a_finishing_body_of_its_manager_at_any_depth() {
    for finishing in KEYS {
        let [locks, unrelated] = [(); 2].map(|()| LockManager::in_memory());
        let mut frames = Vec::new();
        for key in KEYS {
            let on_cancel = (key == finishing).then_some(OnCancel::Finish);
            let set = |options: &mut LockOptions| options.on_cancel = on_cancel;
            frames.push(frame_with(locks.lock(key, TTL), set).await);
        }
        let is_inside = |locks: &LockManager| calling_body(locks.inner()) == Caller::Finishing;
        let found = inside(&frames, || [&locks, &unrelated].map(is_inside));
        assert_eq!(found, [true, false], "{finishing}");
    }
}

#[tokio::test(start_paused = true)]
async fn nested_call_inherits_on_lost_from_any_call_of_its_lease() {
    for level in 0..3 {
        let set = |options: &mut LockOptions| options.on_lost = OnLost::Cancel;
        let frames = chain(&LockManager::in_memory(), level, set).await;
        for (at, frame) in frames.iter().enumerate() {
            assert_eq!(frame.stops_if_lost, at >= level, "{level}, {at}");
        }
    }
}

/// Guarantee 1: the work that the cancelled call has started may still be running.
#[tokio::test(start_paused = true)]
async fn no_enclosing_call_can_retry_a_cancelled_call_that_holds_its_lock() {
    for (level, on_cancel) in (0..3).flat_map(|at| [(at, OnCancel::Hold), (at, OnCancel::Finish)]) {
        let mut frames = chain(&LockManager::in_memory(), 0, |_| {}).await;
        let mut holding = request(&["a"]);
        holding.options.on_cancel = Some(on_cancel);
        let cancelled = Parent::of(&frames[2]).join(Arc::new(holding)).await;
        cancelled.unwrap().on_cancel();
        frames.truncate(level + 1);
        let retry = Parent::of(&frames[level]).join(Arc::new(request(&["a"])));
        let error = retry.await.err().map(|error| error.kind());
        assert_eq!(error, Some(LockErrorKind::Reentrant), "{level}");
    }
}
