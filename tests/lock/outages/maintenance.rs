//! A restart or failover that loses no data ends no wait and no renewed lease (guarantee 9).

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::cluster::ClusterSet;
use tests::locks::{TTL, lock_exclusive};
use tests::managers::patient;
use tests::proxy::Proxy;
use tests::quorum::url_of;
use tests::sentinels::{is_synchronized, start_with_replica};
use tests::server::RedisServer;
use tests::twemproxy::Twemproxy;
use tests::{PATIENCE, eventually};
use tokio::time::{Instant, sleep, timeout};

const DOWNTIME: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Work {
    reports: Cell<u32>,
    turns: Cell<u32>,
    is_in_turn: Cell<bool>,
    is_stopped: Cell<bool>,
}

/// Has the options of the manual's takeover recipe.
#[redis_lock(key = "report", ttl = "30s", renew, max_hold = "30m", on_lost = cancel,
             wait = "2h", hold_after_ok = "24h", manager = locks,
             or_else = |error| if error.is_done() { Ok(()) } else { Err(error) })]
async fn stand_by(locks: &LockManager, work: &Work) -> Result<(), LockError> {
    work.reports.update(|reports| reports + 1);
    Ok(())
}

#[redis_lock(key = "stock", ttl = "30s", wait = "2h", manager = locks)]
async fn take_turn(locks: &LockManager, work: &Work) -> Result<(), LockError> {
    assert!(!work.is_in_turn.replace(true), "two bodies overlap");
    sleep(Duration::from_millis(10)).await;
    work.is_in_turn.set(false);
    work.turns.update(|turns| turns + 1);
    Ok(())
}

/// Runs two standbys, and three callers that take turns.
async fn run_host(locks: &LockManager, work: &Work) {
    let standbys = (0..2).map(|_| async { stand_by(locks, work).await.unwrap() });
    let callers = (0..3).map(|_| async {
        while !work.is_stopped.get() {
            take_turn(locks, work).await.unwrap();
        }
    });
    tokio::join!(join_all(standbys), join_all(callers));
}

async fn wait_for_turns(work: &Work) {
    let before = work.turns.get();
    let has_progress = async || work.turns.get() > before + 20;
    eventually("callers take turns", PATIENCE * 6, has_progress).await;
}

/// Runs `maintenance` beside three waiting hosts, and a fourth that holds the report's lock. That
/// host then gives the report up, and one standby must take over.
async fn assert_outlasts(url: &str, replicas: u32, maintenance: impl Future<Output = ()>) {
    // A longer timeout would hide the errors of a Cluster.
    let connect = async |_| {
        let builder = patient().response_timeout(DOWNTIME * 2 / 3);
        let builder = builder.replicas(replicas).replicas_within(DOWNTIME / 3);
        builder.connect(url).await.unwrap()
    };
    let hosts = join_all((0..3).map(connect)).await;
    let first = patient().replicas(replicas).replicas_within(PATIENCE / 2);
    let first = first.connect(url).await.unwrap();
    let hold = |key| first.lock(key, TTL).renew().acquire(OnDrop::Release);
    let (report, stock) = tokio::try_join!(hold("report"), hold("stock")).unwrap();
    let work = Work::default();
    let operator = async {
        for locks in &hosts {
            for key in ["report", "stock"] {
                eventually("the host has seen the holder", PATIENCE, async || {
                    lock_exclusive(locks, key).await.unwrap_err().is_busy()
                })
                .await;
            }
        }
        stock.release().await;
        wait_for_turns(&work).await;
        maintenance.await;
        let deadline = || Instant::now() + report.remaining();
        let before = deadline();
        wait_for_turns(&work).await;
        work.is_stopped.set(true);
        let is_renewed = async || deadline() > before + TTL / 10;
        eventually("the lease is renewed", TTL, is_renewed).await;
        assert!(!report.is_lost() && work.reports.get() == 0);
        assert_eq!(report.release().await, ReleaseOutcome::Released);
    };
    let hosts = join_all(hosts.iter().map(|locks| run_host(locks, &work)));
    let all = Box::pin(async { tokio::join!(hosts, operator) });
    timeout(PATIENCE * 12, all).await.expect("a call hangs");
    assert_eq!(work.reports.get(), 1);
}

async fn restart<'a>(servers: impl IntoIterator<Item = &'a RedisServer> + Copy) {
    join_all(servers.into_iter().map(RedisServer::shut_down)).await;
    sleep(DOWNTIME).await;
    join_all(servers.into_iter().map(RedisServer::restart)).await;
}

#[tokio::test]
async fn address_leads_to_a_demoted_primary() {
    let (primary, replica) = start_with_replica().await;
    let balancer = Proxy::start(primary.port());
    let failover = async {
        primary.call::<()>(&["FAILOVER"]).await;
        let is_demoted = async || is_synchronized(&primary).await;
        eventually("the primary is demoted", PATIENCE, is_demoted).await;
        // Wakes the standbys, as HAProxy does when it closes the sessions of a former primary.
        balancer.cut();
        sleep(DOWNTIME).await;
        balancer.set_target(replica.port());
    };
    assert_outlasts(&balancer.url(), 0, failover).await;
}

#[tokio::test]
async fn restart_of_one_server() {
    let server = RedisServer::start_aof().await;
    assert_outlasts(&server.url(), 0, restart([&server])).await;
}

#[tokio::test]
async fn restart_behind_a_balancer() {
    let server = RedisServer::start_aof().await;
    let balancer = Proxy::start(server.port());
    assert_outlasts(&balancer.url(), 0, restart([&server])).await;
}

#[tokio::test]
async fn restart_through_twemproxy() {
    let server = RedisServer::start_aof().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    assert_outlasts(&url_of("redis", [twemproxy.port]), 0, restart([&server])).await;
}

#[tokio::test]
async fn restart_of_a_cluster() {
    let cluster = ClusterSet::start_small().await;
    assert_outlasts(&cluster.url(), 0, restart(cluster.nodes())).await;
}

#[tokio::test]
async fn restart_of_the_majority_of_a_quorum() {
    let servers = join_all((0..3).map(|_| RedisServer::start_aof())).await;
    let url = url_of("redis+quorum", servers.iter().map(RedisServer::port));
    assert_outlasts(&url, 0, restart(&servers[..2])).await;
}

#[tokio::test]
async fn restart_of_the_replica_that_must_acknowledge() {
    let (primary, replica) = start_with_replica().await;
    assert_outlasts(&primary.url(), 1, restart([&replica])).await;
}

#[tokio::test]
async fn restart_of_the_replica_under_min_replicas_to_write() {
    let (primary, replica) = start_with_replica().await;
    primary.config_set("min-replicas-to-write", "1").await;
    assert_outlasts(&primary.url(), 0, restart([&replica])).await;
}
