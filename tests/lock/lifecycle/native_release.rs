//! The `native_release` setting: a release uses `DELEX` or `DELIFEQ` if the server supports one of
//! them, and the Lua script otherwise.
//!
//! `.ci/long servers` runs these tests on each kind of server (guarantee 2, guarantee 3,
//! guarantee 4).

use std::time::Duration;

use lock_runtime::{LockGuard, LockManager, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const KEY: &str = "lock:order:1";
const TTL: Duration = Duration::from_secs(30);

async fn start() -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = patient()
        .native_release(true)
        .connect(&proxy.url())
        .await
        .unwrap();
    (server, proxy, locks)
}

async fn acquire_order(locks: &LockManager) -> LockGuard {
    hold(locks.lock("order:1", TTL)).await
}

/// Returns the command that should release a lock on this server.
async fn best_command(server: &RedisServer) -> &'static str {
    const EXISTS: &str = "return string.find(redis.pcall(ARGV[1]).err, 'number of arg') or 0";
    for command in ["DELEX", "DELIFEQ"] {
        if server.call::<i64>(&["EVAL", EXISTS, "0", command]).await > 0 {
            return command;
        }
    }
    "EVALSHA"
}

/// Acquires and releases a lock until the manager has tried both `DELEX` and `DELIFEQ`. Returns the
/// commands of one more acquisition and release.
async fn settled_commands(server: &RedisServer, proxy: &Proxy, locks: &LockManager) -> Vec<String> {
    for _ in 0..3 {
        proxy.take_commands();
        assert_eq!(
            acquire_order(locks).await.release().await,
            ReleaseOutcome::Released
        );
        assert!(!server.exists(KEY).await);
    }
    proxy
        .take_commands()
        .into_iter()
        .filter(Command::is_about_a_lock)
        .map(|sent| sent.words().remove(0))
        .collect()
}

#[tokio::test]
async fn release_uses_delex_or_delifeq_if_available_and_otherwise_the_script() {
    let (server, proxy, locks) = start().await;
    assert_eq!(
        settled_commands(&server, &proxy, &locks).await,
        ["SET", best_command(&server).await]
    );
}

#[tokio::test]
async fn rejected_native_command_is_not_sent_again() {
    for error in [
        "NOPERM this user has no permissions to run the command",
        "unsupported command",
    ] {
        let (server, proxy, locks) = start().await;
        proxy.every_where(
            |command| command.is("DELEX") || command.is("DELIFEQ"),
            Fault::error(error),
        );
        assert_eq!(
            settled_commands(&server, &proxy, &locks).await,
            ["SET", "EVALSHA"]
        );
    }
}

#[tokio::test]
async fn native_commands_include_key_and_token() {
    let (_server, proxy, locks) = start().await;
    proxy.every("DELEX", Fault::error("ERR unknown command 'DELEX'"));
    for words in [&["DELEX", KEY, "IFEQ"][..], &["DELIFEQ", KEY]] {
        let guard = acquire_order(&locks).await;
        let token = guard.token().to_owned();
        guard.release().await;
        assert_eq!(
            proxy.wait_for(words[0]).await.words(),
            [words, &[&token]].concat()
        );
    }
}

#[tokio::test]
async fn native_release_does_not_delete_another_holders_key() {
    let (server, proxy, locks) = start().await;
    let before = settled_commands(&server, &proxy, &locks).await;
    for takes_over in [["SET", KEY, "another holder"], ["RPUSH", KEY, "not a lock"]] {
        let guard = acquire_order(&locks).await;
        server.del(KEY).await;
        server.call::<()>(&takes_over).await;
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        assert!(server.del(KEY).await);
    }
    proxy.take_commands();
    acquire_order(&locks).await.release().await;
    assert_eq!(proxy.take_commands().last().unwrap().words()[0], before[1]);
}

#[tokio::test]
async fn dropped_guard_is_released() {
    let (server, _proxy, locks) = start().await;
    for _ in 0..4 {
        drop(acquire_order(&locks).await);
        eventually("the lock is released", PATIENCE, async || {
            !server.exists(KEY).await
        })
        .await;
    }
}

/// The first release has deleted the key, so the lock was held until the end.
#[tokio::test]
async fn resent_release_reports_no_loss_if_a_reader_has_acquired_the_key() {
    let (server, proxy, locks) = start().await;
    let other_process = patient().connect(&server.url()).await.unwrap();
    let commands = settled_commands(&server, &proxy, &locks).await;
    let guard = acquire_order(&locks).await;
    proxy.next(&commands[1], Fault::HoldReply);
    let read = async {
        eventually("the key is deleted", PATIENCE, async || {
            !server.exists(KEY).await
        })
        .await;
        let reader = hold(other_process.lock("order:1", TTL).shared()).await;
        proxy.cut();
        reader
    };
    let (outcome, reader) = tokio::join!(guard.release(), read);
    assert_eq!(outcome, ReleaseOutcome::Unknown);
    assert_eq!(reader.release().await, ReleaseOutcome::Released);
}
