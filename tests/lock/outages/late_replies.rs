//! Replies that arrive after the response timeout. The caller stops waiting, but the request stays
//! in flight and its reply is still used (guarantee 13).

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind, redis};
use tests::cluster::{ClusterSet, key_in, slot_of};
use tests::locks::hold;
use tests::managers::{patient, patient_connection};
use tests::poll::poll_once;
use tests::process::ran_in_separate_process;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, events, eventually};
use tokio::runtime::Builder;

const TTL: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_secs(2);

async fn start() -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let locks = patient()
        .response_timeout(TIMEOUT)
        .connect(&proxy.url())
        .await
        .unwrap();
    (server, proxy, locks)
}

/// Returns the names of the commands that have been sent for `key`.
fn sent_for(proxy: &Proxy, key: &str) -> Vec<String> {
    let commands = proxy.commands().into_iter().map(|command| command.words());
    commands
        .filter(|words| words.iter().any(|word| word == key))
        .map(|mut words| words.remove(0))
        .collect()
}

/// Returns the outcome that is logged for the release of `key`.
async fn logged_outcome(key: &str) -> String {
    let event = events::global()
        .for_key(key)
        .wait_for(|event| !event.field("held_ms").is_empty())
        .await;
    event.field("outcome").to_owned()
}

#[tokio::test]
async fn release_with_a_late_reply_is_sent_once_and_logged_as_released() {
    if ran_in_separate_process().await {
        return;
    }
    let _events = events::global();
    let (server, proxy, locks) = start().await;
    let awaited = hold(locks.lock("awaited", TTL)).await;
    let dropped = hold(locks.lock("dropped", TTL)).await;
    server.pause();
    drop(dropped);
    assert_eq!(awaited.release().await, ReleaseOutcome::Unknown);
    assert!(
        locks
            .lock("other", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_unavailable()
    );
    server.resume();
    for key in ["lock:awaited", "lock:dropped"] {
        assert_eq!(logged_outcome(key).await, "released");
        assert_eq!(sent_for(&proxy, key), ["SET", "EVALSHA"]);
    }
}

/// A cancelled release is never reported as a loss (guarantee 4).
#[tokio::test]
async fn release_dropped_before_its_reply_is_still_logged_as_released() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (_server, proxy, _) = start().await;
    let own = patient().connect(&proxy.url()).await.unwrap();
    let supplied =
        patient().build_on(patient_connection(&redis::Client::open(proxy.url()).unwrap()).await);
    for (name, locks, has_waiter) in [
        ("own", &own, false),
        ("supplied", &supplied, false),
        ("handoff", &own, true),
    ] {
        let key = format!("lock:{name}");
        let guard = hold(locks.lock(name, TTL)).await;
        let mut waiter = pin!(locks.lock(name, TTL).wait(TTL).acquire(OnDrop::Release));
        assert!(!has_waiter || poll_once(waiter.as_mut()).is_pending());
        drop(proxy.take_commands());
        proxy.next("EVALSHA", Fault::HoldReply);
        tokio::select! {
            outcome = guard.release() => panic!("the reply is held back, but the outcome is {outcome:?}"),
            _ = proxy.wait_for("EVALSHA") => {}
        }
        proxy.pass();
        assert_eq!(logged_outcome(&key).await, "released", "{name}");
        assert_eq!(
            waiter.await.unwrap().release().await,
            ReleaseOutcome::Released,
            "{name}"
        );
    }
    own.shutdown(PATIENCE).await.unwrap();
    // The set-up loses locks under another prefix, to load the scripts.
    let mut losses = events.events();
    losses.retain(|event| event.field("key").starts_with("lock:"));
    losses.retain(|event| ["expired", "held_by_other"].contains(&event.field("outcome")));
    assert!(losses.is_empty(), "{losses:?}");
}

#[tokio::test]
async fn timed_out_acquire_sends_one_cleanup_and_later_calls_send_nothing() {
    let (server, proxy, locks) = start().await;
    server.pause();
    for key in ["first", "second"] {
        let error = locks
            .lock(key, TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert_eq!(error.store_error().unwrap().kind(), StoreErrorKind::Timeout);
    }
    server.resume();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(sent_for(&proxy, "lock:first"), ["SET", "EVAL"]);
    assert_eq!(sent_for(&proxy, "lock:second"), [""; 0]);
    assert_eq!(server.keys("*").await, [""; 0]);
}

/// The call waits for longer than its ttl before its request can be sent, and must still get a
/// valid lease (guarantee 12).
#[tokio::test]
async fn time_spent_waiting_to_send_does_not_shorten_the_lease() {
    let server = RedisServer::start().await;
    let timeout = Duration::from_secs(6);
    let locks = patient()
        .response_timeout(timeout)
        .connect(&server.url())
        .await
        .unwrap();
    server.pause();
    assert!(
        locks
            .lock("first", TTL)
            .acquire(OnDrop::Release)
            .await
            .is_err()
    );
    let mut call = pin!(locks.lock("second", timeout / 3).acquire(OnDrop::Release));
    assert!(
        tokio::time::timeout(timeout / 2, call.as_mut())
            .await
            .is_err()
    );
    server.resume();
    assert!(
        !call
            .await
            .expect("the lease starts when the request is sent")
            .is_lost()
    );
}

#[tokio::test]
async fn waiter_does_not_join_the_redis_queue_after_a_response_timeout() {
    let (server, proxy, locks) = start().await;
    server.pause();
    let waiter = tokio::spawn(locks.lock("waits", TTL).wait(TTL).acquire(OnDrop::Release));
    proxy.wait_for("SET").await;
    for _ in 0..2 {
        assert!(
            locks
                .lock("other", TTL)
                .acquire(OnDrop::Release)
                .await
                .is_err()
        );
    }
    server.resume();
    assert_eq!(
        waiter.await.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(
        sent_for(&proxy, "lock:waits"),
        ["SET", "EVALSHA", "EVALSHA"]
    );
    assert_eq!(sent_for(&proxy, "queue:{lock:waits}"), [""; 0]);
}

#[tokio::test]
async fn renewals_succeed_if_every_reply_is_later_than_the_timeout() {
    let (_server, proxy, locks) = start().await;
    let ttl = Duration::from_secs(9);
    let guard = hold(locks.lock("order:1", ttl).renew()).await;
    let renewals = || {
        proxy
            .commands()
            .iter()
            .filter(|command| command.is_script_on("lock:order:1"))
            .count()
    };
    eventually("the first renewal is sent", PATIENCE, async || {
        renewals() > 0
    })
    .await;
    proxy.replies(Flow::Delay(TIMEOUT * 5 / 4));
    assert!(
        tokio::time::timeout(ttl * 4 / 3, guard.lost())
            .await
            .is_err(),
        "the lease was lost"
    );
}

#[tokio::test]
async fn stalled_importing_node_does_not_fail_renewals_in_slots_that_are_not_migrating() {
    let cluster = ClusterSet::start_with(false, &["--cluster-require-full-coverage", "no"]).await;
    let locks = patient()
        .response_timeout(TIMEOUT)
        .connect(&cluster.url())
        .await
        .unwrap();
    let ttl = Duration::from_secs(9);
    let renewed = async |prefix| {
        hold(
            locks
                .lock(Key::verbatim(key_in(prefix, &(0..=5_000))), ttl)
                .renew(),
        )
        .await
    };
    let moves = renewed("moves:").await;
    let stays = renewed("stays:").await;
    let [from, to, ..] = cluster.nodes() else {
        panic!("the Cluster has three nodes")
    };
    cluster.begin_move(slot_of(moves.key()), from, to).await;
    cluster.move_keys(slot_of(moves.key()), from, to).await;
    to.pause();
    assert!(
        tokio::time::timeout(ttl * 4 / 3, stays.lost())
            .await
            .is_err(),
        "the lease was lost"
    );
}

#[tokio::test]
async fn concurrent_calls_upload_a_script_once() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let calls = (0..20).map(|n| {
        locks
            .lock(Key::verbatim(format!("n:{n}")), TTL)
            .shared()
            .acquire(OnDrop::Release)
    });
    let _guards = futures_util::future::try_join_all(calls).await.unwrap();
    assert_eq!(
        proxy
            .commands()
            .iter()
            .filter(|command| command.is("EVAL"))
            .count(),
        1
    );
}

/// The test simulates a proxy in front of a stalled server. Such a proxy completes every handshake
/// itself, so each new connection looks healthy.
#[tokio::test]
async fn spare_connections_are_limited_even_if_their_handshakes_succeed() {
    let (_server, proxy, _) = start().await;
    let locks = patient()
        .response_timeout(TIMEOUT / 10)
        .connect(&proxy.url())
        .await
        .unwrap();
    proxy.every_where(Command::is_about_a_lock, Fault::HoldRequest);
    let before = proxy.accepted();
    let began = std::time::Instant::now();
    for n in 0..15 {
        assert!(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release)
                .await
                .is_err()
        );
    }
    // The limit includes one connection that the background thread opens to clean up the timed-out
    // requests.
    let opened = proxy.accepted() - before;
    assert!(
        opened <= began.elapsed().as_secs() + 3,
        "{opened} connections in {:?}",
        began.elapsed()
    );
}

/// Packet loss stalls one connection at a time, so a spare connection replies first. Each stall is
/// shorter than the response timeout, and a hand-written lock would simply wait.
#[tokio::test]
async fn calls_survive_a_short_stall_after_their_connections_were_replaced() {
    const LONG_TIMEOUT: Duration = Duration::from_secs(6);
    let (_server, proxy, _) = start().await;
    let locks = patient()
        .response_timeout(LONG_TIMEOUT)
        .connect(&proxy.url())
        .await
        .unwrap();
    let for_an_order = |name| {
        move |command: &Command| {
            command.is(name) && command.words().iter().any(|word| word.contains("order:"))
        }
    };
    proxy.every_where(for_an_order("SET"), Fault::HoldReply);
    let second_stall = Fault::DelayReply(LONG_TIMEOUT * 2 / 5);
    proxy.every_where(for_an_order("EVALSHA"), second_stall);

    // Each runtime has its own connection, and one spare connection closes both.
    let call = |id: u32| {
        let warm_up = locks.lock(Key::verbatim(format!("warm-up:{id}")), TTL);
        let order = locks.lock(Key::verbatim(format!("order:{id}")), TTL);
        tokio::task::spawn_blocking(move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                warm_up.acquire(OnDrop::Release).await?.release().await;
                order.acquire(OnDrop::Release).await.map(drop)
            })
        })
    };
    for result in [call(1), call(2)] {
        result.await.unwrap().expect("the second stall is short");
    }
    assert_eq!(sent_for(&proxy, "lock:order:1")[..2], ["SET", "EVALSHA"]);
}
