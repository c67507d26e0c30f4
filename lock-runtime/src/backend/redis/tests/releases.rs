//! Every way to release a key keeps its retention and its token, including the replay after a
//! failover.

use futures_util::future::select;

use super::*;
use crate::backend::redis::replay::LoggedRelease;
use crate::client::hooks::ServerObserver as _;
use crate::waiting::turn::Follower;
use crate::waiting::urgency::{Urgency, WaitSpan};

const RETENTION: Duration = Duration::from_mins(10);
const RELEASES: Step = Replies("*0");

fn node_with_a_log(port: u16) -> Router {
    let options = Arc::into_inner(patient_dial()).unwrap();
    let options = options.with_hooks(Arc::<LockHooks>::default());
    Cluster::new(vec![local(port)], Arc::new(options)).into()
}

/// Simulates a failover, and returns the only release that is replayed.
fn replayed(backend: &RedisBackend, target: &LockTarget) -> LoggedRelease {
    let slot = backend.slot(target);
    let observer = backend.client.router.failover_observer(slot).unwrap();
    let log = ReleaseLog::from_observer(observer).unwrap();
    log.on_slots_moved(&[slot]);
    let mut due = log.replay_queue().due().now_or_never().unwrap();
    assert_eq!(due.len(), 1);
    due.remove(0)
}

fn assert_retains(server: &Scripted, since: Instant, path: &str) {
    let sent = Duration::from_millis(server.last_argument.parse().unwrap_or(0));
    assert!(
        sent <= RETENTION && sent + since.elapsed() >= RETENTION,
        "{path}: {sent:?}"
    );
}

#[tokio::test]
async fn retention_is_sent_and_logged_on_every_path() {
    for path in ["awaited", "resumed", "background", "undo", "settled"] {
        let (mut server, backend) = Scripted::start(node_with_a_log).await;
        let (target, token, began) = (target("a"), InDoubt::default(), Instant::now());
        let release = || backend.release(&target, RETENTION, &token);
        match path {
            "awaited" => drop(server.plays(&[RELEASES], release()).await.unwrap()),
            "resumed" => {
                assert!(release().now_or_never().is_none() && token.late_release.is_pending());
                let steps = [Replies("-NOSCRIPT no"), RELEASES];
                server.plays(&steps, release()).await.unwrap();
            }
            "background" => {
                let (done, is_done) = channel();
                let on_done = Box::new(|outcome| drop(done.send(outcome)));
                backend.release_in_background(&target, RETENTION, on_done);
                server.plays(&[RELEASES], is_done).await.unwrap();
            }
            "undo" => {
                let undo = backend.undo(&target, RETENTION, &token);
                server.plays(&[RELEASES], undo).await.unwrap();
            }
            _ => {
                let acquire = backend.acquire(&target, AcquireOptions::default(), &token);
                assert!(acquire.now_or_never().is_none());
                let request = token.requests().remove(0);
                server
                    .plays(&[GRANTS, RELEASES], request.settle(&target, RETENTION))
                    .await;
            }
        }
        assert_retains(&server, began, path);
        let retained_until = replayed(&backend, &target).retained_until;
        assert!(retained_until >= Some(began + RETENTION), "{path}");
        assert!(retained_until <= Some(Instant::now() + RETENTION), "{path}");
    }
}

#[tokio::test]
async fn replay_sends_the_rest_of_the_retention() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let began = Instant::now();
    let log = Arc::new(ReleaseLog::new(&backend.hooks.replay_queue));
    PendingRelease::begin(Arc::clone(&log), Slot(0), RETENTION).complete(target("a"));
    tokio::time::sleep(Duration::from_millis(2)).await;
    log.on_slots_moved(&[Slot(0)]);
    select(
        Box::pin(backend.replay_releases()),
        Box::pin(server.request()),
    )
    .await;
    assert_retains(&server, began, "replay");
    assert_ne!(server.last_argument, RETENTION.as_millis().to_string());
}

/// Guarantee 1: a replay with the next token would delete the key of a running body.
#[tokio::test]
async fn handoff_is_replayed_as_the_release_of_the_previous_holder() {
    let (mut server, backend) = Scripted::start(node_with_a_log).await;
    let (holder, in_doubt) = (target("a"), InDoubt::default());
    let next = LockTarget::exclusive("a", "next", TIMEOUT);
    let handoff = backend.hand_off(&holder, &next, AcquireOptions::default(), &in_doubt);
    server.plays(&[Replies(":1")], handoff).await.unwrap();
    assert_eq!(replayed(&backend, &holder).target.token, holder.token);
}

/// Guarantee 15: without the queue script, the next caller would get no fencing token.
#[tokio::test]
async fn fenced_handoff_only_releases_if_the_queue_is_unusable() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let (holder, in_doubt) = (target("a"), InDoubt::default());
    let next = LockTarget {
        fence: Some(TIMEOUT),
        ..LockTarget::exclusive("a", "next", TIMEOUT)
    };
    let handoff = backend.hand_off(&holder, &next, AcquireOptions::default(), &in_doubt);
    let reply = server.plays(&[Replies(":1")], handoff).await.unwrap();
    assert!(reply.next.is_none());
    assert_eq!(server.last_argument, *holder.token);
}

/// Guarantee 10: the next grant could not continue the turn, so each would begin another.
#[tokio::test]
async fn multi_key_lock_has_no_turn_if_the_queue_is_unusable() {
    let (_server, mut backend) = Scripted::start(one_server).await;
    backend.hooks = Arc::new(LockHooks::with_server_queue());
    let mut held = target("a");
    held.keys = ["a", "b"].into_iter().map(Arc::from).collect();
    let (began, wait) = (Instant::now(), TIMEOUT);
    let granted = began + wait / 2;
    let next = Follower::new(WaitSpan { began, wait }, Urgency::NoSlack, granted);
    assert!(backend.offer_turn(&held, granted, next).is_none());
}
