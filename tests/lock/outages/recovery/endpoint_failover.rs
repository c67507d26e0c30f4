//! Failover behind one address. The endpoint in the connection URL (a DNS name, a virtual IP
//! address or a managed service's address) moves to the promoted replica. The old primary becomes a
//! replica and keeps its client connections.

use std::time::{Duration, Instant};

use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, LockManagerBuilder, OnDrop, ReleaseOutcome,
    StoreErrorKind, redis_lock,
};
use tests::locks::hold;
use tests::managers::patient;
use tests::monitor::Monitor;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, acquire_order, is_tracking, lock_and_release};

struct Endpoint {
    old: RedisServer,
    new: RedisServer,
    name: Proxy,
    locks: LockManager,
}

impl Endpoint {
    async fn start() -> Self {
        Self::start_with(patient()).await
    }

    async fn start_with(builder: LockManagerBuilder) -> Self {
        let old = RedisServer::start().await;
        let new = RedisServer::start().await;
        replicate(&new, &old).await;
        let name = Proxy::start(old.port());
        let locks = builder.connect(&name.url()).await.unwrap();
        Self {
            old,
            new,
            name,
            locks,
        }
    }

    /// Waits until the replica has all keys, so that none is lost. Then promotes the replica,
    /// makes the proxy send new connections to the new primary, and demotes the old primary.
    async fn fail_over(&self) {
        eventually("the replica has all keys", PATIENCE, async || {
            self.old.keys("*").await == self.new.keys("*").await
        })
        .await;
        self.new.call::<()>(&["REPLICAOF", "NO", "ONE"]).await;
        // Switch first. A waiter that reconnected to the demoted primary would fail.
        self.name.set_target(self.new.port());
        replicate(&self.old, &self.new).await;
    }
}

async fn replicate(replica: &RedisServer, primary: &RedisServer) {
    replica
        .call::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])
        .await;
    primary
        .call::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])
        .await;
    replica
        .call::<()>(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()])
        .await;
    eventually("the replica is synchronized", PATIENCE, async || {
        let info: String = replica.call(&["INFO", "replication"]).await;
        info.contains("master_link_status:up")
    })
    .await;
}

/// When the demoted primary replies `READONLY`, the manager retries the acquisition on a new
/// connection, which reaches the new primary (guarantee 9).
#[tokio::test]
async fn acquisition_is_retried_on_the_new_primary() {
    let endpoint = Endpoint::start().await;
    lock_and_release(&endpoint.locks).await;
    endpoint.fail_over().await;
    let guard = acquire_order(&endpoint.locks)
        .await
        .expect("the endpoint leads to a primary");
    assert_eq!(endpoint.new.get(KEY).await.as_deref(), Some(guard.token()));
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// The demoted primary rejects both the `SET` (with `READONLY`) and the `WAIT` that follows it.
/// The manager must act on the `READONLY` error and retry on a new connection (guarantee 9,
/// guarantee 11).
#[tokio::test]
async fn acquisition_with_replica_acknowledgement_is_retried_on_the_new_primary() {
    let endpoint = Endpoint::start_with(patient().replicas(1).replicas_within(PATIENCE / 2)).await;
    lock_and_release(&endpoint.locks).await;
    endpoint.fail_over().await;
    for _ in 0..5 {
        let guard = acquire_order(&endpoint.locks)
            .await
            .expect("the endpoint leads to a primary with a replica");
        assert_eq!(endpoint.new.get(KEY).await.as_deref(), Some(guard.token()));
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// If the demoted primary rejects many pipelined acquisitions, the manager retries all of them
/// on the new primary (guarantee 9).
#[tokio::test]
async fn concurrent_acquisitions_are_retried_on_the_new_primary() {
    let endpoint = Endpoint::start().await;
    lock_and_release(&endpoint.locks).await;
    endpoint.fail_over().await;
    let calls = (0..64).map(|n| {
        tokio::spawn(
            endpoint
                .locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release),
        )
    });
    for call in calls.collect::<Vec<_>>() {
        let guard = call
            .await
            .unwrap()
            .expect("the endpoint leads to a primary");
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// A lock from before the failover is released on the new primary, whether or not the release
/// is awaited (guarantee 3).
#[tokio::test]
async fn release_after_a_failover_deletes_the_key_on_the_new_primary() {
    #[redis_lock(key = "job:1", ttl = "60s", release = background, manager = locks)]
    async fn job(locks: &LockManager, endpoint: &Endpoint) -> Result<(), LockError> {
        endpoint.fail_over().await;
        Ok(())
    }
    for how in ["awaited", "dropped", "background"] {
        let endpoint = Endpoint::start().await;
        if how == "background" {
            job(&endpoint.locks, &endpoint).await.unwrap();
        } else {
            let guard = acquire_order(&endpoint.locks).await.unwrap();
            endpoint.fail_over().await;
            if how == "awaited" {
                assert_eq!(guard.release().await, ReleaseOutcome::Released);
            } else {
                drop(guard);
            }
        }
        eventually(how, PATIENCE, async || {
            endpoint.new.keys("lock:*").await.is_empty()
        })
        .await;
    }
}

/// A lease with `renew` survives the failover. Renewals use the background thread's separate
/// connection, which must also move to the new primary (guarantee 9).
#[tokio::test]
async fn renewal_continues_on_the_new_primary() {
    let endpoint = Endpoint::start().await;
    // The ttl is long because the failover can take several seconds on a busy machine.
    let ttl = Duration::from_secs(12);
    let guard = hold(endpoint.locks.lock("order:1", ttl).renew()).await;
    endpoint
        .name
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    endpoint.fail_over().await;
    let monitor = Monitor::attach(&endpoint.new);
    for _ in 0..2 {
        let mut seen = false;
        monitor
            .wait_for(|command| {
                seen |= command.is("EVALSHA") || command.is("EVAL");
                seen && command.is("PEXPIRE")
            })
            .await;
        drop(monitor.take());
    }
    assert!(!guard.is_lost());
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// A call that started to wait on the old primary is woken when the key is deleted on the new
/// primary (guarantee 9).
#[tokio::test]
async fn waiter_acquires_the_lock_when_the_new_primary_deletes_the_key() {
    let endpoint = Endpoint::start().await;
    endpoint.old.set_px(KEY, "someone else", 60_000).await;
    let waiter = tokio::spawn(
        endpoint
            .locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    endpoint.name.wait_for_where(is_tracking).await;
    endpoint.fail_over().await;
    // Another call detects the failover, while the waiter still sleeps on the old connection.
    hold(endpoint.locks.lock("order:2", TTL))
        .await
        .release()
        .await;
    endpoint.new.del(KEY).await;
    let guard = tokio::time::timeout(PATIENCE / 2, waiter)
        .await
        .expect("the deletion wakes the waiter")
        .unwrap()
        .unwrap();
    assert_eq!(endpoint.new.get(KEY).await.as_deref(), Some(guard.token()));
}

/// A release on the new primary publishes a hand-off message, which replication delivers to a
/// waiter that is still connected to the old primary. The new primary sees no subscriber and
/// immediately withdraws the hand-off, so the waiter must not treat the message as a grant
/// (guarantee 1).
#[tokio::test]
async fn waiter_on_old_primary_ignores_a_withdrawn_handoff() {
    let endpoint = Endpoint::start().await;
    let holder = patient().connect(&endpoint.name.url()).await.unwrap();
    let held = acquire_order(&holder).await.unwrap();
    let waiter = tokio::spawn(
        endpoint
            .locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    let queue = "queue:{lock:order:1}";
    eventually("the waiter is queued", PATIENCE, async || {
        endpoint.old.exists(queue).await
    })
    .await;
    // Make a round trip on the holder's connection, so that the holder has received the
    // notification about the waiter.
    hold(holder.lock("order:2", TTL)).await.release().await;
    endpoint.fail_over().await;
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    let guard = waiter.await.unwrap().unwrap();
    assert_eq!(endpoint.new.get(KEY).await.as_deref(), Some(guard.token()));
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Asserts that the manager reconnects at a limited rate, however many calls there are.
#[track_caller]
fn assert_few_reconnects(name: &Proxy, before: u64, began: Instant) {
    let opened = u128::from(name.accepted() - before);
    let most = began.elapsed().as_millis() / 50 + 2;
    assert!(
        opened <= most,
        "{opened} connections in {:?}",
        began.elapsed()
    );
}

/// While the server keeps replying `READONLY`, every call reports that error, but the manager
/// does not open a new connection for every call (guarantee 4, guarantee 5).
#[tokio::test]
async fn repeated_readonly_errors_cause_few_reconnects() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.every(
        "SET",
        Fault::error("READONLY You can't write against a read only replica."),
    );
    let before = proxy.accepted();
    let began = Instant::now();
    for _ in 0..50 {
        let Some(cause) = acquire_order(&locks)
            .await
            .unwrap_err()
            .store_error()
            .cloned()
        else {
            panic!("not `Unavailable`")
        };
        assert!(cause.to_string().contains("READONLY"), "{cause}");
    }
    assert_few_reconnects(&proxy, before, began);
    proxy.clear_faults();
    lock_and_release(&locks).await;
}

/// If the connection URL keeps leading to a replica, the manager reconnects periodically to
/// check the server's role, not once for each call (guarantee 4, guarantee 5).
#[tokio::test]
async fn address_that_leads_to_a_replica_causes_few_reconnects() {
    let endpoint = Endpoint::start().await;
    lock_and_release(&endpoint.locks).await;
    endpoint.new.call::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    replicate(&endpoint.old, &endpoint.new).await;
    let before = endpoint.name.accepted();
    let began = Instant::now();
    for _ in 0..10 {
        let calls = (0..10).map(|n| {
            tokio::spawn(
                endpoint
                    .locks
                    .lock(Key::verbatim(format!("n:{n}")), TTL)
                    .acquire(OnDrop::Release),
            )
        });
        for call in calls.collect::<Vec<_>>() {
            let error = call.await.unwrap().expect_err("the server is a replica");
            assert!(error.to_string().contains("READONLY"), "{error}");
        }
    }
    assert_few_reconnects(&endpoint.name, before, began);
    endpoint.name.set_target(endpoint.new.port());
    lock_and_release(&endpoint.locks).await;
}

/// `connect` fails with an error that names the server and says that it is a replica
/// (guarantee 4).
#[tokio::test]
async fn connecting_to_a_replica_is_rejected() {
    let primary = RedisServer::start().await;
    let replica = RedisServer::start().await;
    replicate(&replica, &primary).await;
    let error = patient()
        .connect(&replica.url())
        .await
        .expect_err("a replica grants nothing");
    assert_eq!(error.kind(), LockErrorKind::Connect);
    let cause = error.store_error().expect("the cause is a store error");
    assert_eq!(cause.kind(), StoreErrorKind::Refused);
    for part in ["READONLY", "replica", &replica.port().to_string()] {
        assert!(cause.to_string().contains(part), "{cause}");
    }
}

/// The manager replaces a connection that keeps getting `LOADING`, because the host name in the
/// connection URL may lead to another server by now (guarantee 9).
#[tokio::test]
async fn persistent_loading_error_causes_a_reconnect() {
    let old = RedisServer::start().await;
    let new = RedisServer::start().await;
    let name = Proxy::start(old.port());
    let locks = patient().connect(&name.url()).await.unwrap();
    let loading = Proxy::start(new.port());
    name.set_target(loading.port());
    name.every_where(
        {
            let first = std::sync::OnceLock::new();
            move |command| {
                command.is("SET") && *first.get_or_init(|| command.connection) == command.connection
            }
        },
        Fault::error("LOADING Redis is loading the dataset in memory"),
    );
    eventually(
        "a new connection is opened",
        PATIENCE,
        async || match acquire_order(&locks).await {
            Ok(guard) => guard.release().await == ReleaseOutcome::Released,
            Err(error) => {
                assert!(error.to_string().contains("LOADING"), "{error}");
                false
            }
        },
    )
    .await;
}

/// A request is stuck on its way to the old primary, so it is resent on a spare connection, which
/// leads to the new primary. The demoted primary receives the original while the grant's reply is
/// in flight. The call must not be `Busy` because of its own token (guarantee 4).
#[tokio::test]
async fn request_resent_to_new_primary_is_granted() {
    let old = RedisServer::start().await;
    let new = RedisServer::start().await;
    new.load_scripts().await;
    let proxy = Proxy::start(old.port());
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(Duration::from_secs(9));
    let locks = builder.connect(&proxy.url()).await.unwrap();
    assert_eq!(
        hold(locks.lock("warm", TTL)).await.release().await,
        ReleaseOutcome::Released
    );
    proxy.next("SET", Fault::HoldRequest);
    // Delay the reply to the resent request by well under a third of the response timeout. A longer
    // delay would make the manager replace the spare connection as well.
    proxy.next_where(
        |command| command.is_script_on("lock:order:1"),
        Fault::DelayReply(Duration::from_secs(1)),
    );
    let call = tokio::spawn(locks.lock("order:1", TTL).acquire(OnDrop::Release));
    proxy.wait_for("SET").await;
    proxy.set_target(new.port());
    eventually("the resent request is executed", PATIENCE, async || {
        new.exists("lock:order:1").await
    })
    .await;
    old.call::<()>(&["REPLICAOF", "127.0.0.1", "1"]).await;
    proxy.release();
    let guard = call.await.unwrap().unwrap();
    assert_eq!(
        new.get("lock:order:1").await.as_deref(),
        Some(guard.token())
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}
