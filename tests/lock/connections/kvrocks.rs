//! The features that the manual promises on Kvrocks. `.ci/long servers -- kvrocks` runs these tests on
//! that server, and they pass on Redis too.

use lock_runtime::{LockErrorKind, OnDrop, ReleaseOutcome};
use tests::conformance::{Managers, assert_exclusive_conformance};
use tests::events::Recorder;
use tests::locks::{TTL, TWO_LINES, expect_busy, hold, lock_exclusive, two_processes};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::{RedisServer, version};

use crate::credential_refresh::{Identity, refresh_warnings};
use crate::line_breaks::{self, beside_a_held_lock};
use crate::own_reply::publish_to_subscribers;

/// Guarantee 1, guarantee 3, guarantee 4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exclusive_locks_pass_the_conformance_suite() {
    let server = RedisServer::start().await;
    assert_exclusive_conformance(&Managers::connect(&server.url(), server).await).await;
}

/// Guarantee 1: on Kvrocks, `SET NX` overwrites the sorted set of the readers.
#[tokio::test]
async fn reader_or_permit_holder_is_refused_or_keeps_a_writer_out() {
    let (server, one, writer) = two_processes().await;
    let on_connection = patient().build_on(server.connection().await);
    let lazy = patient().connect_lazy(&server.url()).unwrap();
    for locks in [one, on_connection, lazy] {
        for lock in [
            locks.lock("a", TTL).shared(),
            locks.lock("a", TTL).permits(2).wait(TTL),
            locks.lock_all(["a", "b"], TTL).shared(),
        ] {
            let result = lock.acquire(OnDrop::Release).await;
            if version().starts_with("kvrocks") {
                let error = result.unwrap_err();
                assert_eq!(error.kind(), LockErrorKind::InvalidOption, "{error}");
                assert!(error.to_string().contains("Kvrocks"), "{error}");
                assert_eq!(server.keys("lock:*").await, [""; 0]);
            } else {
                expect_busy(lock_exclusive(&writer, "a").await);
                result.unwrap().release().await;
            }
        }
    }
}

/// Redis gives the reply of Kvrocks to the script's test of `SET NX`.
#[tokio::test]
async fn server_whose_set_nx_overwrites_readers_is_an_invalid_option() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.every("EVAL", Fault::PrependToScript(OVERWRITING_SET));
    proxy.every(
        "EVALSHA",
        Fault::Reply(b"-NOSCRIPT No matching script\r\n".into()),
    );
    let reader = locks.lock("a", TTL).shared().wait(TTL);
    let error = reader.acquire(OnDrop::Release).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidOption, "{error}");
    assert!(!server.exists("lock:a").await);
}

const OVERWRITING_SET: &str = "
    local real = redis
    local redis = setmetatable({}, {__index = real})
    function redis.pcall(name, ...)
      return name == 'SET' and {ok = 'OK'} or real.pcall(name, ...)
    end
";

/// Redis gives the `PTTL` that Kvrocks reports for a set whose last member was removed.
#[tokio::test]
async fn release_of_a_removed_read_lock_is_not_an_error() {
    // The tested version rejects read locks.
    if version().starts_with("kvrocks") {
        return;
    }
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.every("EVAL", Fault::PrependToScript(EMPTIED_SET));
    proxy.every("EVALSHA", Fault::error("NOSCRIPT No matching script"));
    for lock in [locks.lock("a", TTL), locks.lock_all(["a", "b"], TTL)] {
        let guard = hold(lock.shared()).await;
        assert!(locks.remove("a", guard.token()).await.unwrap());
        assert!(locks.inspect("a").await.unwrap().is_none());
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(server.keys("lock:*").await, [""; 0]);
    }
}

const EMPTIED_SET: &str = "
    local real = redis
    local redis = setmetatable({}, {__index = real})
    function redis.call(name, ...)
      local reply = real.call(name, ...)
      return name == 'PTTL' and reply == -2 and 7000 or reply
    end
";

/// Guarantee 14: Kvrocks sends messages as arrays, which look like replies.
#[tokio::test]
async fn message_is_not_taken_for_a_reply() {
    let server = RedisServer::start().await;
    server.set_px("lock:held", "someone else", 600_000).await;
    let proxy = Proxy::start(server.port());
    let locks = patient().connect(&proxy.url()).await.unwrap();
    proxy.replies(Flow::Hold);
    publish_to_subscribers(&server).await;
    let (free, held, ()) = tokio::join!(
        biased;
        lock_exclusive(&locks, "free"),
        lock_exclusive(&locks, "held"),
        async {
            let is_held = |command: &Command| command.words().contains(&"lock:held".to_owned());
            proxy.wait_for_where(is_held).await;
            proxy.pass();
        }
    );
    expect_busy(held);
    assert_eq!(free.unwrap().release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn lock_can_be_inspected_and_removed() {
    let (_server, one, other) = two_processes().await;
    let guard = lock_exclusive(&one, "a").await.unwrap();
    let found = other.inspect("a").await.unwrap().unwrap();
    assert_eq!(found.holders[0].token(), guard.token());
    assert!(other.remove("a", guard.token()).await.unwrap());
    assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
}

/// Guarantee 14: Kvrocks does not know `DELEX`, and quotes the key in its error.
#[tokio::test]
async fn key_with_a_line_break_never_grants_a_held_lock() {
    let (_server, proxy, locks) = line_breaks::start(&[]).await;
    let guard = lock_exclusive(&locks, TWO_LINES).await.unwrap();
    let outcome = beside_a_held_lock(&proxy, &locks, guard.release()).await;
    assert_eq!(outcome, ReleaseOutcome::Released);
}

/// Kvrocks accepts a user name in `HELLO`, but not in `AUTH`.
#[tokio::test]
async fn default_user_can_log_in_with_and_without_resp3() {
    let (recorder, _installed) = Recorder::install();
    for resp3 in ["yes", "no"] {
        let server = RedisServer::start().await;
        if version().starts_with("kvrocks") {
            server.config_set("resp3-enabled", resp3).await;
        }
        server.config_set("requirepass", "secret").await;
        let url = server.url_with("default", "secret");
        let locks = patient().connect(&url).await.unwrap();
        let guard = lock_exclusive(&locks, "a").await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);

        let url = server.url_with("default", "mistyped");
        let error = patient().connect(&url).await.unwrap_err().to_string();
        let error = error.to_lowercase();
        assert!(
            error.contains("invalid password") || error.contains("wrongpass"),
            "{error}"
        );

        let (identity, _locks) = Identity::connect(&server.url(), "secret").await;
        identity.wait_for_calls(3).await;
    }
    assert_eq!(refresh_warnings(&recorder).len(), 0);
}
