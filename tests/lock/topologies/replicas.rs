//! Replica acknowledgement: `.replicas(n)`.

use std::time::{Duration, Instant};

use lock_runtime::{Key, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind};
use tests::cluster::ClusterSet;
use tests::events;
use tests::locks::hold;
use tests::monitor::{Executed, Monitor};
use tests::proxy::{Fault, Proxy};
use tests::sentinels::start_with_replica;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(30);
const KEY: &str = "lock:order:1";

async fn connect_acknowledged(primary: &RedisServer) -> LockManager {
    let builder = tests::managers::patient().replicas(1);
    builder
        .replicas_within(PATIENCE / 4)
        .connect(&primary.url())
        .await
        .unwrap()
}

/// Every kind of lock, and every extension, is on the replica when the call returns (guarantee 1,
/// guarantee 11).
#[tokio::test]
async fn granted_lock_is_on_the_replica() {
    let (primary, replica) = start_with_replica().await;
    primary.load_scripts().await;
    let locks = connect_acknowledged(&primary).await;
    let monitor = Monitor::attach(&primary);
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(replica.get(KEY).await.as_deref(), Some(guard.token()));
    guard.extend(TTL * 2).await.unwrap();
    assert!(replica.pttl(KEY).await > 30_000);
    assert_eq!(
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .kind(),
        LockErrorKind::Busy
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    // Count only `WAIT 1`. Each new connection also sends `WAIT 0` to check that the server
    // supports the command.
    let is_wait = |command: &Executed| command.is("WAIT") && command.args[1] == "1";
    let waits = monitor
        .wire()
        .await
        .iter()
        .filter(|command| is_wait(command))
        .count();
    assert_eq!(
        waits, 2,
        "releases and local rejections should not send WAIT"
    );
    for request in [
        locks.lock("a", TTL).shared(),
        locks.lock("b", TTL).permits(2),
        locks.lock("c", TTL).fenced(),
    ] {
        let guard = hold(request).await;
        assert!(replica.exists(guard.key()).await);
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// Concurrent acquisitions share a `WAIT` (guarantee 1, guarantee 11).
#[tokio::test]
async fn concurrent_acquisitions_share_a_wait_command() {
    let (primary, replica) = start_with_replica().await;
    let locks = connect_acknowledged(&primary).await;
    drop(hold(locks.lock("warm", TTL)).await);
    let monitor = Monitor::attach(&primary);
    let tasks: Vec<_> = (0..200)
        .map(|n| {
            tokio::spawn(
                locks
                    .lock(Key::verbatim(format!("n:{n}")), TTL)
                    .acquire(OnDrop::Release),
            )
        })
        .collect();
    let mut guards = Vec::new();
    for task in tasks {
        guards.push(task.await.unwrap().unwrap());
    }
    assert_eq!(replica.keys("lock:n:*").await.len(), 200);
    let waits = monitor
        .wire()
        .await
        .iter()
        .filter(|command| command.is("WAIT"))
        .count();
    assert!(waits <= 100, "{waits} for 200 locks");
}

/// If no replica acknowledges a grant, the call fails and the key is deleted. After several such
/// failures, the manager sends only one acquisition at a time (guarantee 1, guarantee 3,
/// guarantee 11).
#[tokio::test]
async fn unacknowledged_grant_is_rolled_back() {
    let (primary, replica) = start_with_replica().await;
    let builder = tests::managers::patient().replicas(1);
    let locks = builder
        .replicas_within(PATIENCE / 10)
        .connect(&primary.url())
        .await
        .unwrap();
    let held = hold(locks.lock("held", TTL)).await;
    replica.kill().await;
    let before = held.remaining();
    let error = held.extend(TTL * 2).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable);
    assert!(
        held.remaining() <= before,
        "an unacknowledged extension moved the deadline"
    );
    for _ in 0..4 {
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Unavailable);
        assert_eq!(
            error.store_error().unwrap().kind(),
            StoreErrorKind::NotReplicated
        );
        assert!(
            error
                .to_string()
                .contains("0 of 1 required replicas acknowledged"),
            "{error}"
        );
        eventually("the grant is rolled back", PATIENCE, async || {
            !primary.exists(KEY).await
        })
        .await;
    }
    let monitor = Monitor::attach(&primary);
    let tasks: Vec<_> = (0..50)
        .map(|n| {
            tokio::spawn(
                locks
                    .lock(Key::verbatim(format!("n:{n}")), TTL)
                    .acquire(OnDrop::Release),
            )
        })
        .collect();
    for task in tasks {
        let error = task.await.unwrap().unwrap_err();
        assert_eq!(
            error.store_error().unwrap().kind(),
            StoreErrorKind::NotReplicated,
            "{error}"
        );
    }
    let sent = monitor
        .wire()
        .await
        .iter()
        .filter(|command| command.is("SET"))
        .count();
    assert!(sent <= 10, "{sent} acquisitions were sent");
    eventually("all grants are rolled back", PATIENCE, async || {
        primary.keys("lock:n:*").await.is_empty()
    })
    .await;

    replica.restart().await;
    eventually("locks are granted again", PATIENCE * 3, async || {
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .is_ok()
    })
    .await;
}

/// Each new connection checks that the server supports `WAIT`. A `LOADING` reply must not make the
/// manager conclude that the command is missing (guarantee 9).
#[tokio::test]
async fn check_for_the_wait_command_is_retried_after_a_loading_reply() {
    let (primary, _replica) = start_with_replica().await;
    let proxy = Proxy::start(primary.port());
    let builder = LockManager::builder()
        .replicas(1)
        .response_timeout(PATIENCE)
        .replicas_within(PATIENCE / 4);
    let locks = builder
        .connect_timeout(PATIENCE)
        .connect(&proxy.url())
        .await
        .unwrap();
    proxy.cut();
    proxy.next(
        "WAIT",
        Fault::error("LOADING Redis is loading the dataset in memory"),
    );
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// `connect` rejects a server without `WAIT`, and warns about replicas that do not acknowledge
/// grants (guarantee 4).
#[tokio::test]
async fn connect_checks_for_the_wait_command_and_unsafe_server_settings() {
    let (primary, _replica) = start_with_replica().await;
    let proxy = Proxy::start(primary.port());
    proxy.every("WAIT", Fault::error("ERR unknown command 'WAIT'"));
    let error = tests::managers::patient()
        .replicas(1)
        .connect(&proxy.url())
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains(".replicas(1) needs the command WAIT"),
        "{error}"
    );

    let (recorder, _guard) = events::Recorder::install();
    let warnings = || {
        let events = recorder.events();
        let found: Vec<_> = events
            .iter()
            .map(|event| event.field("danger").to_owned())
            .collect();
        found
            .into_iter()
            .filter(|danger| !danger.is_empty())
            .collect::<Vec<_>>()
    };
    let connect = async |replicas| {
        let builder = LockManager::builder()
            .replicas(replicas)
            .connect_timeout(PATIENCE);
        drop(builder.connect(&primary.url()).await.unwrap());
    };
    connect(1).await;
    assert_eq!(warnings(), Vec::<String>::new());
    connect(0).await;
    assert_eq!(warnings(), ["unacknowledged"]);
    primary.config_set("min-replicas-to-write", "1").await;
    connect(0).await;
    let mut expected = vec!["unacknowledged"];
    // That setting suppresses the warning, except in versions that do not apply it to scripts.
    if !tests::server::applies_min_replicas_to_scripts() {
        expected.push("unacknowledged");
    }
    assert_eq!(warnings(), expected);
    primary.config_set("maxmemory", "100mb").await;
    primary.config_set("maxmemory-policy", "volatile-lru").await;
    connect(1).await;
    expected.push("evicts");
    assert_eq!(warnings(), expected);
}

/// Acquires and releases a lock on each of the connections that send `WAIT`.
async fn use_all_connections(locks: &LockManager) {
    for n in 0..8 {
        let guard = hold(locks.lock(Key::verbatim(format!("warm:{n}")), TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// `WAIT` blocks its connection, so the manager uses four connections (guarantee 5).
#[tokio::test]
async fn manager_uses_four_connections_for_replica_acknowledgement() {
    let (primary, _replica) = start_with_replica().await;
    let locks = connect_acknowledged(&primary).await;
    use_all_connections(&locks).await;
    let clients = primary.clients().await;
    assert_eq!(
        clients
            .iter()
            .filter(|client| client.field("cmd") == "wait")
            .count(),
        4,
        "{clients:?}"
    );
}

/// If no replica acknowledges an acquisition, the callers that are queued behind it in the same
/// process get `Unavailable`, not `Busy` (guarantee 4).
#[tokio::test]
async fn callers_queued_behind_an_unacknowledged_attempt_get_unavailable_not_busy() {
    let (primary, replica) = start_with_replica().await;
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(PATIENCE / 10)
        .replicas(1);
    let locks = builder
        .replicas_within(PATIENCE / 20)
        .connect(&primary.url())
        .await
        .unwrap();
    replica.kill().await;
    let calls: Vec<_> = (0..30)
        .map(|_| tokio::spawn(locks.lock("order:1", TTL).acquire(OnDrop::Release)))
        .collect();
    for call in calls {
        let error = call.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    }
}

/// The primary executed an extension that no replica acknowledged. A later, shorter extension
/// changes nothing on the primary, but must still be acknowledged before the local deadline moves
/// (guarantee 1, guarantee 11).
#[tokio::test]
async fn no_op_extension_still_needs_acknowledgement() {
    let (primary, replica) = start_with_replica().await;
    let builder = tests::managers::patient().replicas(1);
    let locks = builder
        .replicas_within(PATIENCE / 10)
        .connect(&primary.url())
        .await
        .unwrap();
    use_all_connections(&locks).await;
    for request in [
        locks.lock("order:1", TTL),
        locks.lock("order:2", TTL).shared(),
    ] {
        let held = hold(request).await;
        replica.pause();
        for ttl in [TTL * 10, TTL * 5, TTL * 5, TTL * 5] {
            let error = held.extend(ttl).await.expect_err("the replica is paused");
            assert_eq!(
                error.store_error().unwrap().kind(),
                StoreErrorKind::NotReplicated
            );
            assert!(
                held.remaining() < TTL,
                "the lease is valid for {:?}",
                held.remaining()
            );
        }
        replica.resume();
        eventually("the lease is extended", PATIENCE, async || {
            held.extend(TTL * 5).await.is_ok()
        })
        .await;
        assert!(held.remaining() > TTL * 4);
    }
}

/// A firewall has dropped all idle connections. The first call detects that, all connections are
/// replaced, and renewals continue (guarantee 5, guarantee 9).
#[tokio::test]
async fn calls_succeed_after_a_firewall_drops_idle_connections() {
    // An acquisition detects a dead connection after three quarters of this timeout, which leaves
    // the last quarter for the retry on a spare connection. A busy machine needs seconds for it.
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
    let (primary, _replica) = start_with_replica().await;
    let proxy = Proxy::start(primary.port());
    let builder = LockManager::builder().replicas(1).connect_timeout(PATIENCE);
    let builder = builder
        .response_timeout(RESPONSE_TIMEOUT)
        .replicas_within(PATIENCE / 4);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    use_all_connections(&locks).await;
    let renewed = hold(locks.lock("renewed", Duration::from_secs(18)).renew()).await;
    let renewals = || {
        proxy
            .commands()
            .iter()
            .filter(|command| command.is_script_on("lock:renewed"))
            .count()
    };
    eventually("the lease is renewed", PATIENCE * 2, async || {
        renewals() >= 1
    })
    .await;
    proxy.black_hole_existing();
    let before = renewals();
    let began = Instant::now();
    for n in 0..8 {
        let guard = locks
            .lock(Key::verbatim(format!("n:{n}")), TTL)
            .acquire(OnDrop::Release)
            .await
            .expect("the server is healthy");
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    // Detecting a dead connection takes three quarters of the response timeout for an acquisition,
    // and a third for a release.
    assert!(
        began.elapsed() < RESPONSE_TIMEOUT * 3,
        "{:?} for 8 locks",
        began.elapsed()
    );
    eventually("the lease is renewed again", PATIENCE * 2, async || {
        renewals() > before + 2
    })
    .await;
    assert!(!renewed.is_lost());
    assert_eq!(renewed.release().await, ReleaseOutcome::Released);
}

/// `WAIT` blocks its connection, so nothing else is sent on that connection until it returns
/// (guarantee 5).
#[tokio::test]
async fn each_connection_has_at_most_one_wait_command_in_flight() {
    let (primary, _replica) = start_with_replica().await;
    let proxy = Proxy::start(primary.port());
    let builder = tests::managers::patient().replicas(1);
    let locks = builder
        .replicas_within(PATIENCE / 4)
        .connect(&proxy.url())
        .await
        .unwrap();
    use_all_connections(&locks).await;
    drop(proxy.take_commands());
    proxy.every("WAIT", Fault::HoldReply);
    let mut tasks = Vec::new();
    for n in 0..200 {
        tasks.push(tokio::spawn(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release),
        ));
        tokio::task::yield_now().await;
    }
    proxy.wait_for("WAIT").await;
    // Connect a second manager as a delay. By the time it has connected, `locks` has sent every
    // request that it can send without a reply to `WAIT`.
    let another = tests::managers::patient()
        .connect(&proxy.url())
        .await
        .unwrap();
    assert_eq!(another.topology().servers.len(), 1);
    let mut waiting: Vec<_> = proxy
        .commands()
        .into_iter()
        .filter(|command| command.is("WAIT"))
        .collect();
    waiting.sort_by_key(|command| command.connection);
    let all = waiting.len();
    waiting.dedup_by_key(|command| command.connection);
    assert_eq!(
        waiting.len(),
        all,
        "one connection had several WAITs in flight"
    );
    proxy.clear_faults();
    proxy.release();
    for task in tasks {
        drop(task.await.unwrap().unwrap());
    }
}

/// With `.replicas(1)`, `connect` checks that the nodes of a cluster support `WAIT` (guarantee 4).
#[tokio::test]
async fn connect_rejects_a_cluster_that_denies_the_wait_command() {
    let cluster = ClusterSet::start_small().await;
    for node in cluster.nodes() {
        node.call::<()>(&["ACL", "SETUSER", "default", "-wait"])
            .await;
    }
    let builder = LockManager::builder().connect_timeout(PATIENCE);
    let error = builder
        .replicas(1)
        .connect(&cluster.url())
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains(".replicas(1) needs the command WAIT"),
        "{error}"
    );
}
