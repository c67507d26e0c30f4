//! A waiter whose key moves to another node is woken by the release. It needs at most two round
//! trips: one to the node that it knows, and one after the redirection (guarantee 10).

use std::time::Instant;

use lock_runtime::{Key, LockGuard, LockManager, ReleaseOutcome};
use tests::cluster::{ClusterSet, Proxies, key_in, slot_of};
use tests::locks::hold;
use tests::monitor::Monitor;
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{TTL, connect_patient};

/// A held lock, and a call from another process that waits for it.
struct SleepingWaiter {
    cluster: ClusterSet,
    /// Proxies between the waiter and the nodes.
    proxies: Proxies,
    guard: LockGuard,
    waiting: tokio::task::JoinHandle<LockGuard>,
}

impl SleepingWaiter {
    async fn start(cluster: ClusterSet) -> Self {
        let proxies = cluster.proxies();
        let guard = hold(
            connect_patient(&cluster)
                .await
                .lock(Key::verbatim(key_in("w:", &(0..=5_000))), TTL),
        )
        .await;
        let builder = LockManager::builder()
            .response_timeout(PATIENCE * 2)
            .connect_timeout(PATIENCE);
        let waiter = builder
            .address_map(proxies.address_map())
            .connect(&proxies.url())
            .await
            .unwrap();
        let key = guard.key().trim_start_matches("lock:").to_owned();
        let waiting =
            async move { hold(waiter.lock(Key::verbatim(key), TTL * 2).wait(TTL * 2)).await };
        let sleeper = Self {
            proxies,
            guard,
            waiting: tokio::spawn(waiting),
            cluster,
        };
        sleeper
            .wait_until_watching(&sleeper.cluster.nodes()[0])
            .await;
        sleeper
    }

    /// Waits until the waiter has sent a request for the key to this node.
    async fn wait_until_watching(&self, node: &RedisServer) {
        let key = self.guard.key();
        self.proxies
            .for_node(node)
            .wait_for_where(|command| command.is_script_on(key))
            .await;
        Monitor::attach(node).settled().await;
    }

    async fn assert_woken_by_release(self) {
        self.proxies
            .all()
            .for_each(|proxy| drop(proxy.take_commands()));
        let key = self.guard.key().to_owned();
        assert_eq!(self.guard.release().await, ReleaseOutcome::Released);
        let released = Instant::now();
        // This timeout is much shorter than the ttl, after which the waiter would retry even
        // without a notification.
        let woken = tokio::time::timeout(PATIENCE / 2, self.waiting).await;
        let woken = woken.expect("the release wakes the waiter").unwrap();
        let took = released.elapsed();
        let requests = self.proxies.all().flat_map(Proxy::commands);
        let requests = requests
            .filter(|command| command.is_script_on(&key) || command.is("SET"))
            .count();
        let pinged = Instant::now();
        assert!(woken.extend(TTL * 3).await.is_ok());
        println!(
            "woken after {took:?} and {requests} round trips, of which one takes {:?}",
            pinged.elapsed()
        );
        assert!(requests <= 2, "{requests} round trips");
        assert_eq!(woken.release().await, ReleaseOutcome::Released);
    }
}

/// The holder never releases, and its key expires on the node that the slot migrated to
/// (guarantee 10).
#[tokio::test]
async fn waiter_is_woken_when_a_migrated_key_expires() {
    let sleeper = SleepingWaiter::start(ClusterSet::start_small().await).await;
    let cluster = &sleeper.cluster;
    let key = sleeper.guard.key();
    let slot = slot_of(key);
    let to = &cluster.nodes()[1];
    cluster
        .move_slots(slot..=slot, &cluster.nodes()[0], to)
        .await;
    sleeper.wait_until_watching(to).await;
    assert!(to.call::<bool>(&["PEXPIRE", key, "500"]).await);
    let woken = tokio::time::timeout(PATIENCE / 2, sleeper.waiting).await;
    let woken = woken.expect("the expiry wakes the waiter").unwrap();
    assert_eq!(sleeper.guard.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(woken.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn waiter_is_woken_after_a_slot_migration() {
    let sleeper = SleepingWaiter::start(ClusterSet::start_small().await).await;
    let cluster = &sleeper.cluster;
    let key = sleeper.guard.key();
    let slot = slot_of(key);
    let to = &cluster.nodes()[1];
    cluster
        .move_slots(slot..=slot, &cluster.nodes()[0], to)
        .await;
    assert_eq!(to.get(key).await.as_deref(), Some(sleeper.guard.token()));
    sleeper.wait_until_watching(to).await;
    sleeper.assert_woken_by_release().await;
}

/// Covers guarantee 10 (fairness) and guarantee 11 (failover).
#[tokio::test]
async fn waiter_is_woken_after_a_graceful_failover() {
    let sleeper = SleepingWaiter::start(ClusterSet::start().await).await;
    let cluster = &sleeper.cluster;
    cluster
        .fail_over_to(cluster.replica_of(&cluster.nodes()[0]))
        .await;
    sleeper.assert_woken_by_release().await;
}

/// The key's node is killed while a call waits. The call keeps waiting until the replica is
/// promoted, and the release then wakes it (guarantee 10, guarantee 11).
#[tokio::test]
async fn waiter_is_woken_after_a_node_crash() {
    let sleeper = SleepingWaiter::start(ClusterSet::start().await).await;
    let cluster = &sleeper.cluster;
    let dead = &sleeper.cluster.nodes()[0];
    let replica = cluster.replica_of(dead);
    eventually(
        "the replica has the lock and its queue",
        PATIENCE,
        async || replica.call::<usize>(&["DBSIZE"]).await == 2,
    )
    .await;
    dead.kill().await;
    cluster.promoted(replica).await;
    sleeper.wait_until_watching(replica).await;
    sleeper.assert_woken_by_release().await;
}
