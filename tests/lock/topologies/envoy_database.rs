//! Guarantee 1: Envoy applies `SELECT` to connections that its clients share, and forgets it when it
//! reconnects. So it never gets that command.

use lock_runtime::{LockError, LockErrorKind, StoreErrorKind};
use tests::known_proxies::{ALL, Double};
use tests::locks::lock_exclusive;
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;

use super::proxies::lock_and_release;

const ENVOYS: [Double; 2] = [Double::Envoy, Double::EnvoyResp3];

fn has_selected(proxy: &Proxy) -> bool {
    proxy.commands().iter().any(|command| command.is("SELECT"))
}

#[track_caller]
fn assert_rejected(error: &LockError, envoy: &Proxy) {
    assert!(!has_selected(envoy), "{error}");
    let kind = error.store_error().unwrap().kind();
    assert_eq!(kind, StoreErrorKind::Configuration, "{error}");
    for advice in ["use database 0", "prefix", "stop", "restart Envoy"] {
        assert!(error.to_string().contains(advice), "{error}");
    }
    assert!(!format!("{error:?}").contains("hunter2"), "{error}");
}

#[tokio::test]
async fn connecting_fails_and_database_0_works() {
    let server = RedisServer::start().await;
    for (double, query) in ENVOYS
        .into_iter()
        .flat_map(|it| [(it, ""), (it, "?protocol=2")])
    {
        let envoy = double.start(&server);
        envoy.every("AUTH", Fault::Reply(b"+OK\r\n".into()));
        envoy.every_where(
            |command| command.is("HELLO") && command.args.len() > 2,
            Fault::error("NOAUTH Authentication required."),
        );
        for login in ["", ":hunter2@"] {
            let url = |database| {
                format!(
                    "redis://{login}127.0.0.1:{}/{database}{query}",
                    envoy.port()
                )
            };
            let error = patient().connect(&url(1)).await.unwrap_err();
            assert_eq!(error.kind(), LockErrorKind::Connect);
            assert_rejected(&error, &envoy);
            lock_and_release(&patient().connect(&url(0)).await.unwrap()).await;
        }
    }
}

#[tokio::test]
async fn each_call_of_a_lazy_manager_fails() {
    let server = RedisServer::start().await;
    for double in ENVOYS {
        let envoy = double.start(&server);
        let locks = patient().connect_lazy(&(envoy.url() + "/1")).unwrap();
        for _ in 0..2 {
            assert_rejected(&lock_exclusive(&locks, "a").await.unwrap_err(), &envoy);
        }
        assert!(!envoy.commands().iter().any(Command::is_about_a_lock));
    }
}

#[tokio::test]
async fn later_connection_is_checked_too() {
    let server = RedisServer::start().await;
    for double in ENVOYS {
        let (address, envoy) = (Proxy::start(server.port()), double.start(&server));
        let locks = patient().connect(&(address.url() + "/1")).await.unwrap();
        lock_and_release(&locks).await;
        address.set_target(envoy.port());
        address.cut();
        assert_rejected(&lock_exclusive(&locks, "a").await.unwrap_err(), &envoy);
    }
}

/// After a disconnect, the manager tries the shorter handshakes that twemproxy needs.
#[tokio::test]
async fn envoy_is_recognized_after_handshakes_were_cut_off() {
    let server = RedisServer::start().await;
    for (double, cuts) in ENVOYS.into_iter().flat_map(|it| [(it, 1), (it, 2)]) {
        let envoy = double.start(&server);
        let balancer = Proxy::start(envoy.port());
        for _ in 0..cuts {
            balancer.next("HELLO", Fault::CutRequest);
        }
        let error = patient().connect(&(balancer.url() + "/1")).await;
        assert_rejected(&error.unwrap_err(), &envoy);
    }
}

#[tokio::test]
async fn missing_password_fails_before_the_database_is_selected() {
    let server = RedisServer::start().await;
    let envoy = Proxy::start(server.port());
    envoy.every("*", Fault::error("NOAUTH Authentication required."));
    let error = patient().connect(&(envoy.url() + "/1")).await.unwrap_err();
    assert!(error.to_string().contains("NOAUTH"), "{error}");
    assert!(!has_selected(&envoy));
}

#[tokio::test]
async fn one_envoy_in_a_quorum_fails_the_connect() {
    let quorum = QuorumSet::start(3).await;
    for at in 0..3 {
        let mut proxies = quorum.proxies();
        proxies[at] = Double::Envoy.start(&quorum.servers()[at]);
        let error = patient().connect(&(url_through(&proxies) + "/1")).await;
        assert_rejected(&error.unwrap_err(), &proxies[at]);
    }
}

#[tokio::test]
async fn envoy_before_the_primary_of_sentinel_fails_the_connect() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    let primary = &set.servers()[0];
    for double in ENVOYS {
        let envoy = double.start(primary);
        let (from, to) = (primary.port(), envoy.port());
        let map = move |host: &str, port| (host.to_owned(), if port == from { to } else { port });
        let error = patient()
            .address_map(map)
            .connect(&(set.url() + "/1"))
            .await;
        let error = error.unwrap_err();
        assert!(error.to_string().contains("use database 0"), "{error}");
        assert!(!has_selected(&envoy));
    }
}

#[tokio::test]
async fn other_servers_and_proxies_select_the_database() {
    let server = RedisServer::start().await;
    let others = ALL.into_iter().filter(|double| !ENVOYS.contains(double));
    let mut proxies: Vec<_> = others.map(|double| double.start(&server)).collect();
    // Envoy's `tcp_proxy` is like the first. The others disconnect on commands that they lack.
    let [plain, restricted, without_probes] = [(); 3].map(|()| Proxy::start(server.port()));
    for proxy in [&restricted, &without_probes] {
        proxy.every("HELLO", Fault::CutRequest);
    }
    without_probes.every_where(Command::is_script_probe, Fault::CutRequest);
    proxies.extend([plain, restricted, without_probes]);
    for (proxy, query) in proxies
        .iter()
        .flat_map(|it| [(it, "/1"), (it, "/1?protocol=2")])
    {
        let locks = patient().connect(&(proxy.url() + query)).await.unwrap();
        let guard = lock_exclusive(&locks, "a").await.unwrap();
        assert!(has_selected(proxy) && !server.exists("lock:a").await);
        guard.release().await;
    }
}
