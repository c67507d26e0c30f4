//! Which errors a waiter outlasts, and what its retries cost.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{Key, LockError, LockGuard, LockManager, LockRequest, OnDrop, StoreErrorKind};
use tests::cluster::{ClusterSet, slot_of, start_single};
use tests::events::{Event, Recorder};
use tests::locks::{TTL, expect_busy, lock_exclusive};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::{QuorumSet, url_of, url_through};
use tests::sentinels::start_with_replica;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually, free_port};
use tokio::task::JoinHandle;
use tokio::time::timeout;

type Waiter = JoinHandle<Result<LockGuard, LockError>>;

/// Gives `key` to another holder on these servers, and returns when `request` waits for it.
async fn spawn_waiter(
    servers: &[&RedisServer],
    locks: &LockManager,
    key: &str,
    request: LockRequest,
) -> Waiter {
    for server in servers {
        let key = format!("lock:{key}");
        server.set_px(&key, "another holder", 600_000).await;
    }
    let waiter = tokio::spawn(request.acquire(OnDrop::Release));
    tokio::task::yield_now().await;
    expect_busy(lock_exclusive(locks, key).await);
    waiter
}

async fn wait_forever(servers: &[&RedisServer], locks: &LockManager, key: &str) -> Waiter {
    let request = locks.lock(Key::verbatim(key), TTL).wait(Duration::MAX);
    spawn_waiter(servers, locks, key, request).await
}

async fn result_of(waiter: Waiter) -> Result<LockGuard, LockError> {
    let result = timeout(PATIENCE * 3, waiter).await;
    result.expect("the caller still waits").unwrap()
}

async fn wait_for_error(locks: &LockManager, key: &str) {
    eventually("the waiter has had an error", PATIENCE, async || {
        let error = lock_exclusive(locks, key).await.unwrap_err();
        error.is_unavailable()
    })
    .await;
}

fn fail_lock_commands(proxy: &Proxy, reply: &str) {
    proxy.every_where(Command::is_about_a_lock, Fault::error(reply));
}

/// Guarantee 9. A new call fails in every case.
#[tokio::test]
async fn waiter_outlasts_only_the_errors_of_a_restart_or_failover() {
    for (reply, outlasts) in [
        (
            "READONLY You can't write against a read only replica.",
            true,
        ),
        ("NOREPLICAS Not enough good replicas to write.", true),
        (
            "ERR Error running script: @user_script: 3: -NOREPLICAS Not enough",
            true,
        ),
        ("ERR Connection refused", true),
        ("no upstream host", true),
        ("OOM command not allowed", false),
        (
            "ERR Error running script: @user_script: 3: -OOM command not allowed",
            false,
        ),
        ("NOPERM this user has no permissions", false),
        (
            "ERR The user executing the script can't run this command",
            false,
        ),
        ("NOAUTH Authentication required.", false),
    ] {
        for count in [1, 3] {
            let set = QuorumSet::start(count).await;
            let (servers, proxies) = (Vec::from_iter(set.servers()), set.proxies());
            let url = match &proxies[..] {
                [proxy] => proxy.url(),
                all => url_through(all),
            };
            let locks = patient().connect(&url).await.unwrap();
            let waiter = wait_forever(&servers, &locks, "a").await;
            for proxy in &proxies {
                fail_lock_commands(proxy, reply);
            }
            proxies.iter().for_each(Proxy::cut);
            wait_for_error(&locks, "a").await;
            let new_call = tokio::spawn(
                locks
                    .lock("b", TTL)
                    .wait(Duration::MAX)
                    .acquire(OnDrop::Release),
            );
            assert!(result_of(new_call).await.unwrap_err().is_unavailable());
            if outlasts {
                for (server, proxy) in servers.iter().zip(&proxies) {
                    server.del("lock:a").await;
                    proxy.clear_faults();
                }
            }
            let result = result_of(waiter).await;
            assert_eq!(result.is_ok(), outlasts, "{reply}, {count}: {result:?}");
            proxies.iter().for_each(Proxy::clear_faults);
            drop(result);
            locks.shutdown(PATIENCE).await.unwrap();
        }
    }
}

#[tokio::test]
async fn waiter_outlasts_a_proxy_error_in_the_handshake_but_not_a_rejected_login() {
    for (command, reply, outlasts) in [
        ("AUTH", "upstream failure", true),
        ("WAIT", "upstream failure", true),
        ("AUTH", "WRONGPASS invalid username-password pair", false),
        ("AUTH", "ERR invalid password", false),
        ("AUTH", "DENIED Redis is running in protected mode", false),
    ] {
        let (server, _replica) = start_with_replica().await;
        let proxy = Proxy::start(server.port());
        let url = format!("redis://default:any@127.0.0.1:{}?protocol=2", proxy.port());
        let locks = patient().replicas(1).connect(&url).await.unwrap();
        let waiter = wait_forever(&[&server], &locks, "a").await;
        proxy.every(command, Fault::error(reply));
        proxy.cut();
        wait_for_error(&locks, "a").await;
        if outlasts {
            server.del("lock:a").await;
            proxy.clear_faults();
        }
        let result = result_of(waiter).await;
        assert_eq!(result.is_ok(), outlasts, "{command}, {reply}: {result:?}");
    }
}

/// Guarantee 9. A URL can have a password before its server does, as while a password is introduced.
#[tokio::test]
async fn waiter_outlasts_a_disconnect_in_the_handshake_if_the_server_needs_no_password() {
    for (user, query) in [("", ""), ("default", ""), ("default", "?protocol=2")] {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let url = format!("redis://{user}:any@127.0.0.1:{}{query}", proxy.port());
        let locks = patient().connect(&url).await.unwrap();
        let waiter = wait_forever(&[&server], &locks, "a").await;
        proxy.next("HELLO", Fault::CutRequest);
        proxy.cut();
        server.del("lock:a").await;
        let result = result_of(waiter).await;
        assert!(result.is_ok(), "{url}: {result:?}");
    }
}

/// A quorum tolerates one full server, wherever the URL lists it.
#[tokio::test]
async fn waiter_outlasts_the_restart_of_a_quorum_server_beside_a_full_one() {
    for full in 0..3 {
        let set = QuorumSet::start(3).await;
        let (servers, proxies) = (Vec::from_iter(set.servers()), set.proxies());
        let locks = patient().connect(&url_through(&proxies)).await.unwrap();
        let waiter = wait_forever(&servers, &locks, "a").await;
        let restarting = &proxies[(full + 1) % 3];
        fail_lock_commands(&proxies[full], "OOM command not allowed");
        fail_lock_commands(restarting, "LOADING Redis is loading");
        join_all(servers.iter().map(|server| server.flush())).await;
        wait_for_error(&locks, "a").await;
        restarting.clear_faults();
        result_of(waiter).await.unwrap().release().await;
    }
}

#[tokio::test]
async fn waiter_outlasts_a_slot_without_an_owner() {
    let node = start_single().await;
    let url = url_of("redis+cluster", [node.port()]);
    let builder = patient().response_timeout(Duration::from_secs(2));
    let locks = builder.connect(&url).await.unwrap();
    let waiter = wait_forever(&[&node], &locks, "a").await;
    let slot = slot_of("lock:a").to_string();
    node.call::<()>(&["CLUSTER", "DELSLOTS", &slot]).await;
    node.flush().await;
    eventually("the slot map has a gap", PATIENCE * 3, async || {
        let error = lock_exclusive(&locks, "a").await.unwrap_err();
        error.to_string().contains("no node serves the slot")
    })
    .await;
    node.call::<()>(&["CLUSTER", "ADDSLOTS", &slot]).await;
    result_of(waiter).await.unwrap().release().await;
}

#[tokio::test]
async fn waiter_on_a_user_supplied_cluster_connection_outlasts_a_restart() {
    let cluster = ClusterSet::start_small().await;
    let client = redis::cluster::ClusterClient::builder([cluster.nodes()[0].url()]);
    let client = client.connection_timeout(PATIENCE).retries(0).build();
    let locks = patient().build_on(client.unwrap().get_async_connection().await.unwrap());
    let waiter = wait_forever(&[cluster.owner_of("lock:a").await], &locks, "a").await;
    join_all(cluster.nodes().iter().map(RedisServer::kill)).await;
    eventually(
        "the client has no connection left",
        PATIENCE * 3,
        async || {
            let error = lock_exclusive(&locks, "a").await.unwrap_err();
            error.to_string().contains("ClusterConnectionNotFound")
        },
    )
    .await;
    join_all(cluster.nodes().iter().map(RedisServer::restart)).await;
    result_of(waiter).await.unwrap().release().await;
}

/// Spawns a waiter for each kind of lock.
async fn wait_in_every_mode(
    server: &RedisServer,
    locks: &LockManager,
    wait: Duration,
) -> Vec<Waiter> {
    let mut waiters = Vec::new();
    for (key, request) in [
        ("a", locks.lock("a", TTL)),
        ("b", locks.lock("b", TTL).fenced()),
        ("c", locks.lock("c", TTL).shared()),
        ("d", locks.lock("d", TTL).permits(1)),
        ("e", locks.lock_all(["e", "e2"], TTL)),
        ("f", locks.lock_all(["f", "f2"], TTL).shared()),
    ] {
        waiters.push(spawn_waiter(&[server], locks, key, request.wait(wait)).await);
    }
    waiters
}

/// Guarantees 11 and 12: each retry finds its own token, which no replica has acknowledged.
#[tokio::test]
async fn retry_after_not_replicated_needs_a_new_acknowledgement_and_has_a_full_ttl() {
    for query in ["", "?protocol=2"] {
        let (primary, replica) = start_with_replica().await;
        let url = primary.url() + query;
        let locks = patient().replicas(1).connect(&url).await.unwrap();
        let waiters = wait_in_every_mode(&primary, &locks, Duration::MAX).await;
        // A paused replica stays connected, so it would satisfy a `WAIT` that follows no write.
        replica.pause();
        primary.flush().await;
        for key in ["a", "b", "c", "d", "e", "f"] {
            let (key, mut least) = (format!("lock:{key}"), i64::MAX);
            eventually("a retry sets the ttl again", PATIENCE * 3, async || {
                let left = primary.pttl(&key).await;
                least = if left > 0 { least.min(left) } else { least };
                left - 400 > least
            })
            .await;
        }
        assert!(!waiters.iter().any(Waiter::is_finished));
        replica.resume();
        for waiter in waiters {
            let guard = result_of(waiter).await.unwrap();
            let stored = replica.pttl(guard.key()).await.try_into().unwrap();
            assert!(Duration::from_millis(stored) >= guard.remaining());
            guard.release().await;
        }
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(primary.keys("lock:*").await, Vec::<String>::new());
    }
}

/// Guarantees 3 and 4.
#[tokio::test]
async fn waiter_fails_at_the_end_of_its_wait_and_leaves_no_key_if_the_replica_never_returns() {
    let (primary, replica) = start_with_replica().await;
    let locks = patient().replicas(1).connect(&primary.url()).await.unwrap();
    let began = Instant::now();
    let waiters = wait_in_every_mode(&primary, &locks, PATIENCE).await;
    replica.kill().await;
    primary.flush().await;
    for waiter in waiters {
        let error = result_of(waiter).await.unwrap_err();
        assert!(error.is_unavailable() && began.elapsed() >= PATIENCE);
        let kind = error.store_error().unwrap().kind();
        assert_eq!(kind, StoreErrorKind::NotReplicated);
    }
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(primary.keys("lock:*").await, Vec::<String>::new());
}

/// Guarantees 3 and 13: Redis executes every request, but the proxy reports a failure.
#[tokio::test]
async fn two_hours_of_proxy_errors_need_one_undo() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let builder = patient().response_timeout(Duration::from_secs(1_000_000));
    let url = proxy.url() + "?protocol=2";
    let locks = builder.connect(&url).await.unwrap();
    let waiter = wait_forever(&[&server], &locks, "a").await;
    let failure = Fault::ReplaceReply(b"-ERR Connection timed out\r\n".into());
    proxy.every_where(Command::is_about_a_lock, failure);
    wait_for_error(&locks, "a").await;
    server.del("lock:a").await;

    // While a blocking task runs, tokio does not advance a paused clock by itself.
    let (_keep_blocking, blocked) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || blocked.recv());
    tokio::time::pause();
    let mut requests = 0;
    while requests < 2 * 3_600 {
        assert!(!waiter.is_finished());
        tokio::time::advance(Duration::from_secs(1)).await;
        clock::sleep(Duration::from_micros(100)).await;
        requests += proxy.take_commands().len();
    }
    assert!(server.exists("lock:a").await);
    waiter.abort();
    proxy.clear_faults();
    tokio::time::resume();
    locks.shutdown(PATIENCE).await.unwrap();
    assert!(!server.exists("lock:a").await);
    let ttl = TTL.as_millis().to_string();
    let is_undo = |command: &Command| command.is_about_a_lock() && !command.words().contains(&ttl);
    assert_eq!(proxy.commands().into_iter().filter(is_undo).count(), 1);
}

/// Guarantee 13: the waiters share their attempts to connect, and one warning.
#[tokio::test]
async fn waiters_beside_a_permanent_replica_warn_once_and_open_few_connections() {
    let (events, _installed) = Recorder::install();
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    for key in (0..50).map(|key: u32| key.to_string()) {
        let request = locks.lock(Key::verbatim(&*key), TTL).wait(Duration::MAX);
        drop(spawn_waiter(&[&server], &locks, &key, request).await);
    }
    let (began, before) = (Instant::now(), proxy.accepted());
    let port = free_port().to_string();
    server.call::<()>(&["REPLICAOF", "127.0.0.1", &port]).await;
    proxy.cut();
    let is_warning = |event: &Event| event.field("outcome") == "not_reached";
    let warning = events.wait_for_within(PATIENCE * 3, is_warning).await;
    assert!(warning.field("error").contains("READONLY"), "{warning}");
    let opened = proxy.accepted() - before;
    assert!(opened <= 12 * began.elapsed().as_secs(), "{opened}");

    let has_retried = async || proxy.accepted() > before + opened + 10;
    eventually("the other waiters retry", PATIENCE, has_retried).await;
    assert_eq!(events.events().into_iter().filter(is_warning).count(), 1);
    assert_eq!(locks.snapshot().waiting.len(), 50);
}

#[tokio::test(start_paused = true)]
async fn warning_needs_ten_seconds_of_errors_in_a_row() {
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    faults.give_to("a", "another holder", TTL);
    tokio::spawn(
        locks
            .lock("a", TTL)
            .wait(Duration::MAX)
            .acquire(OnDrop::Release),
    );
    for (seconds, warnings) in [(9, 0), (9, 0), (12, 1), (120, 3)] {
        // The waiter retries when this key expires.
        faults.give_to("a", "another holder", Duration::from_secs(2));
        tokio::time::sleep(Duration::from_millis(1_900)).await;
        faults.go_down();
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        faults.recover();
        let events = events.events().into_iter();
        let logged = events.filter(|event| event.field("outcome") == "not_reached");
        assert_eq!(logged.count(), warnings, "after {seconds} s");
    }
}
