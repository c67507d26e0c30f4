//! Data in every format of `docs/protocol.md` stays readable. The values are literals, so that they
//! cannot change together with the library.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LockRequest, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const KEY: &str = "lock:order:1";
const QUEUE: &str = "queue:{lock:order:1}";
/// No test lasts this long, so none can pass because a key has expired.
const TTL: Duration = Duration::from_mins(10);
const TTL_MS: &str = "600000";
/// The start of the year 2100, in milliseconds.
const FUTURE: &str = "4102444800000";

/// Format 1 has random UUIDs and no suffixes. Its retained keys differ only in their expiry.
const FORMAT_1: &str = "web-1:3f2b8c1e-9d4a-4e6f-8a7b-5c0d1e2f3a4b:req-7";
/// Formats 2 and 3 have UUIDs of version 8. Format 2 reserves a key with the bare token.
const TOKEN: &str = "web-1:7c1f09ab-b3c9-8e41-9b6a-2f4c8d0e1a35:req-7";
const FORMAT_2_ENTRY: &str = "queue:7c1f09ab:1 900 7c1f09ab-b3c9-8e41-9b6a-2f4c8d0e1a35";

type Mode = fn(&LockManager) -> LockRequest;

const WRITER: Mode = |locks| locks.lock("order:1", TTL);
const FENCED: Mode = |locks| WRITER(locks).fenced();
const READER: Mode = |locks| WRITER(locks).shared();
const ONE_OF_2: Mode = |locks| WRITER(locks).permits(2);
const SEVERAL: Mode = |locks| locks.lock_all(["order:0", "order:1"], TTL);

async fn connect(server: &RedisServer) -> LockManager {
    patient().connect(&server.url()).await.unwrap()
}

/// Checks a call without `wait` and one with it, because they use different scripts.
async fn assert_busy(locks: &LockManager, mode: Mode, stored: &str) {
    for request in [mode(locks), mode(locks).wait(Duration::from_millis(10))] {
        let error = request.acquire(OnDrop::Release).await.expect_err(stored);
        assert!(error.is_busy(), "{stored}: {error}");
    }
}

async fn acquire_and_release(request: LockRequest) -> Option<u64> {
    let guard = hold(request).await;
    let fence = guard.fence();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    fence
}

async fn store_set(server: &RedisServer, member: &str) {
    server.del(KEY).await;
    server.call::<()>(&["ZADD", KEY, FUTURE, member]).await;
    server.call::<()>(&["PEXPIREAT", KEY, FUTURE]).await;
}

async fn members(server: &RedisServer) -> Vec<String> {
    server.call(&["ZRANGE", KEY, "0", "-1", "WITHSCORES"]).await
}

async fn leave_format_2_entry(server: &RedisServer) {
    let append = "redis.call('RPUSH', KEYS[1], ARGV[1]) redis.call('PEXPIRE', KEYS[1], ARGV[2])";
    let command = ["EVAL", append, "1", QUEUE, FORMAT_2_ENTRY, TTL_MS];
    server.call::<()>(&command).await;
}

async fn wait_for_waiters(server: &RedisServer, count: usize) {
    eventually("the waiter is queued", PATIENCE, async || {
        let entries: Vec<String> = server.call(&["LRANGE", QUEUE, "0", "-1"]).await;
        entries.iter().filter(|it| *it != FORMAT_2_ENTRY).count() == count
    })
    .await;
}

async fn assert_every_key_expires(server: &RedisServer) {
    for key in server.keys("*").await {
        assert_ne!(server.pttl(&key).await, -1, "{key} has no expiry");
    }
}

/// Guarantee 1: a held, retained or reserved key blocks every kind of call.
#[tokio::test]
async fn stored_string_blocks_every_mode() {
    let server = RedisServer::start().await;
    for (token, suffix) in [
        (FORMAT_1, ""),
        (TOKEN, ""),
        (TOKEN, " kept"),
        (TOKEN, " reserved exclusive 1"),
        (TOKEN, " reserved exclusive 2"),
    ] {
        let locks = connect(&server).await;
        let value = format!("{token}{suffix}");
        server.call::<()>(&["SET", KEY, &value, "PX", TTL_MS]).await;
        for mode in [WRITER, FENCED, READER, ONE_OF_2, SEVERAL] {
            assert_busy(&locks, mode, &value).await;
        }
        let once = WRITER(&locks).hold_after_ok(TTL);
        let result = once.run(async { Ok::<_, LockError>(()) }).await;
        assert_eq!(result.unwrap_err().is_done(), suffix == " kept", "{value}");
        let stored = locks.inspect("order:1").await.unwrap().unwrap();
        assert_eq!(stored.holders[0].token(), token);
        assert_eq!(server.get(KEY).await, Some(value));
        assert_every_key_expires(&server).await;
    }
}

/// Guarantees 1 and 2.
#[tokio::test]
async fn stored_reader_blocks_writers_and_admits_readers() {
    let server = RedisServer::start().await;
    for (token, suffix) in [
        (FORMAT_1, ""),
        (TOKEN, ""),
        (TOKEN, " kept"),
        (TOKEN, " reserved shared 1"),
    ] {
        let locks = connect(&server).await;
        let member = format!("{token}{suffix}");
        store_set(&server, &member).await;
        acquire_and_release(READER(&locks).wait(PATIENCE)).await;
        for mode in [WRITER, FENCED, SEVERAL] {
            assert_busy(&locks, mode, &member).await;
        }
        assert_eq!(members(&server).await, [&member, FUTURE]);
        assert_every_key_expires(&server).await;
    }
}

/// Guarantees 1 and 2.
#[tokio::test]
async fn stored_permit_counts_towards_the_limit() {
    let server = RedisServer::start().await;
    for (token, suffix) in [
        (FORMAT_1, ""),
        (TOKEN, " of 2"),
        (TOKEN, " of 2 kept"),
        (TOKEN, " of 2 reserved permit 1"),
    ] {
        let [locks, other] = [connect(&server).await, connect(&server).await];
        let member = format!("{token}{suffix}");
        store_set(&server, &member).await;
        let second = hold(ONE_OF_2(&locks).wait(PATIENCE)).await;
        assert_busy(&other, ONE_OF_2, &member).await;
        assert_eq!(second.release().await, ReleaseOutcome::Released);
        assert_busy(&other, WRITER, &member).await;
        let stored = locks.inspect("order:1").await.unwrap().unwrap();
        assert_eq!(stored.holders[0].token(), token);
        assert_eq!(members(&server).await, [&member, FUTURE]);
        assert_every_key_expires(&server).await;
    }
}

/// Guarantee 15. A counter that is behind the clock would not show whether it was read.
#[tokio::test]
async fn fencing_continues_a_counter_that_is_ahead_of_the_clock() {
    let server = RedisServer::start().await;
    let locks = connect(&server).await;
    for (key, counter) in [
        ("order:1", "fence:{lock:order:1}"),
        ("{order:1}:x", "fence:lock:{order:1}:x"),
    ] {
        let set = ["SET", counter, "4102444800000000", "PX", TTL_MS];
        server.call::<()>(&set).await;
        let fence = acquire_and_release(locks.lock(key, TTL).fenced()).await;
        assert_eq!(fence, Some(4_102_444_800_000_001), "{key}");
    }

    let held = hold(WRITER(&connect(&server).await)).await;
    let waiter = tokio::spawn(acquire_and_release(FENCED(&locks).wait(PATIENCE)));
    wait_for_waiters(&server, 1).await;
    held.release().await;
    assert_eq!(waiter.await.unwrap(), Some(4_102_444_800_000_002));
    assert_every_key_expires(&server).await;
}

/// Guarantees 4 and 5.
#[tokio::test]
async fn leftover_entry_does_not_block_a_free_lock() {
    let server = RedisServer::start().await;
    let locks = connect(&server).await;
    for mode in [WRITER, FENCED, READER, ONE_OF_2, SEVERAL] {
        for request in [mode(&locks), mode(&locks).wait(PATIENCE)] {
            leave_format_2_entry(&server).await;
            acquire_and_release(request).await;
            assert_every_key_expires(&server).await;
        }
    }
}

/// Guarantee 4: only a real waiter holds new readers back.
#[tokio::test]
async fn leftover_entry_does_not_block_new_readers() {
    let server = RedisServer::start().await;
    let locks = connect(&server).await;
    store_set(&server, TOKEN).await;
    for mode in [READER, SEVERAL] {
        leave_format_2_entry(&server).await;
        acquire_and_release(mode(&locks).shared()).await;
        assert_every_key_expires(&server).await;
    }
}

/// Guarantees 5 and 10: the entry is before, between or behind two waiting processes.
#[tokio::test]
async fn leftover_entry_does_not_block_waiters_in_any_position() {
    let server = RedisServer::start().await;
    let holder = connect(&server).await;
    let processes = [connect(&server).await, connect(&server).await];
    for mode in [WRITER, FENCED, READER, ONE_OF_2] {
        for position in 0..=processes.len() {
            server.del(QUEUE).await;
            let held = hold(WRITER(&holder)).await;
            let mut waiters = Vec::new();
            for at in 0..=processes.len() {
                if at == position {
                    leave_format_2_entry(&server).await;
                }
                if let Some(locks) = processes.get(at) {
                    let request = mode(locks).wait(PATIENCE);
                    waiters.push(tokio::spawn(acquire_and_release(request)));
                    wait_for_waiters(&server, waiters.len()).await;
                }
                assert_every_key_expires(&server).await;
            }
            assert_eq!(held.release().await, ReleaseOutcome::Released);
            for waiter in waiters {
                waiter.await.unwrap();
            }
            assert_every_key_expires(&server).await;
        }
    }
}
