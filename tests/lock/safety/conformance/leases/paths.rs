//! Each function leads the caller along one path, and confirms that from the commands that it sent.

use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use lock_runtime::LockErrorKind::{Busy, Lost};
use lock_runtime::{Key, Lease, LockError, LockGuard, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::poll::poll_once;
use tests::proxy::{Command, Fault};
use tests::quorum::url_of;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::scene::{LATENCY, Scene, deadline, has_argument};
use super::{Condition, Kind, LOST, Link, PREVIOUS_TTL, UNACKNOWLEDGED};

type Acquired = Result<LockGuard, LockError>;

/// Outlasts a response timeout.
const WAIT: Duration = PATIENCE.saturating_mul(3);

pub(super) async fn first_request(scene: &Scene<'_>) {
    scene.apply_condition().await;
    acquire(scene).await;
    let request = &scene.requests()[0];
    let uses_set = scene.kind == Kind::Plain && scene.link != Link::UserSupplied;
    assert_eq!(request.is("SET"), uses_set, "{request}");
    let checks_queue = scene.has_queue() && !scene.is_exclusive();
    assert_eq!(uses_queue(request), checks_queue, "{request}");
}

/// The connection closes after Redis has executed the request.
pub(super) async fn resent(scene: &Scene<'_>) {
    scene.apply_condition().await;
    scene.fail_next_request(&Fault::CutReply);
    acquire(scene).await;
    assert_resent(&scene.requests());
}

/// The first request times out, and the caller still waits.
pub(super) async fn retried(scene: &Scene<'_>) {
    scene.apply_condition().await;
    scene.hold_replies();
    let mut call = pin!(
        scene
            .caller(scene.ttl())
            .wait(WAIT)
            .acquire(OnDrop::Release)
    );
    pending_until(call.as_mut(), has_sent(scene, 1)).await;
    let timed_out = Instant::now();
    pending_until(call.as_mut(), skip_response_timeout()).await;
    scene.set_latencies();
    if scene.is_free() {
        let guard = call.await.unwrap();
        scene.assert_lease(&guard, scene.ttl(), timed_out).await;
        assert!(scene.requests().len() > 1);
    } else {
        // The third request shows that the second was refused.
        pending_until(call, has_sent(scene, 3)).await;
        scene.assert_key_is_unchanged().await;
    }
}

/// The request waits in the process, because an earlier one has timed out.
pub(super) async fn delayed(scene: &Scene<'_>) {
    scene.apply_condition().await;
    scene.hold_replies();
    let mut earlier = pin!(
        scene
            .locks
            .lock("earlier", PREVIOUS_TTL)
            .acquire(OnDrop::Release)
    );
    for proxy in &scene.proxies {
        pending_until(earlier.as_mut(), proxy.wait_for("SET")).await;
    }
    let (earlier, ()) = tokio::join!(earlier, skip_response_timeout());
    assert!(earlier.unwrap_err().is_unavailable());

    let mut call = pin!(scene.caller(scene.ttl()).acquire(OnDrop::Release));
    pending_until(call.as_mut(), tokio::time::sleep(LATENCY)).await;
    assert_eq!(scene.requests(), []);
    let caught_up = Instant::now();
    scene.set_latencies();
    let result = call.await;
    scene
        .assert_result(result.as_deref(), Busy, scene.ttl(), caught_up)
        .await;
}

/// Another process holds the lock. The caller waits in the queue in Redis, if there is one.
pub(super) async fn waited(scene: &Scene<'_>) {
    scene.apply_condition().await;
    if !scene.is_free() {
        let result = scene
            .caller(scene.ttl())
            .wait(LATENCY * 4)
            .acquire(OnDrop::Release)
            .await;
        assert_eq!(result.unwrap_err().kind(), Busy);
        return scene.assert_key_is_unchanged().await;
    }
    let scheme = if scene.link == Link::Quorum {
        "redis+quorum"
    } else {
        "redis"
    };
    let url = url_of(scheme, scene.servers.iter().map(RedisServer::port));
    let other_process = patient().connect(&url).await.unwrap();
    let holder =
        hold(other_process.lock_all(scene.names.iter().map(Key::verbatim), PREVIOUS_TTL)).await;
    scene.wait_for_all_servers().await;

    let mut call = pin!(
        scene
            .caller(scene.ttl())
            .wait(WAIT)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(call.as_mut()).is_pending());
    let after_first_request = Instant::now();
    pending_until(call.as_mut(), has_sent(scene, 2)).await;
    let queues = scene.has_queue() && scene.names.len() == 1;
    if queues {
        let queue = format!("queue:{{{}}}", scene.deciding_key());
        let is_queued = async || scene.servers[0].exists(&queue).await;
        pending_until(
            call.as_mut(),
            eventually("the caller is queued", PATIENCE, is_queued),
        )
        .await;
    }
    assert_eq!(holder.release().await, ReleaseOutcome::Released);
    let guard = call.await.unwrap();
    scene
        .assert_lease(&guard, scene.ttl(), after_first_request)
        .await;
    assert!(!queues || uses_queue(scene.requests().last().unwrap()));
}

/// The caller waits for a holder in its own process, and sends its own request: only a plain lock
/// that needs no acknowledgement is handed off. A fenced one also needs the wait queue and a fenced
/// holder.
pub(super) async fn after_local_holder(scene: &Scene<'_>) {
    let is_single = !matches!(scene.link, Link::Replicated | Link::Quorum);
    let mut names = vec![scene.names[0].clone()];
    if scene.kind == Kind::Plain && is_single || scene.condition == Condition::SlowRequests {
        names.push(format!("{}:other", names[0]));
    }
    let frozen = FrozenClock::new();
    let mut holder = scene
        .locks
        .lock_all(names.iter().map(Key::verbatim), PREVIOUS_TTL);
    if scene.kind == Kind::Fenced && scene.link != Link::Resp3 && names.len() == 1 {
        holder = holder.fenced();
    }
    let holder = hold(holder).await;
    let mut call = pin!(
        scene
            .caller(scene.ttl())
            .wait(WAIT)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(call.as_mut()).is_pending());
    scene.apply_condition().await;
    let released = Instant::now();
    assert_eq!(holder.release().await, ReleaseOutcome::Released);
    assert_eq!(scene.requests(), [], "the release carried a request");
    drop(frozen);
    scene
        .assert_lease(&call.await.unwrap(), scene.ttl(), released)
        .await;
}

/// The release of a holder in the same process carries the caller's request.
pub(super) async fn handed_off(scene: &Scene<'_>) {
    let handoffs = hand_off(scene, previous_holder(scene), None).await;
    assert_eq!(uses_queue(&handoffs[0]), scene.has_queue());
}

/// Within a turn, a hand-off needs the queue script only to draw a fencing token.
pub(super) async fn handed_off_in_turn(scene: &Scene<'_>) {
    let handoff = &hand_off(scene, holder_in_turn(scene), None).await[0];
    let is_fenced = scene.kind == Kind::Fenced;
    assert_eq!(uses_queue(handoff), is_fenced);
    assert_eq!(has_argument(handoff, "skips_queue"), is_fenced);
}

pub(super) async fn resent_in_turn(scene: &Scene<'_>) {
    assert_resent(&hand_off(scene, holder_in_turn(scene), Some(Fault::CutReply)).await);
}

pub(super) async fn handoff_resent(scene: &Scene<'_>) {
    assert_resent(&hand_off(scene, previous_holder(scene), Some(Fault::CutReply)).await);
}

/// Redis rejects the hand-off, so the holder only releases.
pub(super) async fn handoff_rejected(scene: &Scene<'_>) {
    let rejection = Fault::error("OOM command not allowed when used memory > 'maxmemory'.");
    let handoffs = hand_off(scene, previous_holder(scene), Some(rejection)).await;
    assert_eq!(handoffs.len(), 1);
}

pub(super) use self::{
    handed_off as fenced_handed_off, handoff_rejected as fenced_rejected,
    handoff_resent as fenced_resent,
};

pub(super) async fn extended(scene: &Scene<'_>) {
    extend(scene, None).await;
    assert!(has_argument(
        &scene.requests()[1],
        &scene.ttl().as_millis().to_string()
    ));
}

pub(super) async fn extension_resent(scene: &Scene<'_>) {
    extend(scene, Some(Fault::CutReply)).await;
    assert_resent(&scene.requests()[1..]);
}

/// A nested call extends its caller's lease if too little of its own ttl remains. With `renew`, it fails
/// if that extension does.
pub(super) async fn reentered(scene: &Scene<'_>) {
    let acquired = Instant::now();
    let outer = scene.caller(PREVIOUS_TTL).run_with_lease(async |lease| {
        // A failed extension fails the call only if less than half of its ttl remains.
        let is_unacknowledged = UNACKNOWLEDGED.contains(&scene.condition);
        let nested = scene
            .caller(scene.ttl() * if is_unacknowledged { 2 } else { 1 })
            .run_with_lease(async |nested| {
                assert_eq!(nested.token(), lease.token());
            });
        assert_extension(scene, lease, acquired, nested).await;
    });
    outer.await.unwrap();
}

pub(super) async fn renewed(scene: &Scene<'_>) {
    const TTL: Duration = Duration::from_millis(3_900);

    let guard = hold(scene.caller(TTL).renew()).await;
    let acquired = Instant::now();
    scene.wait_for_all_servers().await;
    scene.apply_condition().await;
    // Only a renewal that is sent from now on can move the deadline beyond this.
    let limit = Instant::now() + TTL;
    let is_renewed = || deadline(&guard).start > limit;
    if scene.is_free() {
        eventually("the lease is renewed", PATIENCE, async || is_renewed()).await;
        scene.assert_lease(&guard, TTL, acquired).await;
    } else if LOST.contains(&scene.condition) {
        eventually("the lease is lost", PATIENCE, async || guard.is_lost()).await;
        assert!(scene.requests().len() > 1);
        scene.assert_key_is_unchanged().await;
    } else {
        // A renewal is sent at most twice, so a third request shows that its result is recorded.
        let third = scene.requests().len() + 3;
        eventually("the renewal has failed", PATIENCE, async || {
            scene.requests().len() >= third || guard.is_lost()
        })
        .await;
        assert!(!is_renewed() || guard.is_lost());
    }
}

pub(super) use renewed as renewed_reader;

async fn acquire(scene: &Scene<'_>) {
    let began = Instant::now();
    let result = scene.caller(scene.ttl()).acquire(OnDrop::Release).await;
    scene
        .assert_result(result.as_deref(), Busy, scene.ttl(), began)
        .await;
}

async fn previous_holder(scene: &Scene<'_>) -> Acquired {
    let mut request = scene
        .locks
        .lock_all(scene.names.iter().map(Key::verbatim), PREVIOUS_TTL);
    if scene.kind == Kind::Fenced {
        request = request.fenced();
    }
    request.wait(WAIT).acquire(OnDrop::Release).await
}

/// Gets the lock in a hand-off through the queue, which begins the process's turn.
async fn holder_in_turn(scene: &Scene<'_>) -> Acquired {
    let first = previous_holder(scene).await?;
    let mut second = pin!(previous_holder(scene));
    assert!(poll_once(second.as_mut()).is_pending());
    first.release().await;
    second.await
}

/// Releases `holder` while the caller waits, and returns the commands that have both tokens.
async fn hand_off(
    scene: &Scene<'_>,
    holder: impl Future<Output = Acquired>,
    fault: Option<Fault>,
) -> Vec<Command> {
    let frozen = FrozenClock::new();
    let holder = holder.await.unwrap();
    let token = holder.token().to_owned();
    // The caller is not polled again until after the release, so it cannot notice a loss first.
    let mut call = pin!(
        scene
            .caller(scene.ttl())
            .wait(WAIT)
            .acquire(OnDrop::Release)
    );
    assert!(poll_once(call.as_mut()).is_pending());
    scene.apply_condition().await;
    if let Some(fault) = &fault {
        scene.fail_next_request(fault);
    }
    let released = Instant::now();
    let outcome = holder.release().await;
    drop(frozen);
    if !scene.is_free() {
        scene.assert_key_is_unchanged().await;
        // A caller that was wrongly granted the lock now has a lease without a key.
        scene.servers[0].del(&scene.deciding_key()).await;
    }
    scene
        .assert_lease(&call.await.unwrap(), scene.ttl(), released)
        .await;
    let expected = match fault {
        _ if scene.is_free() => ReleaseOutcome::Released,
        Some(Fault::CutReply) => ReleaseOutcome::Unknown,
        _ => ReleaseOutcome::NotHeld,
    };
    assert_eq!(outcome, expected);
    let mut handoffs = scene.requests();
    handoffs.retain(|request| has_argument(request, &token));
    handoffs
}

async fn extend(scene: &Scene<'_>, fault: Option<Fault>) {
    let acquired = Instant::now();
    let guard = hold(scene.caller(PREVIOUS_TTL)).await;
    let extension = async {
        if let Some(fault) = &fault {
            scene.fail_next_request(fault);
        }
        guard.extend(scene.ttl()).await
    };
    assert_extension(scene, &guard, acquired, extension).await;
}

async fn assert_extension(
    scene: &Scene<'_>,
    lease: &Lease,
    acquired: Instant,
    extension: impl Future<Output = Result<(), LockError>>,
) {
    scene.wait_for_all_servers().await;
    scene.apply_condition().await;
    let before = deadline(lease);
    let is_longer = scene.ttl() > PREVIOUS_TTL;
    let not_before = if is_longer { Instant::now() } else { acquired };
    let result = extension.await;
    let ttl = scene.ttl().max(PREVIOUS_TTL);
    scene
        .assert_result(result.as_ref().map(|()| lease), Lost, ttl, not_before)
        .await;
    assert_eq!(lease.is_lost(), LOST.contains(&scene.condition));
    if !is_longer || UNACKNOWLEDGED.contains(&scene.condition) {
        assert!(
            deadline(lease).start <= before.end,
            "the deadline has moved"
        );
    }
}

fn uses_queue(request: &Command) -> bool {
    request.args.iter().any(|arg| arg.starts_with(b"queue:{"))
}

fn assert_resent(requests: &[Command]) {
    assert_ne!(requests[0].connection, requests[1].connection);
}

async fn has_sent(scene: &Scene<'_>, count: usize) {
    let what = format!("the caller has sent {count} requests");
    eventually(what, PATIENCE, async || scene.requests().len() >= count).await;
}

/// Polls `call`, which must not complete before `event`.
async fn pending_until(call: Pin<&mut impl Future<Output = Acquired>>, event: impl Future) {
    tokio::select! {
        biased;
        result = call => panic!("the call has ended with {result:?}"),
        _ = event => {}
    }
}

async fn skip_response_timeout() {
    tokio::time::pause();
    tokio::time::sleep(PATIENCE + LATENCY).await;
    tokio::time::resume();
}

/// Stops tokio's clock until it is dropped, because a process hands a lock off for only a few
/// milliseconds. Leases still run on the boot clock.
struct FrozenClock {
    _keep_blocking: std::sync::mpsc::Sender<()>,
}

impl FrozenClock {
    fn new() -> Self {
        // While a blocking task runs, tokio does not advance a paused clock by itself.
        let (sender, blocked) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || blocked.recv_timeout(WAIT));
        tokio::time::pause();
        Self {
            _keep_blocking: sender,
        }
    }
}

impl Drop for FrozenClock {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}
