//! Held locks on servers that are out of memory, migrating a slot, demoted or observed by other
//! clients.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{
    LockError, LockGuard, LockManager, LockRequest, OnDrop, ReleaseOutcome, redis_lock,
};
use tests::cluster::{ClusterSet, slot_of};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::monitor::Monitor;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;

const TTL: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_mins(10);
const KEY: &str = "lock:{a}";
const QUEUE: &str = "queue:lock:{a}";
const MODES: [&str; 5] = ["plain", "fenced", "shared", "permits", "several keys"];

/// Returns a request for `lock:{a}` in one of `MODES`.
fn request(locks: &LockManager, mode: &str) -> LockRequest {
    match mode {
        "plain" => locks.lock("{a}", TTL),
        "fenced" => locks.lock("{a}", TTL).fenced(),
        "shared" => locks.lock("{a}", TTL).shared(),
        "permits" => locks.lock("{a}", TTL).permits(2),
        _ => locks.lock_all(["{a}", "{a}:b"], TTL),
    }
}

async fn connect(url: &str) -> LockManager {
    patient().connect(url).await.unwrap()
}

/// Starts a waiter for `lock:{a}`, and returns once it is last in the queue on `server`.
async fn enqueue(
    locks: &LockManager,
    server: &RedisServer,
) -> JoinHandle<Result<LockGuard, LockError>> {
    let length = async || server.call::<i64>(&["LLEN", QUEUE]).await;
    let before = length().await;
    let waiter = tokio::spawn(
        locks
            .lock("{a}", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    eventually("the waiter is queued", PATIENCE, async || {
        length().await > before
    })
    .await;
    waiter
}

/// Returns once the manager has received all earlier notifications: its connection delivers them in
/// order.
async fn receive_notifications(locks: &LockManager) {
    hold(locks.lock("{a}:other", TTL)).await.release().await;
}

async fn set_full(server: &RedisServer, is_full: bool) {
    server
        .config_set("maxmemory", if is_full { "1" } else { "0" })
        .await;
}

/// A server that has reached `maxmemory` still lets the holder of any kind of lock extend, retain
/// and release it (guarantee 1, guarantee 3).
#[tokio::test]
async fn held_locks_can_be_extended_retained_and_released_during_oom() {
    let server = RedisServer::start().await;
    let locks = connect(&server.url()).await;
    for mode in MODES {
        let guard = hold(request(&locks, mode)).await;
        set_full(&server, true).await;
        guard
            .extend(LONG)
            .await
            .unwrap_or_else(|error| panic!("{mode}: {error}"));
        assert!(server.pttl(KEY).await > 500_000, "{mode}");
        assert_eq!(guard.release().await, ReleaseOutcome::Released, "{mode}");
        assert!(!server.exists(KEY).await, "{mode}");
        set_full(&server, false).await;

        let guard = hold(request(&locks, mode).hold_at_least(TTL / 2)).await;
        set_full(&server, true).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released, "{mode}");
        assert!((1..=15_000).contains(&server.pttl(KEY).await), "{mode}");
        set_full(&server, false).await;
        server.flush().await;
    }
}

/// `hold_after_ok` retains the key even if the server reaches `maxmemory` while the body runs
/// (guarantee 1).
#[tokio::test]
async fn work_finished_during_oom_does_not_run_again() {
    #[redis_lock(key = "payment", ttl = "30s", hold_after_ok = "10m", manager = locks)]
    async fn pay(
        locks: &LockManager,
        server: &RedisServer,
        paid: &AtomicU32,
    ) -> Result<(), LockError> {
        paid.fetch_add(1, Ordering::Relaxed);
        set_full(server, true).await;
        Ok(())
    }

    let server = RedisServer::start().await;
    let paid = AtomicU32::new(0);
    let locks = connect(&server.url()).await;
    pay(&locks, &server, &paid).await.unwrap();
    assert!(
        server.pttl("lock:payment").await > 500_000,
        "retained while the server is still full"
    );
    set_full(&server, false).await;
    assert!(
        pay(&connect(&server.url()).await, &server, &paid)
            .await
            .unwrap_err()
            .is_done()
    );
    assert_eq!(paid.into_inner(), 1);
}

/// A release succeeds on a server that has reached `maxmemory`, whether the waiters are in the
/// holder's process, in another process or in both (guarantee 3, guarantee 4).
#[tokio::test]
async fn lock_with_waiters_is_released_during_oom() {
    let server = RedisServer::start().await;
    let one = connect(&server.url()).await;
    let other = connect(&server.url()).await;
    for (has_local, has_remote) in [(true, false), (false, true), (true, true)] {
        let guard = hold(request(&one, "plain")).await;
        let mut waiters = Vec::new();
        if has_remote {
            waiters.push(enqueue(&other, &server).await);
        }
        if has_local {
            waiters.push(tokio::spawn(
                request(&one, "plain")
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release),
            ));
        }
        receive_notifications(&one).await;
        set_full(&server, true).await;
        let token = guard.token().to_owned();
        assert_eq!(
            guard.release().await,
            ReleaseOutcome::Released,
            "{has_local}, {has_remote}"
        );
        assert_ne!(server.get(KEY).await, Some(token));
        set_full(&server, false).await;
        for waiter in waiters {
            waiter.abort();
            drop(waiter.await);
        }
        eventually("nothing is left", PATIENCE, async || {
            server.keys("*").await.is_empty()
        })
        .await;
    }
}

/// On a server that has reached `maxmemory`, an acquisition fails with `Unavailable`, and both the
/// error and the log mention `OOM` (guarantee 4).
#[tokio::test]
async fn acquisition_during_oom_reports_the_cause() {
    let (recorder, _installed) = Recorder::install();
    let server = RedisServer::start().await;
    let locks = connect(&server.url()).await;
    set_full(&server, true).await;
    for mode in MODES {
        let error = request(&locks, mode)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(
            error.is_unavailable() && format!("{error:?}").contains("OOM"),
            "{mode}: {error:?}"
        );
    }
    recorder
        .wait_for(|event| event.fields.values().any(|value| value.contains("OOM")))
        .await;
}

/// A Cluster in which the slot of `lock:{a}` can start to migrate.
struct Migration {
    cluster: ClusterSet,
}

impl Migration {
    async fn begin(&self) -> &RedisServer {
        let from = self.cluster.owner_of(KEY).await;
        self.cluster
            .begin_move(slot_of(KEY), from, self.other_than(from))
            .await;
        from
    }

    async fn end(&self, from: &RedisServer) {
        let slot = slot_of(KEY);
        let to = self.other_than(from);
        self.cluster.move_keys(slot, from, to).await;
        self.cluster.end_move(slot, from, to).await;
    }

    fn other_than(&self, node: &RedisServer) -> &RedisServer {
        self.cluster
            .nodes()
            .iter()
            .find(|other| other.port() != node.port())
            .unwrap()
    }
}

/// Every kind of lock can be extended and released while its Cluster slot is migrating
/// (guarantee 3, guarantee 4).
#[tokio::test]
async fn release_succeeds_in_a_migrating_slot() {
    let migration = Migration {
        cluster: ClusterSet::start_small().await,
    };
    let locks = connect(&migration.cluster.url()).await;
    for mode in MODES {
        let guard = hold(request(&locks, mode)).await;
        let from = migration.begin().await;
        guard.extend(LONG).await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released, "{mode}");
        assert!(migration.cluster.keys("lock:*").await.is_empty(), "{mode}");
        migration.end(from).await;
    }
}

/// While the slot is migrating, the release hands the lock to the only waiter in the Redis queue,
/// which empties the queue. It may also add a queue entry for a waiter in the holder's process
/// (guarantee 3, guarantee 4).
#[tokio::test]
async fn handoff_succeeds_in_a_migrating_slot() {
    let migration = Migration {
        cluster: ClusterSet::start_small().await,
    };
    let one = connect(&migration.cluster.url()).await;
    let other = connect(&migration.cluster.url()).await;
    for has_local in [false, true] {
        let guard = hold(request(&one, "plain")).await;
        let mut waiters = tokio::task::JoinSet::new();
        waiters.spawn(enqueue(&other, migration.cluster.owner_of(KEY).await).await);
        if has_local {
            waiters.spawn(tokio::spawn(
                request(&one, "plain")
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release),
            ));
        }
        receive_notifications(&one).await;
        let from = migration.begin().await;
        assert_eq!(
            guard.release().await,
            ReleaseOutcome::Released,
            "{has_local}"
        );
        while let Some(waiter) = waiters.join_next().await {
            let guard = waiter.unwrap().unwrap().unwrap();
            assert!(guard.remaining() > TTL / 2);
            assert_eq!(
                guard.release().await,
                ReleaseOutcome::Released,
                "{has_local}"
            );
        }
        migration.end(from).await;
    }
}

/// Removing the only, expired holder from the sorted set would delete the key, and in a migrating
/// slot a missing key belongs to the importing node. Acquiring a permit must still succeed
/// (guarantee 9).
#[tokio::test]
async fn permit_replaces_expired_holder_in_a_migrating_slot() {
    let migration = Migration {
        cluster: ClusterSet::start_small().await,
    };
    let locks = connect(&migration.cluster.url()).await;
    let node = migration.cluster.owner_of(KEY).await;
    node.call::<()>(&["ZADD", KEY, "1", "expired"]).await;
    node.call::<()>(&["PEXPIRE", KEY, "60000"]).await;
    migration.begin().await;
    let guard = hold(request(&locks, "permits")).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// `PUBLISH` also counts pattern subscribers, so its reply does not prove that a waiter is alive
/// (guarantee 10).
#[tokio::test]
async fn dead_waiters_are_skipped_despite_pattern_subscriber() {
    let server = RedisServer::start().await;
    let mut observer = server.client().get_async_pubsub().await.unwrap();
    observer.psubscribe("*").await.unwrap();
    let proxy = Proxy::start(server.port());
    let one = connect(&server.url()).await;
    let other = connect(&proxy.url()).await;
    let guard = hold(request(&one, "plain")).await;
    for dead in 0..5 {
        server
            .call::<()>(&[
                "RPUSH",
                QUEUE,
                &format!("queue:0000000{dead}:1 99999999999999 dead-{dead} reserved exclusive 1"),
            ])
            .await;
    }
    let waiter = enqueue(&other, &server).await;
    // Add a waiter in the holder's process, so that the release checks the queue in Redis instead
    // of only deleting the key.
    let local = tokio::spawn(
        request(&one, "plain")
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    receive_notifications(&one).await;
    proxy.requests(Flow::Hold);
    let entry: String = server.call(&["LINDEX", QUEUE, "5"]).await;
    let monitor = Monitor::attach(&server);
    guard.release().await;
    let seen = monitor.settled().await;
    let reserved = seen
        .iter()
        .rfind(|command| command.is("SET") && command.args[1] == KEY)
        .unwrap();
    assert!(
        entry.ends_with(&reserved.args[2]),
        "the release reserved the lock for {}",
        reserved.args[2]
    );
    proxy.pass();
    local.abort();
    drop(local.await);
    waiter.await.unwrap().unwrap().release().await;
}

/// After a failover behind one address, the holder's existing connection leads to the demoted
/// primary, which lacks the key. The holder must extend and release on the new primary instead of
/// reporting a loss (guarantee 4, guarantee 9).
#[tokio::test]
async fn key_missing_on_a_demoted_primary_is_not_reported_as_a_lost_lease() {
    for mode in MODES {
        for extends in [true, false] {
            let old = RedisServer::start().await;
            let new = RedisServer::start().await;
            let proxy = Proxy::start(old.port());
            let guard = hold(request(&connect(&proxy.url()).await, mode)).await;
            let port = new.port().to_string();
            old.call::<()>(&[
                "MIGRATE",
                "127.0.0.1",
                &port,
                "",
                "0",
                "5000",
                "KEYS",
                KEY,
                "lock:{a}:b",
            ])
            .await;
            // The new primary rejects the replica's login, so the replica stays empty.
            old.config_set("masterauth", "wrong").await;
            old.call::<()>(&["REPLICAOF", "127.0.0.1", &port]).await;
            proxy.set_target(new.port());

            if extends {
                guard
                    .extend(LONG)
                    .await
                    .unwrap_or_else(|error| panic!("{mode}: {error}"));
                assert!(new.pttl(KEY).await > 500_000, "{mode}");
            }
            assert_ne!(guard.release().await, ReleaseOutcome::NotHeld, "{mode}");
            eventually("the primary has released the lock", PATIENCE, async || {
                !new.exists(KEY).await
            })
            .await;
        }
    }
}

/// The scripts must pass expiry times as strings, because Redis 7.2.0 to 7.2.4 pass a Lua number
/// such as 100000000 to a command as `1e+8`. They must also avoid `PXAT`, which Redis 6.0 lacks
/// (guarantee 1).
#[test]
fn lua_scripts_pass_expiry_times_as_strings() {
    let folder = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../lock-runtime/src/backend/redis/scripts"
    );
    let mut checked = 0;
    for file in std::fs::read_dir(folder).unwrap() {
        let script = std::fs::read_to_string(file.unwrap().path()).unwrap();
        assert!(!script.contains("'PXAT'"));
        for before in ["'PX', ", "'PEXPIRE', ", "'PEXPIREAT', "] {
            for rest in script.split(before).skip(1) {
                let expiry = if before == "'PX', " {
                    rest
                } else {
                    rest.split_once(", ").unwrap().1
                };
                let is_text = ["ms(", "ARGV[", "'", "ttl)"]
                    .iter()
                    .any(|form| expiry.starts_with(form));
                assert!(is_text, "{before}{}", rest.lines().next().unwrap());
                checked += 1;
            }
        }
    }
    assert!(checked > 10);
}

/// A release grants the lock to a waiter that is not polled until the new lease has expired.
/// `snapshot` must list that call as waiting, not as holding the lock (guarantee 4).
#[tokio::test]
async fn waiter_with_an_expired_grant_is_not_reported_as_a_holder() {
    let server = RedisServer::start().await;
    let one = connect(&server.url()).await;
    let other = connect(&server.url()).await;
    let guard = hold(request(&one, "plain")).await;
    let mut waiter = Box::pin(
        one.lock("{a}", Duration::from_millis(100))
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    assert!(waiter.as_mut().now_or_never().is_none());
    guard.release().await;
    eventually("the grant expires", PATIENCE, async || {
        !server.exists(KEY).await
    })
    .await;
    let _held = hold(request(&other, "plain")).await;
    assert!(waiter.as_mut().now_or_never().is_none());
    let snapshot = one.snapshot();
    assert_eq!((snapshot.held.len(), snapshot.waiting.len()), (0, 1));
}
