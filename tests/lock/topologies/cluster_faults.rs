//! Faults in a Redis Cluster: nodes that hang, load their data or reject commands, dropped
//! connections, unassigned slots, and replies that are lost during a migration.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockErrorKind, LockManager, LockManagerBuilder, OnDrop, ReleaseOutcome};
use tests::cluster::{ClusterSet, Proxies, key_in, slot_of, start_behind_a_proxy, start_single};
use tests::locks::hold;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use crate::cluster::acquire_renewed_batch;

const TTL: Duration = Duration::from_secs(30);

/// Returns a builder with timeouts that are long enough for a heavily loaded test machine. The
/// connect timeout is longer than the response timeout, as it is by default.
fn builder() -> LockManagerBuilder {
    LockManager::builder()
        .response_timeout(Duration::from_secs(3))
        .connect_timeout(PATIENCE)
}

async fn connect_through(proxies: &Proxies) -> LockManager {
    builder()
        .address_map(proxies.address_map())
        .connect(&proxies.url())
        .await
        .unwrap()
}

/// Returns the ids of the managers' connections to a node.
async fn clients(node: &RedisServer) -> BTreeSet<u64> {
    node.clients()
        .await
        .iter()
        .map(|client| client.field("id").parse().unwrap())
        .collect()
}

async fn try_lock_and_release(locks: &LockManager, key: &str) -> bool {
    match locks
        .lock(Key::verbatim(key), TTL)
        .acquire(OnDrop::Release)
        .await
    {
        Ok(guard) => guard.release().await == ReleaseOutcome::Released,
        Err(error) => {
            assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
            false
        }
    }
}

/// A node that never replies again affects only its own slots, and only until its replica is
/// promoted. Leases on that node are then renewed on the promoted replica (guarantee 9,
/// guarantee 5).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_move_from_an_unresponsive_node_to_its_promoted_replica() {
    // If `cluster-require-full-coverage` were on, every node would reject all commands until the
    // promotion.
    let cluster = ClusterSet::start_with(true, &["--cluster-require-full-coverage", "no"]).await;
    // Delay the failure detection, so that two calls can fail before the promotion.
    for node in cluster.nodes() {
        node.config_set("cluster-node-timeout", "4000").await;
    }
    let builder = builder().response_timeout(Duration::from_secs(2));
    let locks = builder.connect(&cluster.url()).await.unwrap();
    let [unresponsive, healthy, _] = &cluster.nodes()[..3] else {
        panic!("there are six nodes")
    };
    let affected = key_in("a:", &(0..=5_000));
    let other = key_in("b:", &(6_000..=10_000));
    let renewed = hold(
        locks
            .lock(Key::verbatim(key_in("r:", &(0..=5_000))), TTL)
            .renew(),
    )
    .await;
    eventually("the replica has the key", PATIENCE, async || {
        cluster
            .replica_of(unresponsive)
            .call::<usize>(&["DBSIZE"])
            .await
            == 1
    })
    .await;
    assert!(try_lock_and_release(&locks, &other).await);
    let before = clients(healthy).await;
    assert!(!before.is_empty(), "the manager is connected");

    unresponsive.pause();
    let mut errors = Vec::new();
    eventually(
        "the paused node's slots are served again",
        PATIENCE * 3,
        async || {
            assert!(
                try_lock_and_release(&locks, &other).await,
                "this key is on a healthy node"
            );
            let rejection = locks
                .lock(Key::verbatim(&affected), TTL)
                .acquire(OnDrop::Release)
                .await
                .err();
            errors.extend(rejection.as_ref().map(ToString::to_string));
            rejection.is_none()
        },
    )
    .await;
    assert!(!errors.is_empty(), "calls should fail before the promotion");
    // Skip the first error: that call used an existing connection, so its error need not name the
    // node.
    for rejection in errors.iter().skip(1) {
        let names_node = rejection.contains(&format!("127.0.0.1:{}", unresponsive.port()));
        assert!(names_node, "the error should name the node: {rejection}");
    }
    let after = clients(healthy).await;
    assert!(
        before.is_subset(&after),
        "a healthy connection was closed: {before:?}, {after:?}"
    );
    eventually(
        "the lease is renewed at the new owner",
        PATIENCE,
        async || renewed.remaining() > TTL * 5 / 6,
    )
    .await;
    assert_eq!(renewed.release().await, ReleaseOutcome::Released);
}

/// A renewal that gets no reply from one node does not delay the renewal of a shorter lease on
/// another node (guarantee 1).
#[tokio::test]
async fn unresponsive_node_does_not_delay_renewals_on_healthy_nodes() {
    // The manager groups renewals by node and by ttl range, and keeps one batch in flight per
    // group. Both ttls below are in the range from 4,096 to 16,383 ms, so the two leases are in
    // different groups only because they are on different nodes.
    let long = Duration::from_secs(16);
    let short = Duration::from_millis(4_200);
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let builder = tests::managers::patient().address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let unresponsive = proxies.for_node(&cluster.nodes()[0]);
    let first = hold(
        locks
            .lock(Key::verbatim(key_in("a:", &(0..=5_000))), long)
            .renew(),
    )
    .await;
    let key = first.key().to_owned();
    unresponsive.every_where(
        move |command| command.is_script_on(&key),
        Fault::SwallowReply,
    );
    unresponsive
        .wait_for_where(|command| command.is_script_on(first.key()))
        .await;
    unresponsive.black_hole();
    let guard = hold(
        locks
            .lock(Key::verbatim(key_in("b:", &(6_000..=10_000))), short)
            .renew(),
    )
    .await;
    // Only a renewal sent from now on can move the lease's local deadline past `until`.
    let until = Instant::now() + short;
    eventually("the lease is renewed", PATIENCE, async || {
        assert!(
            !guard.is_lost(),
            "the renewal waited for the unresponsive node"
        );
        Instant::now() + guard.remaining() > until
    })
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// After a failover, all leases of the old node are renewed on the new one in one pipeline, not one
/// by one (guarantee 9, guarantee 11).
#[tokio::test]
async fn renewals_are_sent_to_the_new_primary_in_one_pipeline_after_failover() {
    const LEASES: usize = 40;
    let cluster = ClusterSet::start().await;
    let proxies = cluster.proxies();
    let builder = builder()
        .response_timeout(PATIENCE)
        .address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let old = &cluster.nodes()[0];
    let new = cluster.replica_of(old);
    old.load_scripts().await;
    new.load_scripts().await;
    let keys = (0..LEASES).map(|n| key_in(&format!("{n}:"), &(0..=5_000)));
    let guards = acquire_renewed_batch(&locks, keys.collect(), TTL / 3).await;
    let renewals = |node| {
        let commands = proxies.for_node(node).commands();
        commands
            .into_iter()
            .filter(|command| command.is("EVALSHA"))
            .collect::<Vec<_>>()
    };
    cluster.fail_over_to(new).await;
    proxies.for_node(old).take_commands();
    // The proxy holds back the replies, so every renewal that reaches the new primary was sent
    // without waiting for the reply to an earlier one.
    proxies.for_node(new).every("EVALSHA", Fault::HoldReply);
    eventually(
        "all leases are renewed at the new owner",
        PATIENCE,
        async || renewals(new).len() >= LEASES,
    )
    .await;
    // Check only the first `LEASES` renewals. Later ones may be duplicates that the manager resent
    // on a spare connection.
    let first = renewals(new).into_iter().take(LEASES);
    let connections: BTreeSet<_> = first.map(|command| command.connection).collect();
    assert_eq!(connections.len(), 1);
    assert!(
        renewals(old).len() <= LEASES,
        "the old primary received a renewal twice"
    );
    proxies.for_node(new).pass();
    for guard in guards {
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// With replica acknowledgement enabled, renewals move to the new primary after a failover,
/// although the demoted primary rejects `WAIT` (guarantee 9, guarantee 11).
#[tokio::test]
async fn renewals_with_replica_acknowledgement_move_to_the_new_primary() {
    let cluster = ClusterSet::start().await;
    let builder = builder()
        .response_timeout(PATIENCE)
        .replicas(1)
        .replicas_within(PATIENCE / 2);
    let locks = builder.connect(&cluster.url()).await.unwrap();
    let old = &cluster.nodes()[0];
    let guard = hold(
        locks
            .lock(Key::verbatim(key_in("r:", &(0..=5_000))), TTL)
            .renew(),
    )
    .await;
    cluster.fail_over_to(cluster.replica_of(old)).await;
    // Only a renewal sent from now on can move the lease's local deadline past `until`.
    let until = Instant::now() + TTL;
    eventually("the lease is renewed", PATIENCE * 3, async || {
        assert!(!guard.is_lost(), "no renewal found the new primary");
        Instant::now() + guard.remaining() > until
    })
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// A replaced node that is partitioned from the cluster, but not from clients, still claims to own
/// its slots. The manager must not trust it (guarantee 9).
#[tokio::test]
async fn stale_slot_map_of_partitioned_node_is_ignored() {
    let cluster = ClusterSet::start().await;
    let proxies = cluster.proxies();
    let old = &cluster.nodes()[0];
    let affected = key_in("a:", &(0..=5_000));
    let keys = [
        affected.clone(),
        key_in("b:", &(6_000..=10_000)),
        key_in("c:", &(11_000..=16_000)),
    ];
    let mut managers = Vec::new();
    for _ in 0..8 {
        let address_map = proxies.address_map();
        let builder = tests::managers::patient();
        managers.push(
            builder
                .address_map(address_map)
                .connect(&proxies.url())
                .await
                .unwrap(),
        );
        // Lock a key on each primary, so that the manager opens a connection to all three.
        for key in &keys {
            assert!(try_lock_and_release(managers.last().unwrap(), key).await);
        }
    }
    let ports = cluster.nodes().iter().map(RedisServer::port).take(3);
    let slots = ports
        .zip([0..5_461, 5_461..10_923, 10_923..16_384])
        .map(|(port, slots)| {
            format!(
                "*3\r\n:{}\r\n:{}\r\n*2\r\n$9\r\n127.0.0.1\r\n:{port}\r\n",
                slots.start,
                slots.end - 1
            )
        });
    let map = format!("*3\r\n{}", slots.collect::<String>());
    cluster.fail_over_to(cluster.replica_of(old)).await;
    proxies
        .for_node(old)
        .every("CLUSTER", Fault::Reply(map.into_bytes()));
    for name in ["SET", "EVAL", "EVALSHA"] {
        proxies
            .for_node(old)
            .every(name, Fault::error("CLUSTERDOWN The cluster is down"));
    }
    for locks in &managers {
        assert!(
            try_lock_and_release(locks, &affected).await,
            "the manager used the partitioned node's slot map"
        );
    }
}

/// Idle connections that a firewall has dropped are replaced, and no call fails (guarantee 5,
/// guarantee 9).
#[tokio::test]
async fn idle_connections_dropped_by_a_firewall_are_replaced() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let locks = connect_through(&proxies).await;
    let keys = [0, 6_000, 12_000].map(|first| key_in("i:", &(first..=first + 4_000)));
    for key in &keys {
        assert!(try_lock_and_release(&locks, key).await);
    }
    proxies
        .all()
        .for_each(tests::proxy::Proxy::black_hole_existing);
    for key in &keys {
        let guard = locks
            .lock(Key::verbatim(key), TTL)
            .acquire(OnDrop::Release)
            .await
            .expect("every node is healthy");
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// If a node keeps replying `LOADING`, calls and renewals move to its replica once that replica is
/// promoted (guarantee 9).
#[tokio::test]
async fn calls_move_from_a_loading_node_to_its_promoted_replica() {
    let cluster = ClusterSet::start().await;
    let proxies = cluster.proxies();
    let locks = connect_through(&proxies).await;
    let loading = &cluster.nodes()[0];
    let key = key_in("a:", &(0..=5_000));
    let renewed = hold(
        locks
            .lock(Key::verbatim(key_in("r:", &(0..=5_000))), TTL / 2)
            .renew(),
    )
    .await;
    let is_data_command =
        |command: &Command| !["HELLO", "CLIENT"].iter().any(|name| command.is(name));
    let reply = Fault::error("LOADING Redis is loading the dataset in memory");
    proxies
        .for_node(loading)
        .every_where(is_data_command, reply);
    let error = locks
        .lock(Key::verbatim(&key), TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        error.is_unavailable() && error.to_string().contains("LOADING"),
        "{error}"
    );
    cluster.fail_over_to(cluster.replica_of(loading)).await;
    eventually(
        "a call reaches the promoted replica",
        PATIENCE,
        async || try_lock_and_release(&locks, &key).await,
    )
    .await;
    // Only a renewal sent from now on can move the lease's local deadline past `until`.
    let until = Instant::now() + TTL / 2;
    eventually("the lease is renewed", PATIENCE, async || {
        Instant::now() + renewed.remaining() > until
    })
    .await;
    assert_eq!(renewed.release().await, ReleaseOutcome::Released);
}

/// A request that a node rejects with a temporary error is retried, and the call succeeds
/// (guarantee 9).
#[tokio::test]
async fn temporary_cluster_errors_are_retried() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    // The test counts commands, so a busy machine must not cause a resend on a spare connection.
    let builder = tests::managers::patient().address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let node = &cluster.nodes()[0];
    let key = key_in("a:", &(0..=5_000));
    for rejection in [
        "CLUSTERDOWN The cluster is down",
        "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        "READONLY You can't write against a read only replica.",
        "TRYAGAIN Multiple keys request during rehashing of slot",
        "LOADING Redis is loading the dataset in memory",
    ] {
        let proxy = proxies.for_node(node);
        proxy.take_commands();
        proxy.next("SET", Fault::error(rejection));
        let guard = locks
            .lock(Key::verbatim(&key), TTL)
            .renew()
            .acquire(OnDrop::Release)
            .await
            .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(
            proxy
                .commands()
                .iter()
                .filter(|command| command.is("SET"))
                .count(),
            2,
            "{rejection}"
        );
        let name = guard.key().to_owned();
        proxy.next_where(
            move |command| command.is_script_on(&name),
            Fault::error(rejection),
        );
        assert!(guard.extend(TTL * 2).await.is_ok(), "{rejection}");
        let name = guard.key().to_owned();
        proxy.next_where(
            move |command| command.is_script_on(&name),
            Fault::error(rejection),
        );
        assert_eq!(
            guard.release().await,
            ReleaseOutcome::Released,
            "{rejection}"
        );
    }
    assert_eq!(cluster.keys("*").await, Vec::<String>::new());
}

/// An unassigned slot is unavailable until it has an owner again. Other slots keep working
/// (guarantee 5, guarantee 9).
#[tokio::test]
async fn unassigned_slot_affects_only_its_own_keys() {
    let cluster = ClusterSet::start_with(false, &["--cluster-require-full-coverage", "no"]).await;
    let locks = builder().connect(&cluster.url()).await.unwrap();
    let key = key_in("a:", &(0..=5_000));
    let other = key_in("b:", &(0..=5_000));
    let slot = slot_of(&format!("lock:{key}")).to_string();
    assert!(try_lock_and_release(&locks, &key).await);
    for node in cluster.nodes() {
        node.call::<()>(&["CLUSTER", "DELSLOTS", &slot]).await;
    }
    let error = locks
        .lock(Key::verbatim(&key), TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("CLUSTERDOWN"), "{error}");
    assert!(
        try_lock_and_release(&locks, &other).await,
        "this key is in another slot of the same node"
    );
    cluster.nodes()[1]
        .call::<()>(&["CLUSTER", "ADDSLOTS", &slot])
        .await;
    eventually(
        "the slot is served by its new owner",
        PATIENCE,
        async || try_lock_and_release(&locks, &key).await,
    )
    .await;
}

/// A slot migrates while one of its keys is held (guarantee 3, guarantee 4).
mod migrated_slot {
    use lock_runtime::OnDrop;

    use super::*;

    fn received_script(proxies: &Proxies, node: &RedisServer, key: &str) -> bool {
        proxies
            .for_node(node)
            .commands()
            .iter()
            .any(|command| command.is_script_on(key))
    }

    /// The old owner redirects the release, and the new owner executes it.
    #[tokio::test]
    async fn release_is_redirected_to_the_node_that_now_owns_the_slot() {
        let cluster = ClusterSet::start_small().await;
        let proxies = cluster.proxies();
        let locks = connect_through(&proxies).await;
        let from = &cluster.nodes()[0];
        let to = &cluster.nodes()[1];
        let guard = hold(locks.lock(Key::verbatim(key_in("a:", &(0..=5_000))), TTL)).await;
        let key = guard.key().to_owned();
        let slot = slot_of(guard.key());
        cluster.move_slots(slot..=slot, from, to).await;
        assert!(to.exists(&key).await);
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        assert!(!to.exists(&key).await);
        assert!(received_script(&proxies, from, &key) && received_script(&proxies, to, &key));

        // If a guard is dropped after its slot has moved, its background release follows the
        // redirect.
        let other = (slot + 1..=5_000)
            .map(|slot| (slot, key_in("b:", &(slot..=slot))))
            .next();
        let (slot, name) = other.expect("there are more slots");
        let dropped = hold(locks.lock(Key::verbatim(name), TTL)).await;
        let key = dropped.key().to_owned();
        cluster.move_slots(slot..=slot, from, to).await;
        drop(dropped);
        eventually("the key is deleted", PATIENCE, async || {
            !to.exists(&key).await
        })
        .await;
    }

    /// A call is cancelled before its reply arrives, and its key has meanwhile migrated away from
    /// the node that granted it (guarantee 3).
    #[tokio::test]
    async fn key_of_a_cancelled_call_is_deleted_from_the_slots_new_node() {
        let cluster = ClusterSet::start_small().await;
        let proxies = cluster.proxies();
        let locks = connect_through(&proxies).await;
        let from = &cluster.nodes()[0];
        let to = &cluster.nodes()[1];
        let name = key_in("a:", &(0..=5_000));
        let key = format!("lock:{name}");
        let slot = slot_of(&format!("lock:{name}"));
        assert!(try_lock_and_release(&locks, &key_in("b:", &(0..=5_000))).await);
        proxies.for_node(from).next("SET", Fault::HoldReply);
        let call = tokio::spawn(
            locks
                .lock(Key::verbatim(name), TTL)
                .acquire(OnDrop::Release),
        );
        eventually("the request is executed", PATIENCE, async || {
            from.exists(&key).await
        })
        .await;
        cluster.move_slots(slot..=slot, from, to).await;
        assert!(to.exists(&key).await);
        call.abort();
        assert!(
            call.await.is_err_and(|error| error.is_cancelled()),
            "the call should still await its reply"
        );
        proxies.for_node(from).release();
        // `PATIENCE` is much shorter than the ttl, so the key cannot simply expire.
        eventually("the key is gone", PATIENCE, async || !to.exists(&key).await).await;
        assert!(
            received_script(&proxies, from, &key),
            "the cleanup should follow the request to the old owner"
        );
        assert!(received_script(&proxies, to, &key));
        locks.shutdown(PATIENCE).await.unwrap();
    }
}

/// A call follows an `ASK` redirect to a new node that is importing its first slot, although the
/// node is not in the slot map yet and connecting to it is slow (guarantee 9).
#[tokio::test]
async fn ask_redirect_reaches_a_node_without_slots() {
    const KEY: &str = "lock:order:1";
    let ((_old, to_old), new) = (start_behind_a_proxy().await, start_single().await);
    let to_new = Proxy::start(new.port());
    to_new.replies(Flow::Delay(Duration::from_millis(40)));
    let ask = format!("ASK {} 127.0.0.1:{}", slot_of(KEY), to_new.port());
    to_old.every_where(
        |command| command.is("SET") || command.is_script_on(KEY),
        Fault::error(&ask),
    );
    let url = format!("redis+cluster://127.0.0.1:{}", to_old.port());
    let locks = tests::managers::patient().connect(&url).await.unwrap();
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert!(new.exists(KEY).await);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// If the ACL denies `ASKING`, the error reports the `NOPERM` reply, and not just the redirection
/// (guarantee 4).
#[tokio::test]
async fn error_reports_that_acl_denies_asking() {
    const KEY: &str = "lock:order:1";
    let ((_old, to_old), new) = (start_behind_a_proxy().await, start_single().await);
    let to_new = Proxy::start(new.port());
    let slot = slot_of(KEY);
    let is_lock_command = |command: &Command| command.is("SET") || command.is_script_on(KEY);
    to_old.every_where(
        is_lock_command,
        Fault::error(&format!("ASK {slot} 127.0.0.1:{}", to_new.port())),
    );
    to_new.every_where(
        is_lock_command,
        Fault::error(&format!("MOVED {slot} 127.0.0.1:{}", to_old.port())),
    );
    to_new.every(
        "ASKING",
        Fault::error("NOPERM this user has no permissions to run the 'asking' command"),
    );
    let url = format!("redis+cluster://127.0.0.1:{}", to_old.port());
    let locks = tests::managers::patient().connect(&url).await.unwrap();
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        error.is_unavailable() && error.to_string().contains("NOPERM"),
        "{error}"
    );
}

/// A standalone server has taken over a node's address. Using it would grant a lock independently
/// of the node that owns the slot (guarantee 1).
#[tokio::test]
async fn standalone_server_at_node_address_is_not_used() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let locks = connect_through(&proxies).await;
    let node = &cluster.nodes()[0];
    let other = RedisServer::start().await;
    let key = key_in("a:", &(0..=1_000));
    assert!(try_lock_and_release(&locks, &key).await);
    let proxy = proxies.for_node(node);
    proxy.set_target(other.port());
    proxy.cut();
    assert!(!try_lock_and_release(&locks, &key).await);
    assert_eq!(other.keys("*").await, Vec::<String>::new());
    proxy.set_target(node.port());
    eventually("the node is back", PATIENCE, async || {
        try_lock_and_release(&locks, &key).await
    })
    .await;
}

/// If `connect_lazy` is given a `redis+cluster://` URL for a standalone server, the first call's
/// error tells the user to write `redis://` (guarantee 4).
#[tokio::test]
async fn first_call_after_connect_lazy_reports_a_cluster_url_for_a_standalone_server() {
    let server = RedisServer::start().await;
    let url = server.url().replace("redis://", "redis+cluster://");
    let locks = builder()
        .response_timeout(PATIENCE / 3)
        .connect_lazy(&url)
        .unwrap();
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("not a node of a cluster: write redis://"),
        "{error}"
    );
}

/// `list` reports that its result is incomplete if a node is down (guarantee 4).
#[tokio::test]
async fn lock_listing_is_marked_incomplete_if_a_node_is_down() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let locks = connect_through(&proxies).await;
    let _guard = hold(locks.lock(Key::verbatim(key_in("a:", &(0..=1_000))), TTL)).await;
    assert!(locks.list("*").await.unwrap().are_all);
    cluster.nodes()[0].kill().await;
    let found = locks.list("*").await.unwrap();
    assert_eq!((found.locks.len(), found.are_all), (0, false));
}

/// A node that fails during the search is skipped like one that was down before. `list` fails only
/// if no node replies (guarantee 4).
#[tokio::test]
async fn lock_listing_skips_a_node_that_fails_during_the_search() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let locks = connect_through(&proxies).await;
    let name = key_in("a:", &(0..=1_000));
    let guard = hold(locks.lock(Key::verbatim(name), TTL)).await;
    for fault in [Fault::CutRequest, Fault::HoldReply] {
        let failing = proxies.for_node(&cluster.nodes()[1]);
        failing.every("SCAN", fault);
        let found = locks.list("*").within(PATIENCE).await.unwrap();
        let keys: Vec<_> = found.locks.iter().map(|lock| &*lock.key).collect();
        assert_eq!((keys, found.are_all), (vec![guard.key()], false));
        failing.clear_faults();
        failing.release();
    }
    for proxy in proxies.all() {
        proxy.every("SCAN", Fault::CutRequest);
    }
    assert!(locks.list("*").await.unwrap_err().is_unavailable());
}

/// After a failover, the seed's name may lead to a healthy node (guarantee 9).
#[tokio::test]
async fn seed_that_keeps_loading_is_connected_again_for_the_slot_map() {
    let cluster = ClusterSet::start_small().await;
    let seed = tests::proxy::Proxy::start(cluster.nodes()[0].port());
    let loading = Fault::error("LOADING Redis is loading the dataset in memory");
    seed.every_where(|command| command.words() == ["CLUSTER", "SLOTS"], loading);
    let url = format!("redis+cluster://127.0.0.1:{}", seed.port());
    let locks = tests::managers::patient().connect_lazy(&url).unwrap();
    assert!(!try_lock_and_release(&locks, "a").await);
    let connections = seed.accepted();
    eventually("the seed is connected again", PATIENCE, async || {
        !try_lock_and_release(&locks, "a").await && seed.accepted() > connections
    })
    .await;
}
