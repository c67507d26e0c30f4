//! When a multi-key call becomes overdue, and which holders it names, on a paused clock.

use tokio::task::JoinHandle;
use tokio::time::{advance, sleep};

use super::*;
use crate::backend::tests::spec;
use crate::backend::{QueueAction, QueueSupport};
use crate::lock::Pending;
use crate::lock::acquire::acquire;
use crate::lock::tests::{MS, Reply, Scripted, TTL, WITHOUT_QUEUE};
use crate::types::holder::Holder;
use crate::types::options::{LockOptions, Mode};
use crate::util::mutex::lock;

const QUEUES_OVERDUE: QueueSupport = QueueSupport {
    queues_overdue: true,
    ..WITHOUT_QUEUE
};

fn request(keys: &[&str], wait: Duration) -> Arc<Request> {
    let mut spec = spec(TTL, Mode::Exclusive);
    spec.target.keys = keys.iter().copied().map(Arc::from).collect();
    let mut options = LockOptions::default();
    options.wait = wait;
    Arc::new(Request::new(spec, options))
}

fn spawn(manager: &Arc<ManagerInner>, keys: &[&str], wait: Duration) -> JoinHandle<bool> {
    let (manager, request) = (Arc::clone(manager), request(keys, wait));
    tokio::spawn(async move { acquire(&manager, &request).await.is_ok() })
}

/// Returns the time of each request in milliseconds, rounded down to hide round trips and yields.
fn times(backend: &Scripted) -> Vec<u128> {
    backend.times().iter().map(|at| at - at % 50).collect()
}

/// Returns the [`times`] of the requests of overdue calls.
fn overdue_times(backend: &Scripted) -> Vec<u128> {
    let times = times(backend);
    let received = lock(&backend.received);
    let overdue = times.into_iter().zip(&*received);
    overdue
        .filter_map(|(time, request)| request.is_overdue.then_some(time))
        .collect()
}

/// Guarantee 10: no key changes, so only the call's own timer can make it join the queue.
#[tokio::test(start_paused = true)]
async fn call_is_overdue_after_half_its_wait_or_a_second() {
    for (support, wait, expected) in [
        (QUEUES_OVERDUE, 499, &[][..]),
        (QUEUES_OVERDUE, 500, &[250, 500]),
        (QUEUES_OVERDUE, 5_000, &[1_000, 5_000]),
        (WITHOUT_QUEUE, 5_000, &[]),
    ] {
        let (backend, manager) = Scripted::with_queue_support(support, &[Reply::Watched; 9]);
        assert!(!spawn(&manager, &["a", "b"], MS * wait).await.unwrap());
        assert_eq!(overdue_times(&backend), expected, "{support:?}, {wait} ms");
    }
}

/// Guarantee 10.
#[tokio::test(start_paused = true)]
async fn overdue_call_does_not_wait_behind_a_single_key_caller_of_its_process() {
    let (backend, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[Reply::Watched; 9]);
    spawn(&manager, &["b"], TTL);
    sleep(MS * 100).await;
    spawn(&manager, &["a", "b"], TTL);
    sleep(MS * 2_000).await;
    assert_eq!(overdue_times(&backend), [1_100]);
}

/// Guarantee 9: only the first local queue knows that the key has had a holder.
#[tokio::test(start_paused = true)]
async fn call_that_has_changed_queues_outlasts_a_restart() {
    let replies = [Reply::Watched, Reply::Watched, Reply::Disconnected];
    let (_, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &replies);
    assert!(spawn(&manager, &["a", "b"], TTL).await.unwrap());
}

/// Guarantee 13: a timeout is not contention.
#[tokio::test(start_paused = true)]
async fn call_that_waits_for_a_slow_server_does_not_queue() {
    let (backend, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[Reply::Timeout; 999]);
    for call in [(); 2].map(|()| spawn(&manager, &["a", "b"], MS * 3_000)) {
        assert!(!call.await.unwrap());
    }
    assert_eq!(overdue_times(&backend), [] as [u128; 0]);
}

/// Guarantee 10: a call that sent its own requests could take the keys that the earlier one waits for.
#[tokio::test(start_paused = true)]
async fn later_call_waits_behind_the_overdue_call_of_its_process() {
    let (backend, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[Reply::Watched; 9]);
    let first = spawn(&manager, &["a", "b"], MS * 2_000);
    sleep(MS * 1_500).await;
    spawn(&manager, &["a", "c"], TTL);
    first.await.unwrap();
    assert_eq!(times(&backend)[2..4], [1_000, 2_000]);
    // The next call may need other keys, so the first leaves no entry to it.
    assert_eq!(lock(&backend.received)[3].queues, QueueAction::Leaves);
    sleep(MS * 1_000).await;
    assert_eq!(overdue_times(&backend), [1_000, 2_000, 2_500]);
}

/// Guarantee 4: the leftovers of its own process are not `Busy`.
#[tokio::test(start_paused = true)]
async fn overdue_call_may_replace_an_abandoned_token() {
    let (backend, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[Reply::Watched; 2]);
    let token = Arc::from("abandoned");
    let _cleanup = Pending::abandoned(&manager.queue, &["b".into()], &token);
    assert!(spawn(&manager, &["a", "b"], TTL).await.unwrap());
    let received = lock(&backend.received);
    assert!(received[2].is_overdue);
    assert_eq!(received[2].abandoned, [token]);
}

/// Returns the reply to a queued call that names the holders of all its keys.
fn queued_behind(holders: &[&str]) -> Watch {
    Watch {
        holders: holders.iter().map(|it| it.as_bytes().to_vec()).collect(),
        is_queued: true,
        ..Watch::default()
    }
}

/// Returns the slow and the long holders of a request that is sent now.
fn named(overdue: &mut Overdue<'_>) -> [String; 2] {
    let SlowHolders { slow, long } = overdue.on_send(false).unwrap();
    [slow, long].map(|mut values| {
        values.sort();
        String::from_utf8(values.concat()).unwrap()
    })
}

/// Guarantee 10: reserved keys are idle while the call waits for a holder.
#[tokio::test(start_paused = true)]
async fn patience_with_a_new_holder_grows_with_the_wait() {
    for (overdue_for, patience) in [(0, 300), (1_000, 500), (5_000, 900)] {
        let (_, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[]);
        let request = request(&["a", "b"], TTL);
        let mut overdue = Overdue::new(&manager, &request);
        advance(MS * (1_000 + overdue_for)).await;
        let _guard = overdue.enter(None).await.unwrap();
        overdue.on_held(&Watch::default());
        assert_eq!(named(&mut overdue), ["", ""]);
        overdue.on_held(&queued_behind(&["F"]));
        assert_eq!(overdue.next_request(), None);
        assert_eq!(named(&mut overdue), ["F", ""], "its age is unknown");

        overdue.on_held(&queued_behind(&["G"]));
        let slow_at = Instant::now() + MS * patience;
        advance(MS * (patience - 1)).await;
        assert_eq!(named(&mut overdue), ["", ""]);
        // This reply arrives after the holder has become slow.
        advance(MS).await;
        overdue.on_held(&queued_behind(&["G"]));
        assert_eq!(overdue.next_request(), Some(slow_at));
        assert_eq!(named(&mut overdue)[0], "G");
        overdue.on_held(&queued_behind(&["G"]));
        assert_eq!(overdue.next_request(), None);
    }
}

/// Returns the reply to an ordinary request.
fn held_by(holder: &str) -> Watch {
    Watch {
        holder: Some(Box::new(Holder::new(holder, None))),
        ..Watch::default()
    }
}

/// Guarantee 10: an entry costs a request every second, and the queue script several ordinary ones.
#[tokio::test(start_paused = true)]
async fn holder_that_has_blocked_the_call_for_900_ms_is_long() {
    for has_queued in [false, true] {
        let (_, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[]);
        let request = request(&["a", "b"], TTL);
        let mut overdue = Overdue::new(&manager, &request);
        advance(MS * 101).await;
        overdue.on_held(&held_by("F kept"));
        advance(MS * 899).await;
        let _guard = overdue.enter(None).await.unwrap();
        if has_queued {
            assert_eq!(named(&mut overdue), ["F kept", ""]);
            advance(MS).await;
            assert_eq!(named(&mut overdue), ["F kept", "F kept"]);
        } else {
            advance(MS).await;
            assert_eq!(
                (overdue.on_send(false), overdue.next_request()),
                (None, None)
            );
        }
        overdue.on_held(&held_by("G"));
        assert_eq!(named(&mut overdue), ["G", ""]);
    }
}

/// Guarantee 10: a call that a rival keeps out of the queues polls many times for each holder.
#[tokio::test(start_paused = true)]
async fn overdue_call_without_an_entry_polls_with_ordinary_requests() {
    let (_, manager) = Scripted::with_queue_support(QUEUES_OVERDUE, &[]);
    let request = request(&["a", "b"], TTL);
    let mut overdue = Overdue::new(&manager, &request);
    advance(MS * 1_000).await;
    let _guard = overdue.enter(None).await.unwrap();
    overdue.on_held(&held_by("F"));
    assert!(overdue.on_send(true).is_some(), "the first request joins");
    overdue.on_held(&Watch {
        is_queued: false,
        ..queued_behind(&["F", "G"])
    });
    assert_eq!(overdue.on_send(true), None);
    overdue.on_held(&held_by("F"));
    assert_eq!(overdue.next_request(), None);
    assert_eq!(named(&mut overdue), ["FG", ""], "a poll forgets no holder");
    overdue.on_held(&queued_behind(&["F", "G"]));
    assert!(overdue.on_send(true).is_some());
}
