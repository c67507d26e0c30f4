//! A node of another Cluster takes a node's address, and the servers that must not be mistaken for one.

use std::time::{Duration, Instant};

use lock_runtime::{Key, LockManager, LockManagerBuilder, OnDrop, ReleaseOutcome};
use tests::cluster::{ClusterSet, Proxies, key_in, slot_of, start_single};
use tests::locks::{TTL, expect_busy, lock_exclusive};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::quorum::url_of;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually, free_port};

/// Returns a key of each of the three primaries.
fn keys() -> [String; 3] {
    [0..=5_000, 6_000..=10_000, 11_000..=16_000].map(|slots| key_in("k:", &slots))
}

/// Returns a builder for tests in which a call has to time out.
fn impatient() -> LockManagerBuilder {
    patient().response_timeout(Duration::from_secs(3))
}

async fn connect(builder: LockManagerBuilder, proxies: &Proxies) -> LockManager {
    let builder = builder.address_map(proxies.address_map());
    builder.connect(&proxies.url()).await.unwrap()
}

/// Gives a proxy's address to another server.
fn hand_over(address: &Proxy, to: &RedisServer) {
    address.set_target(to.port());
    address.cut();
}

fn asks_for_id(command: &Command) -> bool {
    command.words() == ["CLUSTER", "MYID"]
}

fn reply_with_id(id: &str) -> Fault {
    Fault::Reply(format!("${}\r\n{id}\r\n", id.len()).into_bytes())
}

async fn assert_granted_by(server: &RedisServer, locks: &LockManager, key: &str) {
    let guard = lock_exclusive(locks, key).await.unwrap();
    assert!(server.exists(guard.key()).await, "{key} is elsewhere");
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

async fn assert_served_by(cluster: &ClusterSet, locks: &LockManager) {
    for (node, key) in cluster.nodes().iter().zip(keys()) {
        assert_granted_by(node, locks, &key).await;
    }
}

async fn assert_unavailable(locks: &LockManager, key: &str, reason: &str) {
    let error = lock_exclusive(locks, key).await.unwrap_err();
    let has_reason = error.to_string().contains(reason);
    assert!(error.is_unavailable() && has_reason, "{error}");
}

/// Guarantee 1: a node restarts on another port while the process is idle.
#[tokio::test]
async fn held_locks_stay_exclusive_after_a_foreign_node_takes_the_port_of_a_moved_node() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), ClusterSet::start_small());
    let url = url_of("redis+cluster", [cluster.nodes()[0].port()]);
    let idle = patient().connect(&url).await.unwrap();
    let port = cluster.nodes()[2].port();
    cluster.move_node(&cluster.nodes()[2], free_port()).await;
    foreign.move_node(&foreign.nodes()[2], port).await;

    let holder = patient().connect(&url).await.unwrap();
    for key in keys().iter().rev() {
        let _held = lock_exclusive(&holder, key).await.unwrap();
        expect_busy(lock_exclusive(&idle, key).await);
    }
}

/// Guarantees 1 and 9: the address is taken while the map still names it. The URL lists that address,
/// and the foreign node replies faster than the others.
#[tokio::test]
async fn keys_are_unavailable_while_a_foreign_node_has_the_address_of_their_node() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    for (node, key) in cluster.nodes().iter().zip(keys()) {
        let proxies = cluster.proxies();
        let locks = connect(impatient(), &proxies).await;
        for proxy in proxies.all() {
            proxy.replies(Flow::Delay(Duration::from_millis(100)));
        }
        let address = proxies.for_node(node);
        address.replies(Flow::Pass);
        hand_over(address, &foreign);
        assert_unavailable(&locks, &key, "another cluster").await;
        // The foreign node keeps its connections, as when a host name is corrected.
        address.set_target(node.port());
        proxies.all().for_each(Proxy::pass);
        assert_served_by(&cluster, &locks).await;
    }
}

/// Guarantee 1: the connection that has fetched the map is the only evidence that ids are reliable.
#[tokio::test]
async fn foreign_node_is_rejected_by_a_new_process() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    let proxies = cluster.proxies();
    hand_over(proxies.for_node(&cluster.nodes()[2]), &foreign);
    let url = url_of("redis+cluster", [cluster.nodes()[0].port()]);
    let builder = impatient().address_map(proxies.address_map());
    let locks = builder.connect_lazy(&url).unwrap();
    assert_unavailable(&locks, &keys()[2], "another cluster").await;
}

/// Guarantee 1: a node that has just started reports its id only after it has loaded its data.
#[tokio::test]
async fn foreign_node_is_rejected_if_it_was_loading_during_the_handshake() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    let proxies = cluster.proxies();
    let locks = connect(impatient(), &proxies).await;
    let address = proxies.for_node(&cluster.nodes()[2]);
    address.every_where(asks_for_id, Fault::error("LOADING Redis is loading"));
    hand_over(address, &foreign);
    assert_unavailable(&locks, &keys()[2], "LOADING").await;
    address.clear_faults();
    assert_unavailable(&locks, &keys()[2], "another cluster").await;
}

/// Guarantee 1: no node of the Cluster is reachable, and only a foreign node could deliver a map.
#[tokio::test]
async fn foreign_map_is_ignored_unless_half_of_the_url_delivers_it() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    for listed in [1, 3] {
        let proxies = cluster.proxies();
        let url = url_of("redis+cluster", proxies.all().take(listed).map(Proxy::port));
        let builder = impatient().address_map(proxies.address_map());
        let locks = builder.connect(&url).await.unwrap();
        for proxy in proxies.all().take(2) {
            proxy.refuse_new_connections();
            proxy.cut();
        }
        hand_over(proxies.for_node(&cluster.nodes()[2]), &foreign);
        assert_unavailable(&locks, &keys()[2], "another cluster").await;
    }
}

/// Guarantee 13: rejected callers share one connection, instead of opening one for each attempt.
#[tokio::test]
async fn rejected_callers_do_not_flood_the_foreign_node_with_connections() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    let proxies = cluster.proxies();
    let locks = connect(impatient(), &proxies).await;
    let address = proxies.for_node(&cluster.nodes()[2]);
    hand_over(address, &foreign);
    let (began, before) = (Instant::now(), address.accepted());
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..50 {
        let (locks, key) = (locks.clone(), format!("{{lock:{}}}:{n}", keys()[2]));
        calls.spawn(async move { assert_unavailable(&locks, &key, "another cluster").await });
    }
    calls.join_all().await;
    let (opened, took) = (address.accepted() - before, began.elapsed());
    assert!(opened <= 10 * took.as_secs(), "{opened} in {took:?}");
}

/// Guarantee 9: a node is replaced by one with a new id at the same address.
#[tokio::test]
async fn first_call_succeeds_after_a_node_is_replaced_at_its_address() {
    let cluster = ClusterSet::start().await;
    let (old, proxies) = (&cluster.nodes()[2], cluster.proxies());
    let new = cluster.replica_of(old);
    // The successor is not in the first map, because it is nobody's replica then.
    new.call::<()>(&["CLUSTER", "RESET", "HARD"]).await;
    let (old_port, new_port, map) = (old.port(), new.port(), proxies.address_map());
    let builder = patient()
        .address_map(move |host, port| map(host, if port == new_port { old_port } else { port }));
    let locks = builder.connect(&proxies.url()).await.unwrap();

    let bus: Vec<String> = new.call(&["CONFIG", "GET", "cluster-port"]).await;
    let port = new_port.to_string();
    let mut meet = vec!["CLUSTER", "MEET", "127.0.0.1", &port];
    meet.extend(bus.get(1).map(String::as_str));
    old.call::<()>(&meet).await;
    let old_id: String = old.call(&["CLUSTER", "MYID"]).await;
    eventually("the successor has joined", PATIENCE * 3, async || {
        let replicate = ["CLUSTER", "REPLICATE", &old_id];
        new.try_call::<()>(&replicate).await.is_ok()
    })
    .await;
    cluster.fail_over_to(new).await;
    hand_over(proxies.for_node(old), new);
    assert_granted_by(new, &locks, &keys()[2]).await;
}

/// Guarantee 9: every node has a new id, and one of the two addresses in the URL is gone. The new
/// Cluster may also be one whose ids never agree.
#[tokio::test]
async fn first_call_succeeds_after_the_cluster_is_reinstalled() {
    let (old, new) = tokio::join!(ClusterSet::start_small(), ClusterSet::start_small());
    for invents_ids in [false, true] {
        let proxies = old.proxies();
        let ports = new.nodes().iter().map(RedisServer::port);
        let same_addresses: Vec<_> = ports.zip(proxies.all().map(Proxy::port)).collect();
        let map = proxies.address_map();
        let builder = patient().address_map(move |host, port| {
            let found = same_addresses.iter().find(|(node, _)| *node == port);
            map(host, found.map_or(port, |(_, address)| *address))
        });
        let retired = Proxy::start(old.nodes()[0].port());
        let listed = proxies.all().take(1).chain([&retired]).map(Proxy::port);
        let url = url_of("redis+cluster", listed);
        let locks = builder.connect(&url).await.unwrap();
        retired.refuse_new_connections();
        retired.cut();
        assert_served_by(&old, &locks).await;
        for (address, node) in proxies.all().zip(new.nodes()) {
            if invents_ids {
                address.every_where(asks_for_id, reply_with_id("proxy"));
            }
            hand_over(address, node);
        }
        assert_served_by(&new, &locks).await;
    }
}

/// Guarantee 9: the nodes have new ids and no slots until the Cluster is created again.
#[tokio::test]
async fn calls_with_wait_succeed_after_the_cluster_is_created_again() {
    let mut cluster = ClusterSet::start_small().await;
    let builder = patient().response_timeout(Duration::from_secs(1));
    let locks = builder.connect(&cluster.url()).await.unwrap();
    cluster.restart_without_configuration().await;
    let calls = keys().map(|key| {
        tokio::spawn(
            locks
                .lock(Key::verbatim(key), TTL)
                .wait(PATIENCE * 6)
                .acquire(OnDrop::Release),
        )
    });
    for _ in 0..2 {
        assert_unavailable(&locks, "other", "").await;
    }
    cluster.join().await;
    for call in calls {
        call.await.unwrap().unwrap().release().await;
    }
}

/// Guarantee 9: only one of the three addresses in the URL leads to the new Cluster.
#[tokio::test]
async fn reinstalled_cluster_is_accepted_later_if_few_addresses_remain() {
    let (old, new) = tokio::join!(ClusterSet::start_small(), start_single());
    let proxies = old.proxies();
    let locks = connect(impatient(), &proxies).await;
    for proxy in proxies.all().take(2) {
        proxy.refuse_new_connections();
        proxy.cut();
    }
    let began = Instant::now();
    hand_over(proxies.for_node(&old.nodes()[2]), &new);
    eventually("a call succeeds", PATIENCE * 3, async || {
        lock_exclusive(&locks, "a").await.is_ok()
    })
    .await;
    let took = began.elapsed();
    assert!(took >= Duration::from_secs(10), "accepted after {took:?}");
    assert_granted_by(&new, &locks, "b").await;
}

/// Guarantee 1: a foreign node takes the address of a primary to which a slot is migrating.
#[tokio::test]
async fn ask_redirect_is_not_followed_to_a_foreign_node_at_a_known_address() {
    let (cluster, foreign) = tokio::join!(ClusterSet::start_small(), start_single());
    let (proxies, nodes, key) = (cluster.proxies(), cluster.nodes(), &keys()[0]);
    let locks = connect(impatient(), &proxies).await;
    let slot = slot_of(&format!("lock:{key}"));
    let ask = Fault::error(&format!("ASK {slot} 127.0.0.1:{}", nodes[2].port()));
    let source = proxies.for_node(&nodes[0]);
    source.every_where(Command::is_about_a_lock, ask);
    hand_over(proxies.for_node(&nodes[2]), &foreign);
    let error = lock_exclusive(&locks, key).await.unwrap_err();
    assert!(error.is_unavailable(), "{error}");
    assert_eq!(foreign.keys("*").await, Vec::<String>::new());
}

/// Guarantee 9: a node that imports its first slot is not in the slot map yet.
#[tokio::test]
async fn ask_redirect_is_followed_to_a_node_with_an_unknown_id() {
    let (cluster, importing) = tokio::join!(ClusterSet::start_small(), start_single());
    let proxies = cluster.proxies();
    let locks = connect(patient(), &proxies).await;
    let ask = format!("ASK {} 127.0.0.1:{}", slot_of("lock:a"), importing.port());
    for proxy in proxies.all() {
        proxy.every_where(Command::is_about_a_lock, Fault::error(&ask));
    }
    assert_granted_by(&importing, &locks, "a").await;
}

/// Managed services and proxies may reject `CLUSTER MYID`, invent a reply, or forward it to any node.
#[tokio::test]
async fn cluster_is_used_if_its_node_ids_prove_nothing() {
    let cluster = ClusterSet::start_small().await;
    let first: String = cluster.nodes()[0].call(&["CLUSTER", "MYID"]).await;
    let denied = Fault::error("ERR unknown subcommand 'MYID'");
    for (honest_nodes, fault) in [
        (0, denied.clone()),
        (2, denied),
        (0, reply_with_id("proxy")),
        (0, reply_with_id(&first)),
    ] {
        let proxies = cluster.proxies();
        for proxy in proxies.all().skip(honest_nodes) {
            proxy.every_where(asks_for_id, fault.clone());
        }
        let locks = connect(patient(), &proxies).await;
        assert_served_by(&cluster, &locks).await;
        proxies.all().for_each(Proxy::cut);
        assert_served_by(&cluster, &locks).await;
    }
}

/// A serverless service announces one primary, and each connection may reach another of its proxies.
#[tokio::test]
async fn ids_are_not_checked_in_a_cluster_with_one_primary() {
    let (server, proxy) = tests::cluster::start_behind_a_proxy().await;
    let url = url_of("redis+cluster", [proxy.port()]);
    let locks = patient().connect(&url).await.unwrap();
    proxy.every_where(asks_for_id, reply_with_id("another proxy"));
    proxy.cut();
    assert_granted_by(&server, &locks, "a").await;
}
