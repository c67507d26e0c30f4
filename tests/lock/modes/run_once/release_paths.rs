//! Guarantee 2: every path of a release retains the keys. The path depends on the kind of lock, on
//! who waits for it, on whether the release is awaited, and on whether Redis rejects it.

use std::time::Duration;

use lock_runtime::{LockManager, LockRequest, OnDrop};
use tests::locks::behind_a_proxy;
use tests::locks::hold;
use tests::proxy::Fault;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

/// Longer than the test.
const LONG: Duration = Duration::from_mins(5);
const NO_SCRIPT: &str = "NOSCRIPT No matching script.";
/// A release through the wait queue is repeated without the queue.
const MIGRATING: &str = "TRYAGAIN Multiple keys request during rehashing of slot";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    Shared,
    Permit,
    MultiKey,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Waiter {
    None,
    Local,
    OtherProcess,
}

impl Kind {
    fn request(self, locks: &LockManager) -> LockRequest {
        match self {
            Self::Plain => locks.lock("job", LONG),
            Self::Shared => locks.lock("job", LONG).shared(),
            Self::Permit => locks.lock("job", LONG).permits(1),
            Self::MultiKey => locks.lock_all(["first", "job", "last"], LONG),
        }
    }
}

async fn has_holder(server: &RedisServer, key: &str, holder: &str) -> bool {
    const HAS: &str = "return redis.pcall('GET', KEYS[1]) == ARGV[1]
        or type(redis.pcall('ZSCORE', KEYS[1], ARGV[1])) == 'string'";
    server.call(&["EVAL", HAS, "1", key, holder]).await
}

async fn assert_keys_are_retained(
    kind: Kind,
    waiter: Waiter,
    rejection: Option<&str>,
    is_awaited: bool,
) {
    let (server, proxy, locks, other_process) = behind_a_proxy().await;
    let guard = hold(kind.request(&locks).hold_at_least(LONG)).await;
    let keys: Vec<_> = guard.keys().map(str::to_owned).collect();
    let token = guard.token().to_owned();
    let waiting = match waiter {
        Waiter::None => None,
        Waiter::Local => Some(&locks),
        Waiter::OtherProcess => Some(&other_process),
    };
    let call = waiting
        .map(|locks| tokio::spawn(locks.lock("job", LONG).wait(LONG).acquire(OnDrop::Release)));
    eventually("the waiter is queued", PATIENCE, async || match waiter {
        Waiter::None => true,
        Waiter::Local => !locks.snapshot().waiting.is_empty(),
        Waiter::OtherProcess => server.exists("queue:{lock:job}").await,
    })
    .await;
    // This reply follows the message about the waiter.
    locks.inspect("job").await.unwrap();
    if let Some(rejection) = rejection {
        let token = token.clone();
        // A holder's check ends with the token. In a release, the retention follows it.
        let is_release = move |words: &[String]| words[..words.len() - 1].contains(&token);
        proxy.next_where(
            move |command| is_release(&command.words()),
            Fault::error(rejection),
        );
    }
    if is_awaited {
        guard.release().await;
    } else {
        drop(guard);
    }
    let kept = format!("{token} kept");
    for key in keys {
        eventually("the key is retained", PATIENCE, async || {
            has_holder(&server, &key, &kept).await
        })
        .await;
        assert!(server.pttl(&key).await > 200_000, "{key}");
    }
    if let Some(call) = call {
        call.abort();
        assert!(call.await.is_err(), "the waiter has not kept waiting");
    }
    for locks in [locks, other_process] {
        locks.shutdown(PATIENCE).await.unwrap();
    }
}

async fn assert_every_path_retains(waiter: Waiter) {
    for kind in [Kind::Plain, Kind::Shared, Kind::Permit, Kind::MultiKey] {
        for rejection in [None, Some(NO_SCRIPT), Some(MIGRATING)] {
            for is_awaited in [true, false] {
                // The last of these lines names the case that has failed.
                println!("{kind:?}, {rejection:?}, awaited: {is_awaited}");
                assert_keys_are_retained(kind, waiter, rejection, is_awaited).await;
            }
        }
    }
}

#[tokio::test]
async fn keys_are_retained_without_a_waiter() {
    assert_every_path_retains(Waiter::None).await;
}

#[tokio::test]
async fn keys_are_retained_although_a_local_caller_waits() {
    assert_every_path_retains(Waiter::Local).await;
}

#[tokio::test]
async fn keys_are_retained_although_another_process_waits() {
    assert_every_path_retains(Waiter::OtherProcess).await;
}
