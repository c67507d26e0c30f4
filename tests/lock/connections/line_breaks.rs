//! Guarantee 14: a line break in a key, token or pattern never gives a caller another reply.
//!
//! Kvrocks and Envoy quote the arguments of an unknown command unchanged, so the text after a line
//! break arrives as a second reply.

use lock_runtime::{LockManager, ReleaseOutcome};
use tests::locks::hold;
use tests::locks::{TTL, TWO_LINES, expect_busy, has_line_break, lock_exclusive};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;

/// Starts a server on which another client holds the lock `held`, behind a proxy that does not know
/// these commands.
pub(crate) async fn start(unknown: &[&'static str]) -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    server.set_px("lock:held", "someone else", 600_000).await;
    let proxy = Proxy::start(server.port());
    for name in unknown.iter().copied() {
        let error = format!("ERR unknown command '{name}', with args beginning with: ");
        proxy.every_where(
            move |command| command.is(name) && has_line_break(command),
            Fault::error(&format!("{error}{TWO_LINES}")),
        );
        proxy.every(name, Fault::error(&error));
    }
    let builder = patient().native_release(true);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    (server, proxy, locks)
}

/// Requests `held` directly behind the first command of `call`, and returns the output of `call`.
pub(crate) async fn beside_a_held_lock<F: Future>(
    proxy: &Proxy,
    locks: &LockManager,
    call: F,
) -> F::Output {
    proxy.take_commands();
    proxy.replies(Flow::Hold);
    let (output, held, ()) = tokio::join!(biased; call, lock_exclusive(locks, "held"), async {
        let is_held = |command: &Command| command.words().contains(&"lock:held".to_owned());
        proxy.wait_for_where(is_held).await;
        proxy.pass();
    });
    expect_busy(held);
    output
}

#[tokio::test]
async fn native_release_of_a_key_with_a_line_break_never_grants_a_held_lock() {
    let (_server, proxy, locks) = start(&["DELEX", "DELIFEQ"]).await;
    let guard = lock_exclusive(&locks, TWO_LINES).await.unwrap();
    let outcome = beside_a_held_lock(&proxy, &locks, guard.release()).await;
    assert_eq!(outcome, ReleaseOutcome::Released);
}

/// Tags and owners are encoded, so only another client's token can contain a line break.
#[tokio::test]
async fn token_with_a_line_break_is_never_sent_with_a_native_release() {
    for (token, is_native) in [("one-line", true), (TWO_LINES, false)] {
        let (server, proxy, locks) = start(&["DELEX", "DELIFEQ"]).await;
        server.set_px("lock:theirs", token, 600_000).await;
        let removed = locks.remove("theirs", token).await;
        let was_native = proxy.commands().iter().any(|sent| sent.is("DELEX"));
        assert_eq!(was_native, is_native, "{token:?}");
        assert!(removed.unwrap() && !server.exists("lock:theirs").await);
    }
}

#[tokio::test]
async fn dropped_guard_with_a_line_break_never_grants_a_held_lock() {
    let (_server, proxy, locks) = start(&["DELEX", "DELIFEQ"]).await;
    let guard = lock_exclusive(&locks, TWO_LINES).await.unwrap();
    beside_a_held_lock(&proxy, &locks, async { drop(guard) }).await;
}

#[tokio::test]
async fn pattern_with_a_line_break_never_grants_a_held_lock() {
    let (_server, proxy, locks) = start(&["SCAN"]).await;
    let list = locks.list(TWO_LINES).into_future();
    let error = beside_a_held_lock(&proxy, &locks, list).await.unwrap_err();
    assert!(error.to_string().contains("unknown command"), "{error}");
}

#[tokio::test]
async fn pattern_with_a_line_break_lists_the_keys_that_match() {
    let (_server, _proxy, locks) = start(&[]).await;
    let lock = locks.lock_all([TWO_LINES, "name  +49 30 1234", "name\n+1"], TTL);
    let _guard = hold(lock).await;
    for pattern in [TWO_LINES, "*\r\n*", "n?me\\\r[\n]+4*"] {
        let found = locks.list(pattern).await.unwrap();
        let keys: Vec<_> = found.locks.iter().map(|lock| &*lock.key).collect();
        assert_eq!(keys, [format!("lock:{TWO_LINES}")], "{pattern:?}");
    }
}

#[tokio::test]
async fn key_with_a_line_break_is_inspected_with_eval_ro_only_if_the_server_knows_it() {
    for unknown in [&["EVAL_RO"][..], &[]] {
        let (server, proxy, locks) = start(unknown).await;
        let guard = lock_exclusive(&locks, TWO_LINES).await.unwrap();
        for name in ["EVAL", "EVALSHA"] {
            let denial = format!("NOPERM this user has no permissions to run the '{name}' command");
            proxy.every(name, Fault::error(&denial));
        }
        let found = locks.inspect(TWO_LINES).await;
        let probe = server.try_call::<i64>(&["EVAL_RO", "return 1", "0"]).await;
        if unknown.is_empty() && probe.is_ok() {
            assert_eq!(found.unwrap().unwrap().holders[0].token(), guard.token());
        } else {
            assert!(found.unwrap_err().to_string().contains("+eval_ro"));
            let is_quoted = |sent: &Command| sent.is("EVAL_RO") && has_line_break(sent);
            assert!(!proxy.commands().iter().any(is_quoted));
        }
    }
}

/// A lock with several keys needs scripts that the server has not loaded yet.
#[tokio::test]
async fn key_with_a_line_break_is_never_sent_with_a_renamed_script_command() {
    for renamed in ["EVAL", "EVALSHA"] {
        let server = RedisServer::start_with(&["--rename-command", renamed, ""]).await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        let lock = locks.lock_all([TWO_LINES, "other"], TTL);
        let guard = hold(lock).await;
        assert!(locks.inspect(TWO_LINES).await.unwrap().is_some());
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        let is_quoted = |sent: &Command| sent.is(renamed) && has_line_break(sent);
        assert!(!proxy.commands().iter().any(is_quoted), "{renamed}");
    }
}
