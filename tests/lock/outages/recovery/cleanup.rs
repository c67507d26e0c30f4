//! The background cleanup of a cancelled or timed-out acquisition stops as soon as that acquisition
//! can no longer leave a key in Redis.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop, ReleaseOutcome, redis};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient, patient_connection};
use tests::monitor::Monitor;
use tests::poll::poll_once;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, acquire_order};

/// Starts a call, and drops it once its request has been sent.
async fn cancel_after_sending(proxy: &Proxy, request: lock_runtime::LockRequest) {
    let mut call = Box::pin(request.acquire(OnDrop::Release));
    assert!(poll_once(call.as_mut()).is_pending());
    proxy
        .wait_for_where(|command| command.is("SET") || command.is_script_on(KEY))
        .await;
}

async fn assert_cleanup_finishes(locks: &LockManager, what: &str) {
    // A cleanup that kept repeating would last for the whole ttl.
    locks
        .shutdown(PATIENCE * 3)
        .await
        .unwrap_or_else(|error| panic!("{what}: {error}"));
}

/// Readers hold the lock, so the key is a sorted set and the cleanup gets `WRONGTYPE`. The
/// error proves that the cancelled exclusive call does not hold the lock (guarantee 3).
#[tokio::test]
async fn cleanup_stops_if_readers_hold_the_key() {
    let (_server, proxy, locks) = behind_a_proxy().await;
    let readers = patient().connect(&proxy.url()).await.unwrap();
    let reader = hold(readers.lock("order:1", TTL).shared()).await;
    drop(proxy.take_commands());
    proxy.next("SET", Fault::DelayReply(Duration::from_millis(50)));
    cancel_after_sending(&proxy, locks.lock("order:1", TTL)).await;
    assert_cleanup_finishes(&locks, "readers").await;
    assert_eq!(reader.release().await, ReleaseOutcome::Released);
}

/// The cleanup stops if another holder has the key, even if the attempt got no reply on its
/// original connection (guarantee 3).
#[tokio::test]
async fn cleanup_stops_if_another_holder_has_the_key() {
    // The manager opens a spare connection after a third of the response timeout without a
    // reply.
    let timeout = Duration::from_secs(9);
    for loses_reply in [false, true] {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let builder = LockManager::builder()
            .connect_timeout(PATIENCE)
            .response_timeout(timeout);
        let locks = builder.connect(&proxy.url()).await.unwrap();
        server.set_px(KEY, "someone else", 60_000).await;
        if loses_reply {
            proxy.next("SET", Fault::SwallowReply);
            assert!(
                acquire_order(&locks).await.unwrap_err().is_busy(),
                "the request is resent on a spare connection"
            );
        } else {
            proxy.next("SET", Fault::DelayReply(Duration::from_millis(50)));
            cancel_after_sending(&proxy, locks.lock("order:1", TTL)).await;
        }
        assert_cleanup_finishes(&locks, "someone else").await;
        assert_eq!(server.get(KEY).await.as_deref(), Some("someone else"));
    }
}

/// On a user-supplied connection, the reply to a cancelled attempt is still read, so its
/// cleanup costs one command (guarantee 3).
#[tokio::test]
async fn cleanup_on_a_user_supplied_connection_costs_one_command() {
    const ATTEMPTS: usize = 300;
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let connection = patient_connection(&redis::Client::open(proxy.url()).unwrap()).await;
    let locks = patient().build_on(connection);
    proxy.replies(Flow::Delay(Duration::from_millis(20)));
    for n in 0..ATTEMPTS {
        let mut call = pin!(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release)
        );
        assert!(poll_once(call.as_mut()).is_pending());
    }
    // Each request was passed to the connection before its call was dropped.
    let monitor = Monitor::attach(&server);
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
    let sent = monitor.wire().await.len();
    assert!(
        sent <= 3 * ATTEMPTS,
        "{sent} commands for {ATTEMPTS} attempts"
    );
}

/// A request that arrives long after its connection closed leaves a key without a holder. That
/// key does not block calls from the same process (guarantee 3, guarantee 4).
#[tokio::test]
async fn orphaned_key_does_not_block_the_process_that_created_it() {
    for mode in ["exclusive", "shared", "several"] {
        let (server, proxy, locks) = behind_a_proxy().await;
        let request = || {
            let ttl = Duration::from_mins(10);
            match mode {
                "shared" => locks.lock("order:1", ttl).permits(1),
                "several" => locks.lock_all(["order:1", "order:2"], ttl),
                _ => locks.lock("order:1", ttl),
            }
        };
        let is_acquisition = |command: &Command| command.is("SET") || command.is_script_on(KEY);
        drop(proxy.take_commands());
        proxy.next_where(is_acquisition, Fault::HoldRequest);
        let call = tokio::spawn(request().acquire(OnDrop::Release));
        proxy.wait_for_where(is_acquisition).await;
        call.abort();
        // Close the connection before dropping the call. Otherwise the cleanup could follow the
        // request on the same connection.
        proxy.cut_clients();
        assert!(call.await.unwrap_err().is_cancelled());
        // Waits until the cleanup has found no key, and its next attempt is several seconds
        // away.
        let monitor = Monitor::attach(&server);
        eventually("the cleanup has been repeated", PATIENCE, async || {
            monitor
                .wire()
                .await
                .iter()
                .filter(|command| command.args.iter().any(|arg| arg == KEY))
                .count()
                >= 2
        })
        .await;
        proxy.release();
        eventually("the late request is executed", PATIENCE, async || {
            server.exists(KEY).await
        })
        .await;
        let guard = request()
            .acquire(OnDrop::Release)
            .await
            .unwrap_or_else(|error| panic!("{mode}: {error}"));
        assert_eq!(guard.release().await, ReleaseOutcome::Released, "{mode}");
    }
}
