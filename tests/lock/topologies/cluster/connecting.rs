//! The errors and warnings of connecting to a cluster, and a server that becomes one.

use lock_runtime::{LockErrorKind, OnDrop, ReleaseOutcome};
use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use tests::cluster::{ClusterSet, start_single};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::{PATIENCE, events, eventually};

use super::{TTL, connect_patient};

/// Connecting with the wrong URL scheme fails with an error that names the right one (guarantee 4).
#[tokio::test]
async fn error_for_a_wrong_url_scheme_names_the_correct_scheme() {
    let cluster = ClusterSet::start_small().await;
    let node = &cluster.nodes()[0];
    let error = patient().connect(&node.url()).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Connect);
    assert!(
        error.to_string().contains("write redis+cluster://"),
        "{error}"
    );
    let server = RedisServer::start().await;
    let url = format!("redis+cluster://127.0.0.1:{}", server.port());
    let error = patient().connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("write redis://"), "{error}");
}

/// Connecting logs a warning for each primary whose replicas do not acknowledge grants
/// (guarantee 4).
#[tokio::test]
async fn connecting_warns_if_replicas_exist_but_acknowledgement_is_off() {
    let cluster = ClusterSet::start().await;
    let (recorder, _guard) = events::Recorder::install();
    drop(connect_patient(&cluster).await);
    let warnings = recorder
        .events()
        .into_iter()
        .filter(|event| event.field("outcome") == "danger")
        .count();
    assert_eq!(warnings, 3, "each primary has a replica");
}

/// The manual's advice for a server that is switched to cluster mode, with one shard.
#[tokio::test]
async fn connection_manager_locks_before_and_after_a_switch_to_cluster_mode() {
    let (before, after) = (RedisServer::start().await, start_single().await);
    let address = Proxy::start(before.port());
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(Some(PATIENCE))
        .set_response_timeout(Some(PATIENCE));
    let client = redis::Client::open(address.url()).unwrap();
    let connection = ConnectionManager::new_with_config(client, config).await;
    let locks = patient().build_on(connection.unwrap());
    let by_url = patient().connect(&address.url()).await.unwrap();

    for server in [&before, &after] {
        address.set_target(server.port());
        address.cut();
        let has_reconnected = async || locks.inspect("a").await.is_ok();
        eventually("the manager reconnects", PATIENCE, has_reconnected).await;
        for request in [
            locks.lock("a", TTL),
            locks.lock("a", TTL).fenced(),
            locks.lock("a", TTL).shared(),
            locks.lock_all(["{shop}:a", "{shop}:b"], TTL),
        ] {
            let guard = hold(request).await;
            assert!(server.exists(guard.key()).await);
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }
    let without_tag = locks
        .lock_all(["a", "b"], TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(
        without_tag.to_string().contains("CROSSSLOT"),
        "{without_tag}"
    );
    let error = by_url
        .lock("a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("redis+cluster://"), "{error}");
}
