//! The checks that `connect` runs on the servers of a quorum.

use lock_runtime::{LockErrorKind, ReleaseOutcome};
use tests::cluster::start_single;
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::quorum::url_of;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::TTL;

/// Returns the quorum URL of these servers.
fn url<'a>(servers: impl IntoIterator<Item = &'a RedisServer>) -> String {
    url_of("redis+quorum", servers.into_iter().map(RedisServer::port))
}

/// Returns the port and the `danger` field of each warning about an unsafe server setting.
fn warnings(recorder: &Recorder) -> Vec<(String, String)> {
    let events = recorder
        .events()
        .into_iter()
        .filter(|event| event.field("outcome") == "danger");
    let port = |server: &str| server.rsplit(':').next().unwrap_or_default().to_owned();
    events
        .map(|event| {
            (
                port(event.field("server")),
                event.field("danger").to_owned(),
            )
        })
        .collect()
}

/// A misconfigured server fails `connect` with an error that names it, although the others form a
/// majority (guarantee 4).
#[tokio::test]
async fn connect_fails_if_one_quorum_server_is_misconfigured() {
    let good = [
        RedisServer::start_aof().await,
        RedisServer::start_aof().await,
    ];
    let primary = good[0].port().to_string();
    let password = RedisServer::start().await;
    password.config_set("requirepass", "secret").await;
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &primary]).await;
    let node = start_single().await;
    let down = RedisServer::start().await;
    down.kill().await;
    for (wrong, why) in [
        (&password, "NOAUTH"),
        (&replica, "replica"),
        (&node, "node of a cluster"),
    ] {
        for position in 0..3 {
            // With a server that is down, the error must still name the misconfigured one.
            for other in [&good[1], &down] {
                let mut servers = vec![&good[0], other];
                servers.insert(position, wrong);
                let error = patient().connect(&url(servers)).await.unwrap_err();
                let text = error.to_string();
                assert_eq!(error.kind(), LockErrorKind::Connect);
                assert!(
                    text.contains(why) && text.contains(&wrong.port().to_string()),
                    "{text}"
                );
            }
        }
    }
}

/// If one server is down, `connect` logs a warning and succeeds, because the remaining two servers
/// form a majority (guarantee 4, guarantee 5).
#[tokio::test]
async fn connect_warns_about_a_server_that_is_down() {
    let servers = [
        RedisServer::start_aof().await,
        RedisServer::start_aof().await,
        RedisServer::start_aof().await,
    ];
    servers[1].kill().await;
    let (recorder, _guard) = Recorder::install();
    let locks = patient().connect(&url(&servers)).await.unwrap();
    assert_eq!(
        warnings(&recorder),
        [(servers[1].port().to_string(), "missing".to_owned())]
    );
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    servers[1].restart().await;
    eventually(
        "the restarted server takes part again",
        PATIENCE,
        async || {
            let guard = hold(locks.lock("order:1", TTL)).await;
            let has_it = servers[1].exists("lock:order:1").await;
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
            has_it
        },
    )
    .await;
}

/// `connect` warns about a server with replicas, and about one that loses its data on restart
/// (guarantee 4).
#[tokio::test]
async fn connect_warns_about_unsafe_server_settings() {
    let servers = [
        RedisServer::start_aof().await,
        RedisServer::start_aof().await,
        RedisServer::start().await,
    ];
    let replica =
        RedisServer::start_with(&["--replicaof", "127.0.0.1", &servers[0].port().to_string()])
            .await;
    eventually("the replica is connected", PATIENCE, async || {
        servers[0]
            .call::<String>(&["INFO", "replication"])
            .await
            .contains("connected_slaves:1")
    })
    .await;
    for first in 0..3 {
        let (recorder, _guard) = Recorder::install();
        let rotated = servers.iter().cycle().skip(first).take(3);
        drop(patient().connect(&url(rotated)).await.unwrap());
        let mut found = warnings(&recorder);
        found.sort_by(|one, other| one.1.cmp(&other.1));
        let expected = [
            (&servers[2], "forgets_at_restart"),
            (&servers[0], "replicated_quorum"),
        ];
        assert_eq!(
            found,
            expected.map(|(server, danger)| (server.port().to_string(), danger.to_owned()))
        );
        let warning = recorder
            .wait_for(|event| event.field("danger") == "forgets_at_restart")
            .await;
        for advice in [
            "delay its restart",
            "deployment.md#server-settings before you set appendonly",
            "can empty the database",
        ] {
            assert!(warning.message.contains(advice), "{}", warning.message);
        }
    }
    drop(replica);
}
