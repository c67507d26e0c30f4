//! Faults in a quorum: servers that are down, unresponsive or slow, lose data, or reject commands.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::locks::hold;
use tests::monitor::{Executed, Monitor};
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::{PATIENCE, eventually};
use tokio::runtime::Builder;

use super::{KEY, TTL, connect_patient, wait_until_no_keys};

/// The response timeout for tests in which the manager must detect an unresponsive server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A quorum with a proxy in front of each server.
struct ProxiedQuorum {
    quorum: QuorumSet,
    proxies: Vec<Proxy>,
}

impl ProxiedQuorum {
    async fn start(count: usize) -> Self {
        let quorum = QuorumSet::start(count).await;
        let proxies = quorum.proxies();
        Self { quorum, proxies }
    }

    /// Connects a manager through the proxies.
    async fn connect(&self, response_timeout: Duration) -> LockManager {
        let connect_timeout = PATIENCE.min(response_timeout * 2);
        let builder = LockManager::builder()
            .connect_timeout(connect_timeout)
            .response_timeout(response_timeout);
        builder.connect(&url_through(&self.proxies)).await.unwrap()
    }

    /// Makes the server at this index unreachable, as if it had crashed.
    fn kill(&self, server: usize) {
        self.proxies[server].refuse_new_connections();
        self.proxies[server].cut();
    }

    async fn token_at(&self, server: usize) -> Option<String> {
        self.quorum.servers()[server].get(KEY).await
    }
}

fn is_acquisition(command: &Command) -> bool {
    let words = command.words();
    let is_script = command.is_script_on(KEY) && words.len() > 6;
    command.is("SET") && words[1] == KEY || is_script
}

fn is_renewal(command: &Command, ttl: &str) -> bool {
    (command.is("EVALSHA") || command.is("EVAL"))
        && command.words().last().is_some_and(|last| last == ttl)
}

/// A renewal recreates the key on a quorum server that has lost it. In these tests, the call that
/// started the renewal ends while the request to recreate the key is still in flight.
mod late_repair {
    use lock_runtime::OnDrop;

    use super::*;

    #[redis_lock(key = "order:<id>", ttl = "6s", manager = locks)]
    async fn outer(locks: &LockManager, proxied: &ProxiedQuorum, id: u64) -> Result<(), LockError> {
        eventually("all servers have the key", PATIENCE, async || {
            proxied.quorum.count(KEY).await == 3
        })
        .await;
        let token = proxied.token_at(0).await;
        proxied.quorum.servers()[2].flush().await;
        drop(proxied.proxies[2].take_commands());
        proxied.proxies[2].next_where(is_acquisition, Fault::HoldReply);
        inner(locks, proxied, id).await?;
        proxied.proxies[2].release();
        // Acquire a second lock and wait for its first renewal. By then, the manager has handled
        // the delayed reply for `order:1` and has sent any follow-up requests.
        let other = locks
            .lock("another", Duration::from_millis(2_700))
            .renew()
            .acquire(OnDrop::Release)
            .await?;
        proxied.proxies[0]
            .wait_for_where(|command| is_renewal(command, "2700"))
            .await;
        other.release().await;
        let is_done = async || locks.snapshot().releasing.is_empty();
        eventually("no cleanup is pending", PATIENCE, is_done).await;
        for server in 0..3 {
            assert_eq!(
                proxied.token_at(server).await,
                token,
                "the outer body should still hold the lock"
            );
        }
        let competitor = connect_patient(&proxied.quorum)
            .await
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await;
        assert_eq!(competitor.unwrap_err().kind(), LockErrorKind::Busy);
        Ok(())
    }

    #[redis_lock(key = "order:<id>", ttl = "6s", renew, manager = locks)]
    async fn inner(locks: &LockManager, proxied: &ProxiedQuorum, id: u64) -> Result<(), LockError> {
        proxied.proxies[2].wait_for_where(is_acquisition).await;
        Ok(())
    }

    /// A nested call's renewal starts to restore the key, and the nested call returns. The outer
    /// body must keep its lock (guarantee 1).
    #[tokio::test]
    async fn delay_in_restoring_a_key_does_not_lose_the_lock() {
        let proxied = ProxiedQuorum::start(3).await;
        let locks = proxied.connect(PATIENCE).await;
        outer(&locks, &proxied, 1).await.unwrap();
        wait_until_no_keys(&proxied.quorum).await;
    }

    /// A lock that is released while a renewal is restoring its key on one server leaves no key on
    /// any server (guarantee 3).
    #[tokio::test]
    async fn key_restored_after_the_release_is_deleted() {
        let proxied = ProxiedQuorum::start(3).await;
        let locks = proxied.connect(PATIENCE).await;
        // The ttl is longer than the test waits, so a key that is set late cannot just expire.
        let guard = hold(locks.lock("order:1", PATIENCE + PATIENCE / 5).renew()).await;
        eventually("all servers have the key", PATIENCE, async || {
            proxied.quorum.count(KEY).await == 3
        })
        .await;
        proxied.quorum.servers()[2].flush().await;
        drop(proxied.proxies[2].take_commands());
        proxied.proxies[2].next_where(is_acquisition, Fault::HoldRequest);
        proxied.proxies[2].wait_for_where(is_acquisition).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        proxied.proxies[2].release();
        wait_until_no_keys(&proxied.quorum).await;
    }
}

/// While one server is down or unresponsive, acquiring and releasing a lock still sends only two
/// commands to each healthy server (guarantee 5).
mod failed_server {

    use super::*;

    async fn assert_no_extra_commands(
        fail: impl AsyncFnOnce(&ProxiedQuorum),
        recover: impl AsyncFnOnce(&ProxiedQuorum),
    ) {
        let proxied = ProxiedQuorum::start(3).await;
        // With one of three servers down, each acquisition needs a reply from both remaining
        // servers, so the response timeout must be long enough for a busy machine.
        let response_timeout = Duration::from_secs(3);
        let locks = proxied.connect(response_timeout).await;
        let cycle = async || {
            let guard = hold(locks.lock("order:1", TTL)).await;
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        };
        cycle().await;
        wait_until_no_keys(&proxied.quorum).await;
        fail(&proxied).await;
        let monitors: Vec<_> = proxied.quorum.servers()[..2]
            .iter()
            .map(Monitor::attach)
            .collect();
        for _ in 0..50 {
            cycle().await;
        }
        // Sleep long enough that a background cleanup, if one were being retried, would send
        // several requests.
        tokio::time::sleep(response_timeout + Duration::from_secs(1)).await;
        for monitor in &monitors {
            let sent = monitor
                .wire()
                .await
                .iter()
                .filter(|command| command.is("SET") || command.is_script_on(KEY))
                .count();
            // The 50 locks need 100 commands, and a busy machine may cause a few resends on a spare
            // connection. A background cleanup would add at least one command per lock.
            assert!((100..125).contains(&sent), "{sent}");
        }
        recover(&proxied).await;
        wait_until_no_keys(&proxied.quorum).await;
    }

    #[tokio::test]
    async fn dead_server_causes_no_extra_commands() {
        assert_no_extra_commands(async |proxied| proxied.kill(2), async |_| {}).await;
    }

    #[tokio::test]
    async fn paused_server_causes_no_extra_commands() {
        let pause = async |proxied: &ProxiedQuorum| proxied.quorum.servers()[2].pause();
        assert_no_extra_commands(pause, async |proxied| proxied.quorum.servers()[2].resume()).await;
    }
}

/// One of three servers is dead, and the other two report that the lock is held. Whatever the order
/// of the replies, a call gets `Busy` rather than `Unavailable`, and a waiter keeps waiting
/// (guarantee 4).
#[tokio::test]
async fn held_lock_is_busy_despite_a_dead_server() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(PATIENCE).await;
    let others = connect_patient(&proxied.quorum).await;
    let guard = hold(others.lock("order:1", TTL)).await;
    proxied.kill(0);
    proxied.proxies[2].replies(Flow::Delay(Duration::from_millis(20)));
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Busy, "{error}");
    drop(proxied.proxies[2].take_commands());
    let waiting = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    proxied.proxies[2].wait_for_where(is_acquisition).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    wait_until_no_keys(&proxied.quorum).await;
}

/// A waiter retries a server that once failed to reply, when it needs that server for a majority
/// (guarantee 9).
#[tokio::test]
async fn waiter_retries_a_server_that_timed_out() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(RESPONSE_TIMEOUT).await;
    let others = connect_patient(&proxied.quorum).await;
    let warm = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(warm.release().await, ReleaseOutcome::Released);
    let guard = hold(others.lock("order:1", TTL)).await;
    proxied.proxies[0].black_hole();
    drop(proxied.proxies[0].take_commands());
    let waiting = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    let is_connected = |server: usize| locks.topology().servers[server].is_connected;
    eventually(
        "the server is marked as disconnected",
        PATIENCE,
        async || !is_connected(0),
    )
    .await;
    proxied.proxies[0].pass();
    eventually(
        "the server replies to other calls again",
        PATIENCE * 2,
        async || {
            let other = hold(locks.lock("another", TTL)).await;
            assert_eq!(other.release().await, ReleaseOutcome::Released);
            is_connected(0)
        },
    )
    .await;
    proxied.proxies[1].black_hole();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    proxied.proxies[1].pass();
    wait_until_no_keys(&proxied.quorum).await;
}

/// A server grants the lock after the attempt has already failed to get a majority. Its key is
/// rolled back, even if another attempt follows (guarantee 3).
#[tokio::test]
async fn late_grant_of_a_failed_attempt_is_rolled_back() {
    let proxied = ProxiedQuorum::start(5).await;
    let locks = proxied.connect(PATIENCE).await;
    let servers = proxied.quorum.servers();
    for server in &servers[2..] {
        server.set_px(KEY, "somebody", 60_000).await;
    }
    proxied.proxies[2].replies(Flow::Delay(Duration::from_millis(20)));
    for wait in [Duration::ZERO, Duration::from_millis(300)] {
        // The first server grants the lock, and the last three reject it. The second server's grant
        // arrives next, before the following attempt is decided.
        proxied.proxies[1].next_where(is_acquisition, Fault::DelayReply(Duration::from_millis(35)));
        let attempt = locks
            .lock("order:1", TTL)
            .wait(wait)
            .acquire(OnDrop::Release)
            .await;
        assert_eq!(attempt.unwrap_err().kind(), LockErrorKind::Busy);
        for server in &servers[..2] {
            eventually("the grant is rolled back", PATIENCE, async || {
                server.keys("*").await.is_empty()
            })
            .await;
        }
    }
}

/// Two servers grant or reject the lock while the connection to the third is still opening. When
/// that connection opens, the call has ended, so its `SET` must not be sent (guarantee 3).
#[tokio::test]
async fn finished_call_sends_no_acquisition_on_a_connection_that_opens_late() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(PATIENCE).await;
    let servers = proxied.quorum.servers();
    for held in [true, false] {
        for server in &servers[..2] {
            if held {
                server.set_px(KEY, "somebody", 60_000).await;
            } else {
                server.flush().await;
            }
        }
        let monitor = Monitor::attach(&servers[2]);
        proxied.proxies[2].every("HELLO", Fault::HoldReply);
        // Make the call on a new tokio runtime, which forces the manager to open new connections.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let attempt = runtime.spawn(locks.lock("order:1", TTL).acquire(OnDrop::Release));
        match attempt.await.unwrap() {
            Ok(guard) => assert_eq!(guard.release().await, ReleaseOutcome::Released),
            Err(error) => assert!(held && error.is_busy(), "{error}"),
        }
        // Gives the cleanup of a rejected call time to run.
        tokio::time::sleep(Duration::from_millis(300)).await;
        proxied.proxies[2].clear_faults();
        proxied.proxies[2].release();
        // The `SET` for `order:2` also waits for the connection to the third server. Its guard is
        // still held when the connection opens, so this `SET` must be sent.
        let next = runtime
            .spawn(locks.lock("order:2", TTL).acquire(OnDrop::Release))
            .await
            .unwrap()
            .unwrap();
        let sets_key = |command: &Executed, key: &str| command.is("SET") && command.args[1] == key;
        monitor
            .wait_for(|command| sets_key(command, "lock:order:2"))
            .await;
        let seen = monitor.settled().await;
        assert!(
            !seen.iter().any(|command| sets_key(command, KEY)),
            "{seen:#?}"
        );
        assert_eq!(next.release().await, ReleaseOutcome::Released);
        eventually("no key is left", PATIENCE, async || {
            servers[2].keys("*").await.is_empty()
        })
        .await;
        runtime.shutdown_background();
    }
}

/// Requests to a majority of the servers were silently dropped. Once the servers reply again,
/// `shutdown` waits only for the cleanup, not for the ttl (guarantee 3).
#[tokio::test]
async fn shutdown_does_not_wait_for_lost_requests() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(RESPONSE_TIMEOUT).await;
    let warm = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(warm.release().await, ReleaseOutcome::Released);
    proxied.proxies[..2].iter().for_each(Proxy::black_hole);
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    proxied.proxies[..2].iter().for_each(Proxy::pass);
    locks.shutdown(PATIENCE).await.unwrap();
    wait_until_no_keys(&proxied.quorum).await;
}

/// `shutdown` waits for the slowest server, although a majority has confirmed the release
/// (guarantee 3).
#[tokio::test]
async fn shutdown_waits_for_the_slowest_server() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(PATIENCE).await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    eventually("all servers have the key", PATIENCE, async || {
        proxied.quorum.count(KEY).await == 3
    })
    .await;
    proxied.proxies[2].next_where(|command| command.is_script_on(KEY), Fault::HoldRequest);
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let mut shutdown = pin!(locks.shutdown(PATIENCE));
    let early = tokio::time::timeout(Duration::from_millis(300), shutdown.as_mut()).await;
    assert!(early.is_err(), "one server still has the key");
    proxied.proxies[2].release();
    shutdown.await.unwrap();
    assert_eq!(proxied.quorum.count(KEY).await, 0);
}

/// The first waiter in the queue is a reader, whose request fails because the ACL denies `ZADD`.
/// The writer behind it does not need `ZADD`, so it must not receive that error (guarantee 4).
#[tokio::test]
async fn request_specific_error_does_not_fail_other_waiters() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(PATIENCE).await;
    proxied.kill(0);
    for (server, proxy) in proxied
        .quorum
        .servers()
        .iter()
        .zip(&proxied.proxies)
        .skip(1)
    {
        server.load_scripts().await;
        server
            .call::<()>(&["ACL", "SETUSER", "default", "-zadd"])
            .await;
        // Holds the reply until a second caller is waiting.
        proxy.next_where(|command| command.is_script_on(KEY), Fault::HoldReply);
    }
    let head = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .shared()
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    for proxy in &proxied.proxies[1..] {
        proxy
            .wait_for_where(|command| command.is_script_on(KEY))
            .await;
    }
    let waiting = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    tokio::task::yield_now().await;
    proxied.proxies.iter().for_each(Proxy::release);
    let error = head.await.unwrap().unwrap_err();
    assert!(
        error.kind() == LockErrorKind::Unavailable && error.to_string().contains(" run "),
        "{error}"
    );
    let guard = waiting.await.unwrap().unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    wait_until_no_keys(&proxied.quorum).await;
}

/// An extension that arrives after the release does not prolong the retention period (guarantee 3).
#[tokio::test]
async fn late_extension_does_not_prolong_retention() {
    let proxied = ProxiedQuorum::start(3).await;
    let locks = proxied.connect(RESPONSE_TIMEOUT).await;
    let guard = hold(
        locks
            .lock("order:1", TTL)
            .hold_at_least(Duration::from_secs(5)),
    )
    .await;
    eventually("all servers have the key", PATIENCE, async || {
        proxied.quorum.count(KEY).await == 3
    })
    .await;
    let is_extension = |command: &Command| is_renewal(command, "600000");
    for proxy in &proxied.proxies {
        proxy.every_where(is_extension, Fault::HoldRequest);
    }
    assert!(
        guard
            .extend(Duration::from_mins(10))
            .await
            .unwrap_err()
            .is_unavailable()
    );
    guard.release().await;
    proxied.proxies.iter().for_each(Proxy::pass);
    eventually("the retained keys expire", PATIENCE * 2, async || {
        proxied.quorum.count(KEY).await == 0
    })
    .await;
}

/// The manager's timeouts are far longer than the test's limit, so no call can wait for the hung
/// server (guarantee 9).
#[tokio::test]
async fn hung_server_does_not_delay_inspect_or_remove() {
    for hung in 0..3 {
        let proxied = ProxiedQuorum::start(3).await;
        let locks = proxied.connect(PATIENCE * 6).await;
        let holder = connect_patient(&proxied.quorum).await;
        let writing = hold(holder.lock("order:1", TTL)).await;
        let reading = hold(holder.lock("order:2", TTL).shared()).await;
        for guard in [&writing, &reading] {
            eventually("all servers have the key", PATIENCE, async || {
                proxied.quorum.count(guard.key()).await == 3
            })
            .await;
        }
        proxied.proxies[hung].black_hole();
        let calls = async {
            for (key, guard) in [("order:1", &writing), ("order:2", &reading)] {
                let found = locks.inspect(key).await.unwrap().unwrap();
                assert_eq!(found.holders[0].token(), guard.token());
                assert!(locks.remove(key, guard.token()).await.unwrap());
                assert_eq!(locks.inspect(key).await.unwrap(), None);
            }
        };
        let in_time = tokio::time::timeout(PATIENCE, calls).await;
        in_time.expect("two of the three servers agree");
    }
}
