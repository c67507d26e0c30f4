//! A proxy that replies with an error to each command while its server is down. Such a reply does
//! not show whether the command was executed, so every call needs a cleanup, and that fails too.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop, redis};
use tests::cluster::{ClusterSet, key_in};
use tests::managers::{patient, patient_behind_a_proxy, patient_connection};
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

/// No key expires during a test.
const TTL: Duration = Duration::from_mins(10);
const CALLS: usize = 300;
const FAILURE: &str = "upstream failure";

/// The server executes the request, but the proxy reports a failure.
fn lost_reply() -> Fault {
    Fault::ReplaceReply(format!("-{FAILURE}\r\n").into_bytes())
}

/// Fails all lock commands. Acquisitions still set their keys, so that a missing cleanup shows.
fn begin_outage(proxy: &Proxy) {
    let has_ttl = |command: &Command| command.words().contains(&TTL.as_millis().to_string());
    proxy.every_where(has_ttl, lost_reply());
    proxy.every_where(Command::is_about_a_lock, Fault::error(FAILURE));
}

/// Makes 100 calls a second. Their keys are in the Cluster slot of `{tag}`.
async fn make_calls(locks: &LockManager, tag: &str) {
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    for call in 0..CALLS {
        ticks.tick().await;
        // A quorum grants the lock without its failing server.
        if let Ok(guard) = locks
            .lock(Key::verbatim(format!("{{{tag}}}:{call}")), TTL)
            .acquire(OnDrop::Release)
            .await
        {
            guard.release().await;
        }
    }
}

/// Guarantee 13, guarantee 3. A call itself sends `per_call` commands. All cleanups together must
/// send less than one more for each call.
async fn assert_cleanups_are_paced(
    locks: &LockManager,
    proxy: &Proxy,
    server: &RedisServer,
    per_call: usize,
) {
    begin_outage(proxy);
    drop(proxy.take_commands());
    make_calls(locks, "order").await;
    let commands = proxy.commands().len();
    assert!(
        commands < (per_call + 1) * CALLS,
        "{commands} commands for {CALLS} calls"
    );
    assert!(server.keys("lock:*").await.len() > CALLS / 2);

    proxy.clear_faults();
    eventually("the keys are cleaned up", PATIENCE, async || {
        server.keys("lock:*").await.is_empty()
    })
    .await;
    locks.shutdown(PATIENCE).await.unwrap();
}

#[tokio::test]
async fn outage_costs_few_commands_per_call_and_leaves_no_key() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    assert_cleanups_are_paced(&locks, &proxy, &server, 1).await;
}

#[tokio::test]
async fn outage_costs_few_commands_per_call_on_a_user_supplied_connection() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let connection = patient_connection(&redis::Client::open(proxy.url()).unwrap()).await;
    assert_cleanups_are_paced(&patient().build_on(connection), &proxy, &server, 1).await;
}

#[tokio::test]
async fn outage_of_a_quorum_server_costs_few_commands_per_call() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let locks = patient().connect(&url_through(&proxies)).await.unwrap();
    assert_cleanups_are_paced(&locks, &proxies[1], &quorum.servers()[1], 2).await;
}

/// Makes a call whose cleanup on this server succeeds only when it is retried. Behind the backlog of
/// another server, that retry would wait for much longer than `PATIENCE`.
async fn assert_retry_is_prompt(
    locks: &LockManager,
    name: &str,
    proxy: &Proxy,
    server: &RedisServer,
) {
    let key = format!("lock:{name}");
    proxy.next("SET", lost_reply());
    for _ in 0..3 {
        let key = key.clone();
        proxy.next_where(
            move |command| command.is_script_on(&key),
            Fault::error(FAILURE),
        );
    }
    assert!(
        locks
            .lock(Key::verbatim(name), TTL)
            .acquire(OnDrop::Release)
            .await
            .is_err()
    );
    eventually("the key is cleaned up", PATIENCE, async || {
        let commands = proxy.commands();
        let undos = commands.iter().filter(|command| command.is_script_on(&key));
        undos.count() > 3 && !server.exists(&key).await
    })
    .await;
}

/// Guarantee 3.
#[tokio::test]
async fn backlog_of_a_cluster_node_does_not_delay_the_cleanup_on_another() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let builder = patient().address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let name = key_in("order:", &(0..=100));
    let healthy = cluster.owner_of(&format!("lock:{name}")).await;
    let failing = cluster.owner_of("{a}").await;
    assert_ne!(failing.port(), healthy.port());

    begin_outage(proxies.for_node(failing));
    make_calls(&locks, "a").await;
    assert_retry_is_prompt(&locks, &name, proxies.for_node(healthy), healthy).await;

    proxies.for_node(failing).clear_faults();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(cluster.keys("lock:*").await, Vec::<String>::new());
}

/// Guarantee 3.
#[tokio::test]
async fn backlog_of_a_quorum_server_does_not_delay_the_cleanup_on_another() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let locks = patient().connect(&url_through(&proxies)).await.unwrap();

    begin_outage(&proxies[0]);
    make_calls(&locks, "a").await;
    assert_retry_is_prompt(&locks, "order:1", &proxies[2], &quorum.servers()[2]).await;

    proxies[0].clear_faults();
    locks.shutdown(PATIENCE).await.unwrap();
}

/// Guarantee 3: every other undo fails. Eight permits that return four times a second would need over a
/// minute for these keys.
#[tokio::test]
async fn keys_are_cleaned_up_promptly_if_only_some_undos_fail() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.every("SET", lost_reply());
    let undos = AtomicUsize::new(0);
    let fails = move |command: &Command| {
        let is_undo = command.is_about_a_lock() && !command.is("SET");
        is_undo && undos.fetch_add(1, Ordering::Relaxed).is_multiple_of(2)
    };
    proxy.every_where(fails, Fault::error(FAILURE));
    make_calls(&locks, "order").await;
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
}
