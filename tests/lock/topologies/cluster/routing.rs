//! Requests go to the node that owns the slot of their keys.

use std::time::Duration;

use lock_runtime::{Key, KeyFault, LockErrorKind, OnDrop, ReleaseOutcome};
use tests::cluster::{ClusterSet, slot_of};
use tests::locks::hold;
use tests::monitor::Monitor;
use tests::proxy::Fault;
use tests::{PATIENCE, eventually};

use super::{TTL, acquire_renewed_batch, connect_patient};

/// Each key is stored on the owner of its slot and deleted by its release, at a cost of two
/// commands (guarantee 1, guarantee 3).
#[tokio::test]
async fn keys_are_routed_to_their_slot_owner() {
    let cluster = ClusterSet::start_small().await;
    let locks = connect_patient(&cluster).await;
    let monitors: Vec<_> = cluster.nodes().iter().map(Monitor::attach).collect();
    for n in 0..60 {
        let guard = hold(locks.lock(Key::verbatim(format!("order:{n}")), TTL)).await;
        let owner = cluster.owner_of(guard.key()).await;
        assert_eq!(owner.get(guard.key()).await.as_deref(), Some(guard.token()));
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    let mut sent = 0;
    for monitor in &monitors {
        let wire = monitor.wire().await;
        let ours = wire
            .iter()
            .filter(|command| command.is("SET") || command.is("EVALSHA"))
            .count();
        assert!(ours > 0, "every node should receive some commands");
        sent += ours;
    }
    assert_eq!(
        sent, 120,
        "two commands for each lock, and none was redirected"
    );
    assert_eq!(cluster.keys("*").await, Vec::<String>::new());
}

/// A call with keys in different slots is rejected before anything is sent (guarantee 4).
#[tokio::test]
async fn cross_slot_multi_key_call_is_rejected() {
    let cluster = ClusterSet::start_small().await;
    let locks = connect_patient(&cluster).await;
    let monitors: Vec<_> = cluster.nodes().iter().map(Monitor::attach).collect();
    let error = locks
        .lock_all(["stock:a", "stock:b"], TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidKey);
    let text = error.to_string();
    for part in [
        "\"lock:stock:a\"",
        "\"lock:stock:b\"",
        "{shop:7}:stock:<sku>",
    ] {
        assert!(text.contains(part), "{text}");
    }
    for key in ["lock:stock:a", "lock:stock:b"] {
        assert!(text.contains(&format!("(slot {})", slot_of(key))), "{text}");
    }
    std::assert_matches!(error.key_fault(), Some(KeyFault::Slots { .. }));
    for monitor in &monitors {
        assert_eq!(monitor.wire().await.len(), 0, "nothing was sent");
    }
    let guard = hold(locks.lock_all(["{shop:7}:stock:a", "{shop:7}:stock:b"], TTL)).await;
    assert_eq!(cluster.keys("lock:*").await.len(), 2);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Leases in all slots are renewed with one pipeline per node and renewal interval (guarantee 1).
#[tokio::test]
async fn renewals_use_one_pipeline_per_node() {
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let builder = tests::managers::patient();
    let locks = builder
        .address_map(proxies.address_map())
        .connect(&proxies.url())
        .await
        .unwrap();
    let ttl = Duration::from_secs(9);
    let guards =
        acquire_renewed_batch(&locks, (0..60).map(|n| format!("n:{n}")).collect(), ttl).await;
    let mut nodes = Vec::new();
    for node in cluster.nodes() {
        node.load_scripts().await;
        let proxy = proxies.for_node(node);
        let keys = node.keys("*").await;
        assert!(keys.len() > 5, "every node should have some keys");
        // Replies are held, so all renewals that arrive were sent without waiting for a reply.
        proxy.every("EVALSHA", Fault::HoldReply);
        nodes.push((proxy, keys));
    }
    for tick in 0..3 {
        for (proxy, keys) in &nodes {
            let renewals = || -> Vec<_> {
                proxy
                    .commands()
                    .into_iter()
                    .filter(|command| command.is("EVALSHA"))
                    .collect()
            };
            eventually("all leases of the node are renewed", PATIENCE, async || {
                let sent = renewals();
                keys.iter()
                    .all(|key| sent.iter().any(|command| command.is_script_on(key)))
            })
            .await;
            // Any renewal that is resent on a spare connection arrives after the first batch.
            let sent: Vec<_> = renewals().into_iter().take(keys.len()).collect();
            let is_sent = |key: &String| sent.iter().any(|command| command.is_script_on(key));
            assert!(
                keys.iter().all(is_sent),
                "tick {tick}: each lease should be renewed once"
            );
            assert!(
                sent.iter()
                    .all(|command| command.connection == sent[0].connection),
                "the renewals should share one connection"
            );
        }
        for (proxy, _) in &nodes {
            proxy.release();
            proxy.take_commands();
        }
    }
    for (proxy, _) in &nodes {
        proxy.pass();
    }
    for guard in guards {
        assert!(!guard.is_lost());
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    assert_eq!(cluster.keys("*").await, Vec::<String>::new());
}
