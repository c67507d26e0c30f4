//! `redis-lock ls` on a server that takes long to scan, and beside one that does not respond.

use std::time::{Duration, Instant};

use tests::PATIENCE;
use tests::cluster::{ClusterSet, key_in};
use tests::proxy::{Fault, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;

use super::run;

const LOCKS: usize = 20;
const SLOW_SCAN: &str = "locks that are held for less may be missing";

/// Returns a server with `LOCKS` locks, and a proxy through which a scan takes 8 s.
async fn large_and_distant_server() -> (RedisServer, Proxy) {
    let server = RedisServer::start().await;
    server.call::<()>(&["DEBUG", "POPULATE", "80000"]).await;
    for number in 0..LOCKS {
        let key = format!("lock:order:{number}");
        server.set_px(&key, "another", 600_000).await;
    }
    let proxy = Proxy::start(server.port());
    proxy.every("SCAN", Fault::DelayReply(Duration::from_millis(100)));
    (server, proxy)
}

#[tokio::test]
async fn ls_lists_every_lock_of_a_large_server_and_warns_that_short_ones_may_be_missing() {
    let (server, proxy) = large_and_distant_server().await;
    let arguments = ["--url", &proxy.url(), "--response-timeout", "30s", "ls"];
    let (status, table, errors) = run(&server, &arguments).await;
    assert_eq!(table.lines().skip(1).count(), LOCKS, "{table}");
    assert_eq!((status, errors.lines().count()), (0, 1), "{errors}");
    assert!(errors.contains(SLOW_SCAN), "{errors}");
}

/// A pattern with the prefix takes a second scan if the first one finds nothing.
#[tokio::test]
async fn ls_warns_even_if_only_its_first_scan_was_slow() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.next("SCAN", Fault::DelayReply(Duration::from_millis(3_100)));
    let url = proxy.url();
    let arguments = ["--url", &url, "--response-timeout=30s", "ls", "lock:job*"];
    let (status, _, errors) = run(&server, &arguments).await;
    assert_eq!(
        (status, errors.matches(SLOW_SCAN).count()),
        (0, 1),
        "{errors}"
    );
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn ls_reports_a_long_scan_on_a_terminal() {
    let (server, proxy) = large_and_distant_server().await;
    let script = r#"exec "$LOCK" --response-timeout 30s ls >/dev/null"#;
    let mut command = std::process::Command::new("script");
    command
        .args(["/dev/null", "-qec", script])
        .env("LOCK", super::redis_lock(&server, &[]).get_program())
        .env("REDIS_URL", proxy.url())
        .env("SHELL", "/bin/sh");
    let ls = tests::process::Process::spawn_interactive(&mut command).unwrap();
    assert!(ls.wait(PATIENCE * 6).await.success());
    let lines = ls.lines();
    std::assert_matches!(&lines[..], [first, _] if first.contains("still scanning"),
        "{lines:?}"
    );
}

/// A short lock can be released between the scan and its inspection.
#[tokio::test]
async fn ls_advises_most_even_if_fewer_locks_remain_after_the_scan() {
    let server = RedisServer::start().await;
    for key in ["lock:a", "lock:b", "lock:c", "lock:d"] {
        server.set_px(key, "another", 600_000).await;
    }
    let proxy = Proxy::start(server.port());
    proxy.next("SCAN", Fault::HoldReply);
    let url = proxy.url();
    let arguments = ["--url", &url, "--response-timeout=30s", "ls", "--most=3"];
    let release = async {
        let has_scanned = async || {
            let stats: String = server.call(&["INFO", "commandstats"]).await;
            stats.contains("cmdstat_scan")
        };
        tests::eventually("the keys are scanned", PATIENCE, has_scanned).await;
        server.call::<()>(&["DEL", "lock:a", "lock:b"]).await;
        proxy.release();
    };
    let ((_, table, errors), ()) = tokio::join!(run(&server, &arguments), release);
    assert!(table.lines().skip(1).count() < 3, "{table}");
    assert!(errors.contains("raise --most"), "{errors}");
}

/// Runs `ls`, which must list one lock and end long before its time limit. Returns its warnings.
async fn warnings_of_ls(server: &RedisServer, url: &str) -> String {
    let began = Instant::now();
    let timeouts = ["--connect-timeout=3s", "--response-timeout=3s"];
    let (status, table, errors) =
        run(server, &["--url", url, timeouts[0], timeouts[1], "ls"]).await;
    assert_eq!((status, table.lines().count()), (0, 2), "{errors}{table}");
    assert!(began.elapsed() < PATIENCE * 6);
    errors
}

#[tokio::test]
async fn ls_skips_a_cluster_node_that_does_not_respond_and_does_not_advise_most() {
    let cluster = ClusterSet::start_small().await;
    let key = key_in("order:", &(0..=100));
    let key = format!("lock:{key}");
    let healthy = cluster.owner_of(&key).await;
    healthy.set_px(&key, "another", 600_000).await;
    let url = format!("redis+cluster://127.0.0.1:{}", healthy.port());
    for node in cluster.nodes() {
        node.config_set("cluster-node-timeout", "600000").await;
    }
    cluster.owner_of("{a}").await.pause();
    let errors = warnings_of_ls(healthy, &url).await;
    assert!(errors.contains("did not respond"), "{errors}");
    assert!(!errors.contains("--most"), "{errors}");
}

#[tokio::test]
async fn ls_skips_a_quorum_server_that_stops_responding() {
    let quorum = QuorumSet::start(3).await;
    for server in quorum.servers() {
        server.set_px("lock:a", "another", 600_000).await;
    }
    let proxies = quorum.proxies();
    proxies[1].every("SCAN", Fault::HoldRequest);
    let errors = warnings_of_ls(&quorum.servers()[0], &url_through(&proxies)).await;
    assert!(
        errors.lines().all(|line| line.contains(SLOW_SCAN)),
        "{errors}"
    );
}
