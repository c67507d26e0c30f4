//! Quorum (Redlock): locks on a majority of independent servers.

mod connecting;
mod faults;
mod split_votes;
mod stale_key;
mod tokens;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{
    Key, LockErrorKind, LockManager, OnDrop, OptionFault, ReleaseOutcome, ServerRole, TopologyKind,
};
use tests::history::History;
use tests::locks::hold;
use tests::monitor::Monitor;
use tests::poll::drop_after;
use tests::quorum::QuorumSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(30);
const KEY: &str = "lock:order:1";

/// Connects with timeouts that are long enough for a busy machine.
async fn connect_patient(quorum: &QuorumSet) -> LockManager {
    let builder = tests::managers::patient();
    builder.connect(&quorum.url()).await.unwrap()
}

async fn wait_until_no_keys(quorum: &QuorumSet) {
    for server in quorum.servers() {
        eventually("no key is left", PATIENCE, async || {
            server.keys("*").await.is_empty()
        })
        .await;
    }
}

/// A lock is set on all servers and released on all of them, at a cost of two commands per server
/// (guarantee 1, guarantee 3).
#[tokio::test]
async fn lock_costs_two_commands_per_server() {
    let quorum = QuorumSet::start(5).await;
    let locks = connect_patient(&quorum).await;
    let monitors: Vec<_> = quorum.servers().iter().map(Monitor::attach).collect();
    for _ in 0..20 {
        let guard = hold(locks.lock("order:1", TTL)).await;
        eventually("all servers have the key", PATIENCE, async || {
            quorum.count(KEY).await == 5
        })
        .await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    locks.shutdown(PATIENCE).await.unwrap();
    for monitor in &monitors {
        let wire = monitor.wire().await;
        let sent = wire
            .iter()
            .filter(|command| command.is("SET") || command.is("EVALSHA"))
            .count();
        assert_eq!(sent, 40, "{wire:?}");
    }
    wait_until_no_keys(&quorum).await;
    let topology = locks.topology();
    assert_eq!(
        (topology.kind, topology.servers.len()),
        (TopologyKind::Quorum, 5)
    );
    assert!(
        topology
            .servers
            .iter()
            .all(|server| server.role == ServerRole::Voter && server.is_connected)
    );
}

/// A killed holder left its key on only one server. The stale key does not block a waiter, because
/// the waiter's last attempt goes to all servers (guarantee 4).
#[tokio::test]
async fn stale_key_on_one_server_does_not_block_a_waiter() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    for alone in 0..3 {
        for server in quorum.servers() {
            server.set_px(KEY, "killed", 60_000).await;
        }
        // After a call has found the lock busy, the next call tries a single server first, before
        // it tries all of them.
        let short = locks
            .lock("order:1", TTL)
            .wait(Duration::from_millis(1))
            .acquire(OnDrop::Release);
        assert!(short.await.is_err_and(|error| error.is_busy()));
        for (at, server) in quorum.servers().iter().enumerate() {
            if at != alone {
                server.del(KEY).await;
            }
        }
        let guard = hold(locks.lock("order:1", TTL).wait(Duration::from_millis(30))).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// Options that a quorum does not support are rejected before anything is sent (guarantee 4).
#[tokio::test]
async fn quorum_rejects_the_permits_and_fenced_options() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    let monitors: Vec<_> = quorum.servers().iter().map(Monitor::attach).collect();
    let permits = locks
        .lock("order:1", TTL)
        .permits(3)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let fenced = locks
        .lock("order:1", TTL)
        .fenced()
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    for (error, fault) in [
        (permits, OptionFault::PermitsOfQuorum),
        (fenced, OptionFault::FencedOfQuorum),
    ] {
        assert_eq!(error.kind(), LockErrorKind::InvalidOption);
        assert_eq!(error.option_fault(), Some(fault));
        assert!(
            error.to_string().contains("quorum") && error.to_string().contains(KEY),
            "{error}"
        );
    }
    for monitor in &monitors {
        assert_eq!(monitor.wire().await.len(), 0);
    }
}

/// A multi-key call acquires all of its keys or none, and readers exclude a writer (guarantee 1).
#[tokio::test]
async fn multi_key_and_read_locks_block_conflicting_calls_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    let others = connect_patient(&quorum).await;
    let both = hold(locks.lock_all(["a", "b"], TTL)).await;
    let error = others
        .lock_all(["b", "c"], TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.key()),
        (LockErrorKind::Busy, Some("lock:b"))
    );
    assert_eq!(
        quorum.count("lock:c").await,
        0,
        "the failed call should hold no key"
    );
    assert_eq!(both.release().await, ReleaseOutcome::Released);

    let one = hold(locks.lock("r", TTL).shared()).await;
    let other = hold(others.lock("r", TTL).shared()).await;
    assert_eq!(
        others
            .lock("r", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .kind(),
        LockErrorKind::Busy
    );
    assert_eq!(one.release().await, ReleaseOutcome::Released);
    assert_eq!(
        locks
            .lock("r", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .kind(),
        LockErrorKind::Busy
    );
    assert_eq!(other.release().await, ReleaseOutcome::Released);
    assert_eq!(
        hold(locks.lock("r", TTL)).await.release().await,
        ReleaseOutcome::Released
    );
    wait_until_no_keys(&quorum).await;
}

/// A waiter in another process is woken by the release, not by the expiry of the lease
/// (guarantee 10).
#[tokio::test]
async fn waiter_is_woken_by_the_release() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    let others = connect_patient(&quorum).await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    let monitors: Vec<_> = quorum.servers().iter().map(Monitor::attach).collect();
    let waiting = tokio::spawn(async move {
        hold(others.lock("order:1", TTL).wait(TTL))
            .await
            .release()
            .await
    });
    for monitor in &monitors {
        monitor
            .wait_for(|command| command.is_script_on(KEY) && !command.in_script())
            .await;
        monitor.settled().await;
    }
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    // Without a notification, the waiter would retry only 10 s after its last attempt.
    let woken = tokio::time::timeout(PATIENCE / 2, waiting)
        .await
        .expect("the release wakes the waiter");
    assert_eq!(woken.unwrap(), ReleaseOutcome::Released);
}

/// A call that is dropped at any point leaves no key on any server (guarantee 3).
#[tokio::test]
async fn cancelled_call_leaves_no_key() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    for polls in 0..12 {
        drop(drop_after(locks.lock("order:1", TTL).acquire(OnDrop::Release), polls).await);
    }
    locks.shutdown(PATIENCE).await.unwrap();
    wait_until_no_keys(&quorum).await;
}

/// Losing a minority of the servers fails no call. Losing a majority results in `Unavailable`, not
/// `Busy` (guarantee 5).
#[tokio::test]
async fn quorum_is_unavailable_only_without_a_majority() {
    let quorum = QuorumSet::start(5).await;
    // With two of five servers down, each acquisition needs a reply from all three remaining
    // servers, so the response timeout must be long enough for a busy machine.
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(Duration::from_secs(3));
    let locks = builder.connect(&quorum.url()).await.unwrap();
    let servers = quorum.servers();
    for server in &servers[..2] {
        server.kill().await;
    }
    for _ in 0..50 {
        let guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    servers[2].kill().await;
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    assert!(
        error
            .to_string()
            .contains("of 5 quorum servers did not respond"),
        "{error}"
    );
    eventually("the partial grants are rolled back", PATIENCE, async || {
        servers[3].keys("*").await.is_empty() && servers[4].keys("*").await.is_empty()
    })
    .await;
    for server in &servers[..3] {
        server.restart().await;
    }
    eventually("a majority is available again", PATIENCE, async || {
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .is_ok()
    })
    .await;
    drop(locks);
    let alone = LockManager::connect("redis+quorum://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3")
        .await
        .unwrap_err();
    assert!(
        alone
            .to_string()
            .contains("3 of 3 servers of the quorum cannot be used"),
        "{alone}"
    );
}

/// If a minority of the servers is unresponsive, the first call is delayed by at most the response
/// timeout, and later calls are not delayed. If a majority is unresponsive, each call times out. No
/// orphaned key remains after the servers resume (guarantee 3, guarantee 5).
///
/// Run with `--nocapture` to print the measured durations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_do_not_wait_for_unresponsive_servers() {
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
    let quorum = QuorumSet::start(5).await;
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(RESPONSE_TIMEOUT);
    let locks = builder.connect(&quorum.url()).await.unwrap();
    let cycle = async || {
        let guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    };
    cycle().await;
    let servers = quorum.servers();
    servers[..2].iter().for_each(RedisServer::pause);
    let began = Instant::now();
    for _ in 0..100 {
        cycle().await;
    }
    // Waiting for the paused servers would have taken 400 s.
    assert!(
        began.elapsed() < Duration::from_secs(30),
        "{:?}",
        began.elapsed()
    );
    println!("two of five paused: 100 locks in {:?}", began.elapsed());

    servers[2].pause();
    let calls: Vec<_> = (0..20)
        .map(|n| {
            let call = locks
                .lock(Key::verbatim(format!("order:{n}")), TTL)
                .acquire(OnDrop::Release);
            tokio::spawn(async move {
                let began = Instant::now();
                let error = call.await.unwrap_err();
                assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
                began.elapsed()
            })
        })
        .collect();
    let mut longest = Duration::ZERO;
    for call in calls {
        longest = longest.max(call.await.unwrap());
    }
    println!("three of five paused: slowest call {longest:?}, timeout {RESPONSE_TIMEOUT:?}");
    assert!(longest < RESPONSE_TIMEOUT * 2, "{longest:?}");

    servers[..3].iter().for_each(RedisServer::resume);
    let began = Instant::now();
    // `wait_until_no_keys` times out well before the ttl elapses, so it succeeds only if the
    // manager deletes the keys.
    wait_until_no_keys(&quorum).await;
    println!(
        "all keys were deleted {:?} after the servers resumed",
        began.elapsed()
    );
    cycle().await;
}

/// Mutual exclusion holds while two or three of five servers are paused and resumed (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pausing_servers_preserves_mutual_exclusion() {
    let quorum = QuorumSet::start(5).await;
    let history = History::new();
    let stop = Arc::new(AtomicBool::new(false));
    let granted = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for _ in 0..4 {
        let builder = LockManager::builder().connect_timeout(PATIENCE);
        let locks = builder.connect(&quorum.url()).await.unwrap();
        for n in 0..4_usize {
            let locks = locks.clone();
            let history = history.clone();
            let stop = Arc::clone(&stop);
            let granted = Arc::clone(&granted);
            tasks.push(tokio::spawn(async move {
                let mut n = n;
                while !stop.load(Ordering::Relaxed) {
                    n += 1;
                    let ttl = Duration::from_secs(1);
                    let key = format!("k:{}", n % 3);
                    let attempt = locks
                        .lock(Key::verbatim(key), ttl)
                        .wait(Duration::from_millis(300))
                        .acquire(OnDrop::Release)
                        .await;
                    let Ok(guard) = attempt else { continue };
                    let until = Instant::now() + guard.remaining();
                    let section = history.enter(guard.key(), until, guard.token(), None);
                    tokio::time::sleep(Duration::from_millis(3)).await;
                    drop(section);
                    guard.release().await;
                    granted.fetch_add(1, Ordering::Relaxed);
                }
                locks.shutdown(PATIENCE).await.ok();
            }));
        }
    }
    let wait_for_grants = async |more: u64| {
        let before = granted.load(Ordering::Relaxed);
        eventually("locks are granted", PATIENCE * 12, async || {
            granted.load(Ordering::Relaxed) >= before + more
        })
        .await;
    };
    wait_for_grants(50).await;
    for stopped in [2, 3, 2, 3] {
        for server in &quorum.servers()[..stopped] {
            server.pause();
        }
        if stopped == 2 {
            wait_for_grants(50).await;
        } else {
            // Nothing is granted without a majority. Let the pending calls time out.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for server in &quorum.servers()[..stopped] {
            server.resume();
        }
        wait_for_grants(50).await;
    }
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    history.assert_clean();
    wait_until_no_keys(&quorum).await;
}

/// A renewal restores the key on a server that restarted empty. So no competitor acquires the lock
/// when the other two servers lose their data later (guarantee 1).
#[tokio::test]
async fn renewal_restores_the_key_on_a_restarted_server() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    let others = connect_patient(&quorum).await;
    let guard = hold(locks.lock("order:1", Duration::from_secs(6)).renew()).await;
    let history = History::new();
    let section = history.enter(
        guard.key(),
        Instant::now() + PATIENCE * 10,
        guard.token(),
        None,
    );
    let stop = Arc::new(AtomicBool::new(false));
    let competitor = tokio::spawn({
        let history = history.clone();
        let stop = Arc::clone(&stop);
        async move {
            let mut busy = 0;
            while !stop.load(Ordering::Relaxed) {
                match others.lock("order:1", TTL).acquire(OnDrop::Release).await {
                    Ok(guard) => {
                        drop(history.enter(guard.key(), Instant::now() + TTL, guard.token(), None));
                        guard.release().await;
                    }
                    Err(error) => busy += u32::from(error.is_busy()),
                }
            }
            busy
        }
    });
    for restarted in quorum.servers() {
        restarted.restart().await;
        // A renewal restores the key on the restarted server. If the competitor's attempt occupies
        // the key at that moment, a later renewal restores it.
        eventually("the key is restored", PATIENCE * 6, async || {
            restarted.get(KEY).await.as_deref() == Some(guard.token())
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    assert!(competitor.await.unwrap() > 0);
    assert!(!guard.is_lost());
    drop(section);
    history.assert_clean();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    wait_until_no_keys(&quorum).await;
}
