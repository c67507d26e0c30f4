//! Locks behind Redis proxies.

use std::time::Duration;

use lock_runtime::{LockManager, ReleaseOutcome, StoreErrorKind};
use tests::conformance::{Managers, assert_conformance};
use tests::fairness::assert_every_process_gets_a_share;
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::twemproxy::Twemproxy;
use tests::{PATIENCE, eventually, free_port};

use super::known_proxies::assert_calls_fail_until_scripts_are_allowed;

const TTL: Duration = Duration::from_secs(30);

pub(super) async fn lock_and_release(locks: &LockManager) {
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Returns `true` if the connection that carried the latest release had switched to RESP3.
fn used_resp3(proxy: &Proxy) -> bool {
    let commands = proxy.commands();
    let last = commands
        .iter()
        .rfind(|command| command.is_script_on("lock:order:1"))
        .expect("a release")
        .connection;
    commands
        .iter()
        .any(|command| command.connection == last && command.words() == ["HELLO", "3"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_lock_works_through_twemproxy() {
    let server = RedisServer::start().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    let url = format!("redis://127.0.0.1:{}", twemproxy.port);
    let one = patient().connect(&url).await.unwrap();
    let other = patient()
        .connect(&format!("{url}?protocol=2"))
        .await
        .unwrap();
    assert_conformance(&Managers {
        one,
        other,
        servers: Box::new(()),
    })
    .await;
}

#[tokio::test]
async fn every_process_gets_a_share_through_twemproxy() {
    let server = RedisServer::start().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    assert_every_process_gets_a_share(&format!("redis://127.0.0.1:{}", twemproxy.port)).await;
}

#[tokio::test]
async fn waiting_inspecting_and_releasing_through_twemproxy_need_no_reconnect() {
    let server = RedisServer::start().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    let counter = Proxy::start(twemproxy.port);
    let locks = patient().connect(&counter.url()).await.unwrap();
    let accepted = counter.accepted();
    server.set_px("lock:order:1", "another holder", 300).await;
    let guard = hold(locks.lock("order:1", TTL).wait(TTL)).await;
    assert!(locks.inspect("order:1").await.unwrap().is_some());
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    assert_eq!(counter.accepted(), accepted);
}

/// Guarantee 9: twemproxy disconnects on a script without keys, and on `SCRIPT LOAD`.
#[tokio::test]
async fn calls_through_twemproxy_fail_only_until_the_server_allows_scripts() {
    let server = RedisServer::start().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    let url = format!("redis://127.0.0.1:{}", twemproxy.port);
    assert_calls_fail_until_scripts_are_allowed(&server, &url).await;
}

#[tokio::test]
async fn connecting_through_twemproxy_requires_the_right_password_and_database_0() {
    let server = RedisServer::start().await;
    server.config_set("requirepass", "hunter2").await;
    let twemproxy = Twemproxy::start(&server, Some("hunter2")).await;
    let url = |credentials: &str| format!("redis://{credentials}127.0.0.1:{}", twemproxy.port);
    for credentials in [":hunter2@", "default:hunter2@"] {
        lock_and_release(&patient().connect(&url(credentials)).await.unwrap()).await;
    }
    for (credentials, expected) in [("", "NOAUTH"), (":hunter3@", "invalid password")] {
        let error = patient().connect(&url(credentials)).await.unwrap_err();
        assert_eq!(
            error.store_error().unwrap().kind(),
            StoreErrorKind::Refused,
            "{error}"
        );
        assert!(
            error.to_string().contains(expected) && !error.to_string().contains("hunter"),
            "{error}"
        );
    }
    let error = patient()
        .connect(&format!("{}/2", url(":hunter2@")))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("only database 0"), "{error}");
}

#[tokio::test]
async fn manager_uses_resp2_after_a_rejected_hello_until_it_reconnects() {
    let server = RedisServer::start().await;
    for fault in [
        Fault::error("ERR unsupported command 'HELLO'"),
        Fault::error("unsupported command 'hello'"),
        Fault::error("ERR invalid request"),
        Fault::error("ERR command 'HELLO' is not allowed"),
        Fault::error("NOAUTH Authentication required."),
        Fault::error("NOPROTO unsupported protocol version"),
        Fault::CutRequest,
    ] {
        let proxy = Proxy::start(server.port());
        proxy.every("HELLO", fault.clone());
        let locks = patient()
            .connect(&proxy.url())
            .await
            .unwrap_or_else(|error| panic!("{fault:?}: {error}"));
        lock_and_release(&locks).await;
        assert!(!used_resp3(&proxy), "{fault:?}");

        // Simulate a failover, after which the address leads to a server that supports RESP3.
        proxy.clear_faults();
        proxy.cut();
        lock_and_release(&locks).await;
        assert!(used_resp3(&proxy), "{fault:?}");
    }
}

#[tokio::test]
async fn restricted_proxy_may_deny_ping_and_gets_the_user_name() {
    let server = RedisServer::start().await;
    let user = [
        "ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-ping",
    ];
    server.call::<()>(&user).await;
    let proxy = Proxy::start(server.port());
    proxy.every("HELLO", Fault::CutRequest);
    let url = format!("redis://app:secret@127.0.0.1:{}", proxy.port());
    lock_and_release(&patient().connect(&url).await.unwrap()).await;
}

#[tokio::test]
async fn default_user_in_the_url_is_sent_with_resp2() {
    let server = RedisServer::start().await;
    // A default user without a password accepts any, but only with its name.
    let url = format!("redis://default:any@127.0.0.1:{}?protocol=2", server.port());
    lock_and_release(&patient().connect(&url).await.unwrap()).await;
}

#[tokio::test]
async fn manager_still_uses_resp3_if_one_handshake_is_cut_off() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.next("HELLO", Fault::CutRequest);
    lock_and_release(&patient().connect(&proxy.url()).await.unwrap()).await;
    assert!(used_resp3(&proxy));
}

/// Guarantee 10: several balancers share an address, and some of them have no server yet.
#[tokio::test]
async fn balancers_without_a_server_are_not_mistaken_for_twemproxy() {
    let server = RedisServer::start().await;
    // Each bit closes one of the first four connections.
    for closed in 0..16_u64 {
        let proxy = Proxy::start(server.port());
        proxy.every_where(
            move |command| (closed >> (command.connection - 1)) & 1 == 1,
            Fault::CutRequest,
        );
        let mut locks = None;
        eventually("the manager connects", PATIENCE, async || {
            locks = patient().connect(&proxy.url()).await.ok();
            locks.is_some()
        })
        .await;
        lock_and_release(&locks.unwrap()).await;
        assert!(used_resp3(&proxy), "{closed:04b}");
    }
}

#[tokio::test]
async fn proxy_may_disconnect_on_any_command_of_the_handshake() {
    let server = RedisServer::start().await;
    for name in ["HELLO", "CLIENT", "SCRIPT", "SUBSCRIBE"] {
        let proxy = Proxy::start(server.port());
        proxy.every(name, Fault::CutRequest);
        lock_and_release(&patient().connect(&proxy.url()).await.unwrap()).await;
    }
}

#[tokio::test]
async fn error_of_a_closed_connection_names_a_proxy_without_a_server() {
    let balancer = Proxy::start(free_port());
    for scheme in ["redis", "rediss"] {
        let url = format!("{scheme}://127.0.0.1:{}", balancer.port());
        let error = patient().connect(&url).await.unwrap_err().to_string();
        assert!(error.contains("proxy") && error.contains("TLS"), "{error}");
    }
}

#[tokio::test]
async fn protocol_2_in_the_url_selects_resp2() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    lock_and_release(
        &patient()
            .connect(&format!("{}?protocol=2", proxy.url()))
            .await
            .unwrap(),
    )
    .await;
    assert!(
        !proxy
            .commands()
            .iter()
            .any(|command| command.words() == ["HELLO", "3"])
    );
}
