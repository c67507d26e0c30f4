//! Locks keep working while their slot moves to another node.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lock_runtime::{Key, OnDrop, ReleaseOutcome};
use tests::cluster::{ClusterSet, key_in, slot_of};
use tests::history::History;
use tests::locks::hold;
use tests::{PATIENCE, eventually};

use super::{TTL, connect_patient, keys_in, processes, spawn_workers};

/// No call fails while slots with held keys migrate to another node and back (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_during_slot_migration() {
    let cluster = ClusterSet::start_small().await;
    let processes = processes(&cluster, tests::managers::patient).await;
    let keys = keys_in(0..=5_000);
    let slots: BTreeSet<_> = keys
        .iter()
        .map(|key| slot_of(&format!("lock:{key}")))
        .collect();
    let history = History::new();
    let (calls, tasks) = spawn_workers(&processes, &keys, 64, &history);
    calls.wait_for_grants(50).await;
    for (from, to) in [(0, 1), (1, 0)] {
        for &slot in &slots {
            cluster
                .move_slots(slot..=slot, &cluster.nodes()[from], &cluster.nodes()[to])
                .await;
            calls.wait_for_grants(16).await;
        }
        calls.wait_for_grants(50).await;
    }
    calls.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    calls.assert_none_failed();
    history.assert_clean();
    for locks in processes {
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(
        cluster.keys("*").await,
        Vec::<String>::new(),
        "no key should remain"
    );
}

/// A slot that is left migrating for 5 s serves both the keys that are still on the old node and
/// new keys (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_in_a_migrating_slot() {
    let cluster = ClusterSet::start_small().await;
    let processes = processes(&cluster, tests::managers::patient).await;
    let locks = &processes[0];
    let from = &cluster.nodes()[0];
    let to = &cluster.nodes()[1];
    let held = hold(locks.lock("{half}:held", TTL).renew()).await;
    let slot = slot_of(held.key());
    let (from, to) = if cluster.owner_of_slot(slot).await.port() == from.port() {
        (from, to)
    } else {
        let owner = cluster.owner_of_slot(slot).await;
        (
            owner,
            cluster
                .nodes()
                .iter()
                .find(|node| node.port() != owner.port())
                .unwrap(),
        )
    };
    cluster.begin_move(slot, from, to).await;
    let history = History::new();
    let keys: Vec<_> = (0..16).map(|n| format!("{{half}}:{n}")).collect();
    let (calls, tasks) = spawn_workers(&processes, &keys, 16, &history);
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        calls.wait_for_grants(20).await;
    }
    // A multi-key call waits for the migration to finish. Until then, no node accepts a multi-key
    // command on keys that do not exist.
    let multi_key = locks
        .lock_all(["{half}:held", "{half}:new"], TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release);
    let multi_key = tokio::spawn(multi_key);
    assert!(
        held.extend(TTL).await.is_ok(),
        "extension on the old node failed"
    );
    cluster.move_keys(slot, from, to).await;
    assert!(
        held.extend(TTL).await.is_ok(),
        "extension on the new node failed"
    );
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    cluster.end_move(slot, from, to).await;
    assert_eq!(
        multi_key.await.unwrap().unwrap().release().await,
        ReleaseOutcome::Released
    );
    calls.wait_for_grants(50).await;
    calls.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    calls.assert_none_failed();
    history.assert_clean();
    for locks in processes {
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(cluster.keys("*").await, Vec::<String>::new());
}

/// A migrated lease is renewed on the importing node while the old node still owns the slot
/// (guarantee 1).
#[tokio::test]
async fn lease_is_renewed_in_a_migrating_slot() {
    let cluster = ClusterSet::start_small().await;
    let from = &cluster.nodes()[0];
    let to = &cluster.nodes()[1];
    let ttl = Duration::from_secs(9);
    let held = hold(
        connect_patient(&cluster)
            .await
            .lock(Key::verbatim(key_in("r:", &(0..=5_000))), ttl)
            .renew(),
    )
    .await;
    cluster.begin_move(slot_of(held.key()), from, to).await;
    cluster.move_keys(slot_of(held.key()), from, to).await;
    // Only a renewal sent from now on can move the deadline past this time.
    let until = Instant::now() + ttl;
    eventually("the lease is renewed", PATIENCE, async || {
        !held.is_lost() && Instant::now() + held.remaining() > until
    })
    .await;
    assert_eq!(held.release().await, ReleaseOutcome::Released);
}

/// Without `EVAL`, a script is uploaded with `SCRIPT LOAD`, which Redis does not redirect
/// (guarantees 1 and 3).
#[tokio::test]
async fn scripts_are_uploaded_to_the_importing_node_if_eval_is_denied() {
    let cluster = ClusterSet::start_small().await;
    for node in cluster.nodes() {
        node.call::<()>(&["ACL", "SETUSER", "default", "-eval"])
            .await;
    }
    let ttl = Duration::from_secs(9);
    let locks = connect_patient(&cluster).await;
    let held = hold(locks.lock("{half}:held", ttl).renew()).await;
    let (slot, from) = (slot_of(held.key()), cluster.owner_of(held.key()).await);
    let to = cluster
        .nodes()
        .iter()
        .find(|node| node.port() != from.port())
        .unwrap();
    cluster.begin_move(slot, from, to).await;
    cluster.move_keys(slot, from, to).await;
    let until = Instant::now() + ttl;
    eventually("the lease is renewed", PATIENCE, async || {
        assert!(!held.is_lost(), "the lease is lost");
        Instant::now() + held.remaining() > until
    })
    .await;

    let reader = locks.lock("{half}:read", TTL).shared();
    let reader = hold(reader).await;
    to.script_flush().await;
    reader.extend(TTL * 2).await.unwrap();
    for guard in [held, reader] {
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    assert_eq!(to.keys("*").await, [""; 0]);
}
