//! Locks during a graceful failover, and after a node crashes.

use std::sync::atomic::Ordering;
use std::time::Instant;

use lock_runtime::{
    Key, LockErrorKind, LockGuard, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind,
};
use tests::cluster::{ClusterSet, key_in};
use tests::history::History;
use tests::locks::hold;
use tests::process::one_at_a_time;
use tests::{PATIENCE, eventually};

use super::{TTL, connect_patient, keys_in, processes, spawn_workers};

/// A graceful failover fails no call and preserves mutual exclusion (guarantee 1, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_during_a_graceful_failover() {
    let _busy = one_at_a_time().await;
    let cluster = ClusterSet::start().await;
    let processes = processes(&cluster, LockManager::builder).await;
    let history = History::new();
    let (calls, tasks) = spawn_workers(&processes, &keys_in(0..=5_000), 32, &history);
    calls.wait_for_grants(50).await;
    cluster
        .fail_over_to(cluster.replica_of(&cluster.nodes()[0]))
        .await;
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

/// With replica acknowledgement, killing a node preserves mutual exclusion, and the promoted
/// replica serves its slots (guarantee 1, guarantee 3, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_acknowledgement_preserves_exclusion_after_a_node_crash() {
    let cluster = ClusterSet::start().await;
    let processes = processes(&cluster, || LockManager::builder().replicas(1)).await;
    let dead = &cluster.nodes()[0];
    let history = History::new();
    let (calls, tasks) = spawn_workers(&processes, &keys_in(0..=5_000), 16, &history);
    calls.wait_for_grants(50).await;
    dead.kill().await;
    let promoted = cluster.promoted(cluster.replica_of(dead)).await;
    // Restart the old node, because no replica can acknowledge a grant until that node rejoins as a
    // replica.
    dead.restart().await;
    calls.wait_for_grants(50).await;
    println!(
        "granted again {} ms after the promotion was seen",
        promoted.elapsed().as_millis()
    );
    calls.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    history.assert_clean();
    for locks in processes {
        locks.shutdown(PATIENCE).await.unwrap();
    }
    assert_eq!(cluster.keys("*").await, Vec::<String>::new());
}

/// Negative control: a grant that was not replicated is lost with its node, and the history records
/// the second holder. With replica acknowledgement, such a lock is never granted (guarantee 1,
/// guarantee 11).
#[tokio::test]
async fn unreplicated_grant_is_lost_in_a_node_crash() {
    let cluster = ClusterSet::start().await;
    let acknowledged = tests::managers::patient().replicas(1);
    let acknowledged = acknowledged.connect(&cluster.url()).await.unwrap();
    let unacknowledged = connect_patient(&cluster).await;
    let dead = &cluster.nodes()[0];
    let history = History::new();
    let key = key_in("a:", &(0..=5_000));
    let other = key_in("b:", &(0..=5_000));
    let enter = |guard: &LockGuard| {
        history.enter(
            guard.key(),
            Instant::now() + guard.remaining(),
            guard.token(),
            None,
        )
    };
    let replica = cluster.replica_of(dead);
    replica.pause();
    dead.call::<()>(&["CLIENT", "KILL", "TYPE", "replica"])
        .await;
    let first = hold(unacknowledged.lock(Key::verbatim(&key), TTL * 2)).await;
    let inside = enter(&first);
    let error = acknowledged
        .lock(Key::verbatim(&other), TTL * 2)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(
        error.store_error().unwrap().kind(),
        StoreErrorKind::NotReplicated,
        "{error}"
    );
    dead.kill().await;
    replica.resume();
    cluster.promoted(replica).await;
    let other = connect_patient(&cluster).await;
    let second = other
        .lock(Key::verbatim(&key), TTL * 2)
        .acquire(OnDrop::Release)
        .await
        .expect("the replica never received the first grant");
    drop((enter(&second), inside));
    assert_eq!(history.violations().len(), 1);
}

/// The lock was replicated before its node was killed, but the confirmed release was not. The
/// manager replays the release on the promoted replica, without any further call (guarantee 3,
/// guarantee 11).
#[tokio::test]
async fn release_is_replayed_on_the_promoted_replica() {
    let cluster = ClusterSet::start().await;
    let locks = connect_patient(&cluster).await;
    let dead = &cluster.nodes()[0];
    let replica = cluster.replica_of(dead);
    // The ttl is far longer than the test waits, so the key cannot simply expire.
    let guard = hold(locks.lock(Key::verbatim(key_in("a:", &(0..=5_000))), TTL * 100)).await;
    let key = guard.key().to_owned();
    let replica_has_key = async || replica.call::<usize>(&["DBSIZE"]).await == 1;
    eventually("the replica has the key", PATIENCE, replica_has_key).await;
    replica.pause();
    dead.call::<()>(&["CLIENT", "KILL", "TYPE", "replica"])
        .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert!(!dead.exists(&key).await);
    dead.kill().await;
    replica.resume();
    assert!(replica_has_key().await);
    cluster.promoted(replica).await;
    eventually("the key is deleted", PATIENCE, async || {
        !replica_has_key().await
    })
    .await;
}

/// After a failover, the manager resends a release that was not replicated. It keeps retrying while
/// the new primary, which has no replica yet, rejects writes (guarantee 3, guarantee 11).
#[tokio::test]
async fn release_replay_retries_until_the_primary_accepts_writes() {
    let cluster = ClusterSet::start().await;
    let locks = connect_patient(&cluster).await;
    let dead = &cluster.nodes()[0];
    let replica = cluster.replica_of(dead);
    let guard = hold(locks.lock(Key::verbatim(key_in("a:", &(0..=5_000))), TTL * 100)).await;
    let replica_has_key = async || replica.call::<usize>(&["DBSIZE"]).await == 1;
    eventually("the replica has the key", PATIENCE, replica_has_key).await;
    replica.config_set("min-replicas-to-write", "1").await;
    replica.pause();
    dead.call::<()>(&["CLIENT", "KILL", "TYPE", "replica"])
        .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    dead.kill().await;
    replica.resume();
    cluster.promoted(replica).await;
    if tests::server::applies_min_replicas_to_scripts() {
        eventually("the release is rejected", PATIENCE, async || {
            let errors: String = replica.call(&["INFO", "errorstats"]).await;
            // Before Redis 7, the rejection is counted as a script error.
            errors.contains("NOREPLICAS") || errors.contains("errorstat_ERR")
        })
        .await;
        assert!(replica_has_key().await);
    }
    dead.restart().await;
    eventually("the key is deleted", PATIENCE * 3, async || {
        !replica_has_key().await
    })
    .await;
}

/// Killing a node makes only its own slots unavailable, and only until its replica is promoted
/// (guarantee 5, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_crash_affects_only_its_slots_until_promotion() {
    // If `cluster-require-full-coverage` were on, every node would reject all commands once one
    // node is considered failed.
    let cluster = ClusterSet::start_with(true, &["--cluster-require-full-coverage", "no"]).await;
    let locks = LockManager::builder()
        .connect_timeout(PATIENCE)
        .connect(&cluster.url())
        .await
        .unwrap();
    let patient = connect_patient(&cluster).await;
    let dead = &cluster.nodes()[0];
    let on_dead_node = key_in("a:", &(0..=5_000));
    let on_live_node = key_in("b:", &(11_000..=16_000));
    let renewed = hold(
        patient
            .lock(Key::verbatim(key_in("r:", &(0..=5_000))), TTL)
            .renew(),
    )
    .await;
    eventually("the replica has the key", PATIENCE, async || {
        cluster.replica_of(dead).call::<usize>(&["DBSIZE"]).await == 1
    })
    .await;
    dead.kill().await;
    let error = locks
        .lock(Key::verbatim(&on_dead_node), TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    for _ in 0..20 {
        let other = patient
            .lock(Key::verbatim(&on_live_node), TTL)
            .acquire(OnDrop::Release)
            .await
            .expect("this key is on a live node");
        assert_eq!(other.release().await, ReleaseOutcome::Released);
    }
    let promoted = cluster.promoted(cluster.replica_of(dead)).await;
    eventually(
        "the dead node's slots are served again",
        PATIENCE,
        async || match locks
            .lock(Key::verbatim(&on_dead_node), TTL)
            .acquire(OnDrop::Release)
            .await
        {
            Ok(guard) => guard.release().await == ReleaseOutcome::Released,
            Err(error) => {
                assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
                false
            }
        },
    )
    .await;
    println!(
        "first grant {} ms after the promotion was seen",
        promoted.elapsed().as_millis()
    );
    assert!(!renewed.is_lost());
    assert!(
        renewed.extend(TTL).await.is_ok(),
        "extension on the promoted replica failed"
    );
    assert_eq!(renewed.release().await, ReleaseOutcome::Released);
}
