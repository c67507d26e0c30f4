//! The handshake behind Envoy, Predixy and Codis.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{OnDrop, ReleaseOutcome};
use tests::conformance::{Managers, assert_conformance};
use tests::events::{Event, Recorder};
use tests::known_proxies::{ALL, Double};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};
use tests::server::RedisServer;

use super::proxies::lock_and_release;

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_lock_works_behind_envoy_before_a_cluster() {
    let server = RedisServer::start().await;
    let envoy = Double::Envoy.start(&server);
    let node = b"*4\r\n+mode\r\n+cluster\r\n+role\r\n+master\r\n";
    envoy.every("HELLO", Fault::Reply(node.into()));
    let resp2 = format!("{}?protocol=2", envoy.url());
    assert_conformance(&Managers {
        one: patient().connect(&envoy.url()).await.unwrap(),
        other: patient().connect(&resp2).await.unwrap(),
        servers: Box::new(()),
    })
    .await;
}

/// Guarantee 9: any command without a key may go to the server that hangs.
#[tokio::test]
async fn hung_server_does_not_block_locks_on_the_others() {
    let check = async |double: Double| {
        let server = RedisServer::start().await;
        let proxy = double.start(&server);
        // Predixy answers `INFO` itself.
        let hangs = move |command: &Command| {
            !(command.is_about_a_lock() || command.is("INFO") && double == Double::Predixy)
        };
        proxy.every_where(hangs, Fault::HoldRequest);
        let locks = patient().connect(&proxy.url()).await;
        let locks = locks.unwrap_or_else(|error| panic!("{double:?}: {error}"));
        lock_and_release(&locks).await;
        // A proxy replies in order, so `INFO` would hold back the replies to locks.
        let commands = proxy.commands();
        let connection_of = |name| commands.iter().find(|it| it.is(name)).unwrap().connection;
        assert_ne!(connection_of("INFO"), connection_of("SET"), "{double:?}");
    };
    join_all(ALL.map(check)).await;
}

fn is_danger(event: &Event) -> bool {
    event.field("outcome") == "danger"
}

#[tokio::test]
async fn unsafe_settings_are_reported_behind_each_proxy() {
    let options = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"];
    let server = RedisServer::start_with(&options).await;
    for double in ALL {
        let (recorder, _guard) = Recorder::install();
        let proxy = double.start(&server);
        patient().connect(&proxy.url()).await.unwrap();
        let warning = recorder.wait_for(is_danger).await;
        assert_eq!(warning.field("danger"), "evicts");
        for advice in [
            "set noeviction",
            "if a cache relies on eviction",
            "stop all processes",
            "their own server",
        ] {
            assert!(warning.message.contains(advice), "{}", warning.message);
        }
    }
}

/// The handshake has not tried a script, so the first release is the first to find out.
pub(super) async fn assert_calls_fail_until_scripts_are_allowed(server: &RedisServer, url: &str) {
    let acl = async |rule| {
        server
            .call::<()>(&["ACL", "SETUSER", "default", rule])
            .await;
    };
    acl("-@scripting").await;
    let locks = patient().connect(url).await.unwrap();
    let acquire = |key| locks.lock(key, TTL).acquire(OnDrop::Release);
    let first = acquire("first").await.unwrap();
    assert_eq!(first.release().await, ReleaseOutcome::Unknown);

    let error = acquire("second").await.unwrap_err();
    let advice = "allow the commands EVAL and EVALSHA";
    assert!(error.to_string().contains(advice), "{error}");
    assert_eq!(server.keys("lock:*").await, ["lock:first"]);
    acl("+@scripting").await;
    lock_and_release(&locks).await;
}

#[tokio::test]
async fn calls_fail_after_the_first_release_until_the_server_allows_scripts() {
    for double in ALL {
        println!("{double:?}");
        let server = RedisServer::start().await;
        let proxy = double.start(&server);
        assert_calls_fail_until_scripts_are_allowed(&server, &proxy.url()).await;
    }
}

#[tokio::test]
async fn only_resp2_sends_a_script_to_recognize_a_proxy() {
    let server = RedisServer::start().await;
    for (query, expected) in [("", 2), ("?protocol=2", 3)] {
        let direct = Proxy::start(server.port());
        patient().connect(&(direct.url() + query)).await.unwrap();
        let probes = direct.commands().into_iter();
        let probes = probes.filter(|command| command.connection == 1 && command.is_script_probe());
        assert_eq!(probes.count(), expected, "{query}");
    }
}
