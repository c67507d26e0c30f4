//! `remove` on several servers: the removal of one of this crate's tokens is repeated, but not that
//! of another client's value, which that client may use for its next lock (guarantees 2 and 3).

use lock_runtime::{LockManager, ReleaseOutcome};
use tests::cluster::ClusterSet;
use tests::locks::lock_exclusive;
use tests::managers::patient;
use tests::proxy::{Command, Fault};
use tests::quorum::{QuorumSet, url_through};
use tests::sentinels::{ScriptedSentinel, url_of_scripted};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

/// The hash tag puts both keys on one Cluster node.
const OURS: &str = "lock:{jobs}:ours";
const THEIRS: &str = "lock:{jobs}:theirs";
/// The value of every lock of the other client.
const VALUE: &str = "1";
/// Far longer than a test waits, so that no key simply expires.
const TTL_MS: u64 = 600_000;

/// Returns a token of this crate. The lock also starts the background thread, which replays
/// releases.
async fn used_token(locks: &LockManager) -> String {
    let guard = lock_exclusive(locks, "{jobs}:ours").await.unwrap();
    let token = guard.token().to_owned();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    token
}

/// Removes one of this crate's locks and then the other client's lock. Returns the token of the
/// first one.
async fn remove_both(locks: &LockManager, primary: &RedisServer) -> String {
    // Another manager creates the token, so that only its removal can be replayed.
    let token = used_token(&LockManager::in_memory()).await;
    used_token(locks).await;
    set_both(primary, &token).await;
    assert!(locks.remove(OURS, &token).await.unwrap());
    assert!(locks.remove(THEIRS, VALUE).await.unwrap());
    token
}

/// After a removal, this restores the token as a replica that missed the removal would, and
/// acquires the other client's next lock.
async fn set_both(server: &RedisServer, token: &str) {
    server.set_px(OURS, token, TTL_MS).await;
    server.set_px(THEIRS, VALUE, TTL_MS).await;
}

async fn close_connections(server: &RedisServer) {
    for kind in ["pubsub", "normal"] {
        server.call::<()>(&["CLIENT", "KILL", "TYPE", kind]).await;
    }
}

/// Waits until the manager has repeated a removal, and asserts that it has deleted only the token.
async fn assert_only_ours_is_removed_again(server: &RedisServer) {
    eventually("a removal is repeated", PATIENCE * 3, async || {
        server.keys("lock:*").await.len() < 2
    })
    .await;
    assert_eq!(server.keys("lock:*").await, [THEIRS]);
}

/// Returns a Sentinel that reports `primary`, and a manager that connects through it.
async fn behind_a_sentinel(primary: &RedisServer) -> (ScriptedSentinel, LockManager) {
    let sentinel = ScriptedSentinel::start(primary.port()).await;
    let url = url_of_scripted(std::slice::from_ref(&sentinel));
    (sentinel, patient().connect(&url).await.unwrap())
}

#[tokio::test]
async fn next_lock_of_another_client_survives_a_disconnect_from_a_cluster() {
    let cluster = ClusterSet::start_small().await;
    let locks = patient().connect(&cluster.url()).await.unwrap();
    let primary = cluster.owner_of(OURS).await;
    let token = remove_both(&locks, primary).await;
    set_both(primary, &token).await;
    close_connections(primary).await;
    assert_only_ours_is_removed_again(primary).await;
}

#[tokio::test]
async fn next_lock_of_another_client_survives_a_cluster_failover() {
    let cluster = ClusterSet::start().await;
    let locks = patient().connect(&cluster.url()).await.unwrap();
    let primary = cluster.owner_of(OURS).await;
    let replica = cluster.replica_of(primary);
    let token = remove_both(&locks, primary).await;
    set_both(primary, &token).await;
    // A graceful failover first replicates all writes.
    cluster.fail_over_to(replica).await;
    cluster.wait_for_roles([primary, replica]).await;
    // The redirect of this call tells the manager about the failover.
    locks.inspect(THEIRS).await.unwrap();
    assert_only_ours_is_removed_again(replica).await;
}

#[tokio::test]
async fn next_lock_of_another_client_survives_a_disconnect_from_a_sentinel_primary() {
    let primary = RedisServer::start().await;
    let (_sentinel, locks) = behind_a_sentinel(&primary).await;
    let token = remove_both(&locks, &primary).await;
    set_both(&primary, &token).await;
    close_connections(&primary).await;
    assert_only_ours_is_removed_again(&primary).await;
}

#[tokio::test]
async fn next_lock_of_another_client_survives_a_sentinel_failover() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let (sentinel, locks) = behind_a_sentinel(&old).await;
    let token = remove_both(&locks, &old).await;
    set_both(&new, &token).await;
    sentinel.wait_for_subscriber().await;
    sentinel.announce_failover(old.port(), new.port(), 1).await;
    assert_only_ours_is_removed_again(&new).await;
}

/// `remove` returns when a majority has replied. The connection to the remaining server then closes
/// without a reply.
#[tokio::test]
async fn next_lock_of_another_client_survives_a_disconnect_from_a_slow_quorum_server() {
    for slow in 0..3 {
        let quorum = QuorumSet::start(3).await;
        let proxies = quorum.proxies();
        let builder = patient().response_timeout(PATIENCE * 6);
        let locks = builder.connect(&url_through(&proxies)).await.unwrap();
        let token = used_token(&LockManager::in_memory()).await;
        for server in quorum.servers() {
            server.load_scripts().await;
            set_both(server, &token).await;
        }
        let (server, proxy) = (&quorum.servers()[slow], &proxies[slow]);
        let ends_with_value = |command: &Command| command.to_string().ends_with(":theirs 1");
        proxy.next_where(ends_with_value, Fault::HoldReply);
        assert!(locks.remove(THEIRS, VALUE).await.unwrap());
        assert!(locks.remove(OURS, &token).await.unwrap());
        eventually("the slow server has removed both", PATIENCE, async || {
            server.keys("lock:*").await.is_empty()
        })
        .await;
        set_both(server, &token).await;
        proxy.cut();
        assert_only_ours_is_removed_again(server).await;
    }
}
