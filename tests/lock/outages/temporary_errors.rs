//! Temporary server errors such as `LOADING` and `BUSY`: the manager retries, and does not treat
//! them as permanent (guarantee 9).

use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind};
use tests::cluster::{ClusterSet, key_in};
use tests::locks::hold;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::{Fault, Flow, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::sentinels::{ScriptedSentinel, SentinelSet, url_of_scripted};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);
const LOADING: &str = "LOADING Redis is loading the dataset in memory";
const BUSY: &str =
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

#[tokio::test]
async fn call_with_the_wait_option_retries_after_loading_and_busy_replies() {
    for reply in [LOADING, BUSY] {
        let (_server, proxy, locks) = patient_behind_a_proxy().await;
        for _ in 0..4 {
            proxy.next("SET", Fault::error(reply));
        }
        assert!(
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_unavailable()
        );
        let guard = hold(locks.lock("order:1", TTL).wait(TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

#[tokio::test]
async fn existing_waiter_survives_a_server_restart_but_a_new_call_fails_immediately() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server
        .set_px("lock:order:1", "another holder", 60_000)
        .await;
    let waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    eventually("the caller waits", PATIENCE, async || {
        server.exists("queue:{lock:order:1}").await
    })
    .await;
    server.kill().await;
    eventually(
        "the waiter has found the server down",
        PATIENCE,
        async || {
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_unavailable()
        },
    )
    .await;

    let new_call = tokio::time::timeout(
        PATIENCE,
        locks
            .lock("order:2", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    let error = new_call
        .await
        .expect("a new call does not wait")
        .unwrap_err();
    assert_eq!(
        error.store_error().unwrap().kind(),
        StoreErrorKind::Connection
    );

    server.restart().await;
    assert_eq!(
        waiter.await.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
}

/// With `cluster-allow-reads-when-down yes`, an isolated primary rejects scripts with `ERR` instead
/// of `CLUSTERDOWN`.
#[tokio::test]
async fn script_rejected_by_an_isolated_primary_is_retried_on_the_new_primary() {
    let cluster = ClusterSet::start().await;
    let proxies = cluster.proxies();
    let locks = patient()
        .address_map(proxies.address_map())
        .connect(&proxies.url())
        .await
        .unwrap();
    let old = &cluster.nodes()[0];
    let reply = "ERR Script attempted to execute a write command while the cluster is down and readonly script: 1a2b";
    proxies.for_node(old).every("EVALSHA", Fault::error(reply));
    cluster.fail_over_to(cluster.replica_of(old)).await;
    let guard = hold(
        locks
            .lock(Key::verbatim(key_in("a:", &(0..=5_000))), TTL)
            .fenced(),
    )
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn connecting_to_a_quorum_succeeds_if_one_server_replies_busy_to_select() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    proxies[0].every("SELECT", Fault::error(BUSY));
    let locks = patient()
        .connect(&format!("{}/2", url_through(&proxies)))
        .await
        .unwrap();
    assert_eq!(
        hold(locks.lock("order:1", TTL)).await.release().await,
        ReleaseOutcome::Released
    );

    let error = patient()
        .connect(&format!("{}/2", proxies[0].url()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("BUSY Redis is busy"), "{error}");
}

#[tokio::test]
async fn waiter_retries_if_a_sentinel_managed_primary_replies_busy_to_the_handshake() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let sentinels = [ScriptedSentinel::start(proxy.port()).await];
    let builder = patient().response_timeout(Duration::from_secs(1));
    let locks = builder
        .connect(&format!("{}/2", url_of_scripted(&sentinels)))
        .await
        .unwrap();
    // One attempt to discover the primary makes several handshakes. Reject more than that, so that
    // the whole attempt fails and the call has to retry.
    for _ in 0..12 {
        proxy.next("SELECT", Fault::error(BUSY));
    }
    proxy.cut();
    hold(locks.lock("order:1", TTL).wait(TTL))
        .await
        .release()
        .await;
}

#[tokio::test]
async fn long_connect_timeout_allows_connecting_to_a_high_latency_sentinel() {
    let set = SentinelSet::start().await;
    let proxy = Proxy::start(set.sentinels()[0].port());
    proxy.replies(Flow::Delay(Duration::from_millis(400)));
    let url = format!(
        "redis+sentinel://127.0.0.1:{}/{}",
        proxy.port(),
        tests::sentinels::NAME
    );
    LockManager::builder()
        .connect_timeout(PATIENCE)
        .connect(&url)
        .await
        .unwrap();
}

#[tokio::test]
async fn native_release_option_stays_enabled_after_delex_is_temporarily_rejected() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient()
        .native_release(true)
        .connect(&proxy.url())
        .await
        .unwrap();
    proxy.every(
        "DELEX",
        Fault::error("NOREPLICAS Not enough good replicas to write."),
    );
    for _ in 0..2 {
        assert_eq!(
            hold(locks.lock("order:1", TTL)).await.release().await,
            ReleaseOutcome::Released
        );
    }
    assert_eq!(
        proxy
            .commands()
            .iter()
            .filter(|command| command.is("DELEX"))
            .count(),
        2
    );
}
