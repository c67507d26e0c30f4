//! Inspecting locks: the methods `inspect`, `list` and `remove`, which act on the locks in Redis,
//! and `snapshot`, which reports the locks and waiters of this process.
//!
//! Unless a test names another guarantee, it checks that the reported state is accurate
//! (guarantee 4).

use std::collections::HashMap;
use std::time::Duration;

use lock_runtime::{
    Holder, Key, LockErrorKind, LockManager, OnDrop, ReleaseOutcome, StoredKind, StoredLock,
    TopologyKind,
};
use tests::cluster::ClusterSet;
use tests::locks::hold;
use tests::managers::{both, patient};
use tests::monitor::{Executed, Monitor};
use tests::quorum::QuorumSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);

async fn inspect_held(locks: &LockManager, key: &str) -> StoredLock {
    locks
        .inspect(key)
        .await
        .unwrap()
        .unwrap_or_else(|| panic!("{key} is held"))
}

/// Lists the matching locks, one line each, without their tokens.
async fn list_lines(locks: &LockManager, pattern: &str) -> Vec<String> {
    let found = locks.list(pattern).await.unwrap();
    assert!(found.are_all);
    found
        .locks
        .iter()
        .map(|lock| format!("{} {lock}", lock.key))
        .collect()
}

#[tokio::test]
async fn inspect_distinguishes_every_kind_of_lock() {
    let (server, managers) = both().await;
    for locks in &managers {
        assert_eq!(locks.inspect("order:1").await.unwrap(), None);
        let order = hold(locks.lock("order:1", TTL).tag("trace 7")).await;
        let found = inspect_held(locks, "order:1").await;
        assert_eq!(
            (&*found.key, &found.kind, found.count),
            ("lock:order:1", &StoredKind::Exclusive, 1)
        );
        let [holder] = &found.holders[..] else {
            panic!("{found:?}")
        };
        assert_eq!(
            (holder.token(), holder.tag(), holder.is_kept()),
            (order.token(), Some("trace%207"), false)
        );
        assert!(
            found
                .expires_in
                .is_some_and(|left| left <= TTL && left > TTL / 2)
        );

        let mut readers = Vec::new();
        for _ in 0..2 {
            readers.push(hold(locks.lock("catalog", TTL).shared()).await);
        }
        let slot = hold(locks.lock("gateway", TTL).permits(3)).await;
        assert_eq!(
            inspect_held(locks, "gateway").await.holders[0].token(),
            slot.token().split(' ').next().unwrap()
        );
        let job = hold(locks.lock("job", TTL).hold_at_least(TTL)).await;
        assert_eq!(inspect_held(locks, "job").await.to_string(), "exclusive");
        let token = job.token().to_owned();
        assert_eq!(job.release().await, ReleaseOutcome::Released);
        let kept = inspect_held(locks, "job").await;
        assert!(
            kept.is_kept() && kept.holders[0].token() == token,
            "{kept:?}"
        );
        assert_eq!(
            list_lines(locks, "*").await,
            [
                "lock:catalog 2 readers",
                "lock:gateway 1 of 3 permits",
                "lock:job kept",
                "lock:order:1 exclusive"
            ]
        );
        assert_eq!(
            list_lines(locks, "order:[0-9]").await,
            ["lock:order:1 exclusive"]
        );
        drop((order, slot, readers));
        eventually("the dropped locks are released", PATIENCE, async || {
            list_lines(locks, "*").await == ["lock:job kept"]
        })
        .await;
    }
    drop(server);
}

/// Keys that other clients wrote are not reported as this library's locks.
#[tokio::test]
async fn listing_distinguishes_keys_written_by_other_clients_from_locks() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    server.set_px("lock:a", "worker 7", 60_000).await;
    server.set("lock:b", "for ever").await;
    server
        .call::<()>(&["HSET", "lock:c", "field", "value"])
        .await;
    server.set("elsewhere", "1").await;
    assert_eq!(
        list_lines(&locks, "*").await,
        [
            "lock:a other client",
            "lock:b other client",
            "lock:c no lock: hash"
        ]
    );
    assert_eq!(
        inspect_held(&locks, "a").await.holders[0].token(),
        "worker 7"
    );
    assert_eq!(inspect_held(&locks, "b").await.expires_in, None);
    // Glob characters in the prefix must be escaped, or Redis would treat them as a pattern.
    let glob_prefixed = patient()
        .prefix("l[o]ck*:")
        .connect(&server.url())
        .await
        .unwrap();
    let guard = hold(glob_prefixed.lock("a", TTL)).await;
    assert_eq!(
        list_lines(&glob_prefixed, "*").await,
        ["l[o]ck*:a exclusive"]
    );
    drop(guard);
}

/// Read as expiry times, the first score is in the past and the second one in the future.
#[tokio::test]
async fn sorted_set_without_an_expiry_is_not_a_lock() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    for score in ["10", "9000000000000"] {
        server.call::<()>(&["ZADD", "lock:a", score, "ada"]).await;
        assert!(
            locks
                .lock("a", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_busy()
        );
        assert!(
            locks
                .lock("a", TTL)
                .shared()
                .acquire(OnDrop::Release)
                .await
                .unwrap_err()
                .is_busy()
        );
        let found = inspect_held(&locks, "a").await;
        assert_eq!(
            (found.kind, found.count, found.expires_in),
            (StoredKind::NoLock("zset".to_owned()), 0, None)
        );
        assert_eq!(list_lines(&locks, "*").await, ["lock:a no lock: zset"]);
        assert!(!locks.remove("a", "ada").await.unwrap());
        assert_eq!(server.call::<usize>(&["ZCARD", "lock:a"]).await, 1);
    }
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn listing_stops_at_its_count_or_time_limit() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let fill = "for i = 1, 20000 do redis.call('SET', 'lock:n:' .. i, i, 'PX', 60000) end";
    server.call::<()>(&["EVAL", fill, "0"]).await;
    let some = locks.list("n:*").most(50).await.unwrap();
    assert_eq!((some.locks.len(), some.are_all), (50, false));
    let none = locks.list("m:*").within(Duration::ZERO).await.unwrap();
    assert_eq!((none.locks.len(), none.are_all), (0, false));
    assert!(locks.list("m:*").await.unwrap().are_all);
    // A foreign key whose name is not UTF-8 is not a lock, and does not make the listing fail.
    let mut set = lock_runtime::redis::cmd("SET");
    set.arg(b"lock:m:\xff")
        .arg("x")
        .exec_async(&mut server.connection().await)
        .await
        .unwrap();
    assert!(locks.list("m:*").await.unwrap().are_all);
}

#[tokio::test]
async fn listing_is_marked_complete_if_the_lock_count_equals_the_limit() {
    let (_server, managers) = both().await;
    for locks in &managers {
        let keys = ["a", "b", "c"];
        let _all = hold(locks.lock_all(keys, TTL)).await;
        let found = locks.list("*").most(3).await.unwrap();
        assert_eq!((found.locks.len(), found.are_all), (3, true));
        let found = locks.list("*").most(2).await.unwrap();
        assert_eq!((found.locks.len(), found.are_all), (2, false));
    }
}

/// `remove` notifies the holder of the removed lock, and no other holder (guarantee 4).
#[tokio::test]
async fn removing_a_lock_notifies_only_its_holder() {
    let (_server, managers) = both().await;
    for locks in &managers {
        let [removed, other] =
            ["order:1", "order:2"].map(|key| locks.lock(key, TTL).acquire(OnDrop::Release));
        let removed = removed.await.unwrap();
        let other = other.await.unwrap();
        assert!(!locks.remove("order:1", "another").await.unwrap());
        assert!(!removed.is_lost());
        assert!(locks.remove("order:1", removed.token()).await.unwrap());
        assert!(removed.is_lost() && !other.is_lost());
        assert_eq!(other.release().await, ReleaseOutcome::Released);
    }
}

/// `remove` deletes a lock only while the key holds the given token (guarantee 2).
#[tokio::test]
async fn removing_a_lock_requires_its_token() {
    let (server, managers) = both().await;
    for locks in &managers {
        let ttl = Duration::from_secs(30);
        let order = hold(locks.lock("order:1", ttl)).await;
        let readers = [
            hold(locks.lock("catalog", ttl).shared()).await,
            hold(locks.lock("catalog", ttl).shared()).await,
        ];
        assert!(!locks.remove("order:1", readers[0].token()).await.unwrap());
        assert!(!locks.remove("order:2", order.token()).await.unwrap());
        assert!(locks.remove("order:1", order.token()).await.unwrap());
        assert!(locks.remove("catalog", readers[0].token()).await.unwrap());
        assert_eq!(list_lines(locks, "*").await, ["lock:catalog 1 reader"]);
        assert_eq!(order.release().await, ReleaseOutcome::NotHeld);
        // `remove` also deletes a key that `hold_at_least` retained after its release.
        let kept = hold(locks.lock("job", ttl).hold_at_least(ttl)).await;
        let token = kept.token().to_owned();
        kept.release().await;
        assert!(locks.remove("job", &token).await.unwrap());
        assert_eq!(locks.inspect("job").await.unwrap(), None);
        drop(readers);
    }
    drop(server);
}

/// If a held key is removed, a waiter in the holder's own process acquires the lock without waiting
/// for the holder's body to end, as a waiter in another process would (guarantee 10).
#[tokio::test]
async fn inspect_and_remove_accept_the_keys_that_the_library_returns() {
    for tests::locks::Backend { locks, server, .. } in tests::locks::backends().await {
        let guard = hold(locks.lock("order:1", TTL)).await;
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        let stored = inspect_held(&locks, "order:1").await;
        for key in [guard.key(), error.key().unwrap(), &stored.key] {
            assert_eq!(inspect_held(&locks, key).await.key, "lock:order:1");
        }
        assert!(locks.remove(guard.key(), guard.token()).await.unwrap());
        assert_eq!(locks.inspect("order:1").await.unwrap(), None);
        if server.is_none() {
            let guard = hold(locks.lock("order:2", TTL)).await;
            assert!(locks.faults().unwrap().take_away(guard.key()));
        }
    }
}

#[tokio::test]
async fn name_that_starts_with_the_prefix_keeps_its_meaning() {
    #[lock_runtime::redis_lock(key = "<'lock:'>a", ttl = TTL, manager = locks, lease = long)]
    async fn check(locks: &LockManager) -> Result<(), lock_runtime::LockError> {
        let short = locks.lock("a", TTL).acquire(OnDrop::Release).await?;
        assert_eq!(inspect_held(locks, "lock:a").await.key, long.key());
        assert_eq!(inspect_held(locks, long.key()).await.key, long.key());
        // The token selects the lock.
        assert!(locks.remove(short.key(), short.token()).await?);
        assert_eq!(locks.inspect("a").await?, None);
        assert!(locks.remove("lock:a", long.token()).await?);
        Ok(())
    }

    for backend in tests::locks::backends().await {
        check(&backend.locks).await.unwrap();
    }
}

#[tokio::test]
async fn removed_lock_passes_to_a_local_waiter() {
    let (server, managers) = both().await;
    for locks in &managers {
        for use_del in [false, true] {
            let holder = hold(locks.lock("order:1", TTL)).await;
            let next = tokio::spawn(
                locks
                    .lock("order:1", TTL)
                    .wait(TTL)
                    .acquire(OnDrop::Release),
            );
            eventually("the waiter is queued", PATIENCE, async || {
                locks.snapshot().waiting.len() == 1
            })
            .await;
            assert!(!next.is_finished());
            if use_del && locks.topology().kind != TopologyKind::Memory {
                assert!(server.del("lock:order:1").await);
            } else {
                assert!(locks.remove("order:1", holder.token()).await.unwrap());
            }
            // The waiter acquires the lock although `holder` has not released it and its ttl of 60
            // s has not elapsed.
            let next = next.await.unwrap().unwrap();
            assert!(holder.is_lost() && !next.is_lost());
            assert_eq!(holder.release().await, ReleaseOutcome::NotHeld);
            assert_eq!(next.release().await, ReleaseOutcome::Released);
        }
    }
}

/// Waiters in the holder's process send one command in total to check that a long-running holder
/// still has its key. They send none if the holder releases quickly (guarantee 5).
#[tokio::test]
async fn local_waiters_send_one_command_to_check_a_long_held_key() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let monitor = Monitor::attach(&server);
    let holder = hold(locks.lock("order:1", TTL)).await;
    let waiters: Vec<_> = (0..3)
        .map(|_| {
            tokio::spawn(
                locks
                    .lock("order:1", TTL)
                    .wait(TTL)
                    .acquire(OnDrop::Release),
            )
        })
        .collect();
    monitor
        .wait_for(|command| command.is_script_on("lock:order:1"))
        .await;
    assert!(!holder.is_lost());
    let on_the_key = |command: &Executed| command.args.iter().any(|arg| arg == "lock:order:1");
    let sent: Vec<_> = monitor
        .wire()
        .await
        .into_iter()
        .filter(on_the_key)
        .collect();
    assert_eq!(
        sent.len(),
        2,
        "expected one SET and one check for any number of waiters: {sent:?}"
    );
    waiters.iter().for_each(tokio::task::JoinHandle::abort);
}

/// The owner and the tag both have the maximum length.
#[tokio::test]
async fn longest_owner_and_tag_are_not_truncated() {
    let server = RedisServer::start().await;
    let owner = "上".repeat(128);
    let locks = patient()
        .owner(&owner)
        .connect(&server.url())
        .await
        .unwrap();
    let job = hold(locks.lock("job", TTL).tag(&owner).hold_at_least(TTL)).await;
    let token = job.token().to_owned();
    job.release().await;
    let kept = inspect_held(&locks, "job").await;
    assert_eq!((kept.is_kept(), kept.holders[0].token()), (true, &*token));
    assert_eq!(
        (kept.holders[0].owner(), kept.holders[0].tag()),
        (Some(&*owner), Some(&*owner))
    );
    let error = locks
        .lock("job", TTL)
        .wait(Duration::from_nanos(1))
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert!(error.holder().is_some_and(Holder::is_kept));
    assert!(locks.remove("job", &token).await.unwrap());
}

#[tokio::test]
async fn listing_includes_locks_from_all_cluster_nodes() {
    let cluster = ClusterSet::start_small().await;
    let locks = patient().connect(&cluster.url()).await.unwrap();
    let mut guards = Vec::new();
    for n in 0..20 {
        guards.push(hold(locks.lock(Key::verbatim(format!("n:{n}")), TTL)).await);
    }
    assert_eq!(list_lines(&locks, "n:*").await.len(), 20);
    assert!(locks.remove("n:7", guards[7].token()).await.unwrap());
    assert_eq!(list_lines(&locks, "n:*").await.len(), 19);
}

#[tokio::test]
async fn inspect_on_a_quorum_reports_the_state_that_most_servers_have() {
    let quorum = QuorumSet::start(3).await;
    let locks = patient().connect(&quorum.url()).await.unwrap();
    let guard = hold(locks.lock("order:1", TTL)).await;
    eventually("the key is on all servers", PATIENCE, async || {
        quorum.count(guard.key()).await == 3
    })
    .await;
    quorum.servers()[0]
        .set_px("lock:order:2", "half a lock", 60_000)
        .await;
    quorum.servers()[1].del(guard.key()).await;
    assert_eq!(list_lines(&locks, "*").await, ["lock:order:1 exclusive"]);
    assert_eq!(
        inspect_held(&locks, "order:1").await.holders[0].token(),
        guard.token()
    );
    assert_eq!(
        locks.inspect("order:2").await.unwrap(),
        None,
        "a key on one of three servers is not a lock"
    );
    quorum.servers()[2].kill().await;
    let error = locks.inspect("order:1").await.unwrap_err();
    assert_eq!(
        error.kind(),
        LockErrorKind::Unavailable,
        "the unreachable server decides the majority: {error}"
    );
    assert_eq!(
        locks.inspect("order:3").await.unwrap(),
        None,
        "a key that is absent on a majority is free"
    );
    assert!(!locks.list("*").await.unwrap().are_all);
}

/// `snapshot` reports the locks and waiters of this process.
mod snapshot {
    use lock_runtime::OnDrop;

    use super::*;

    #[tokio::test]
    async fn snapshot_shows_holders_waiters_and_queue_positions() {
        let (_server, managers) = both().await;
        for locks in &managers {
            assert_eq!(locks.snapshot(), lock_runtime::Snapshot::default());
            let held = hold(locks.lock("order:1", TTL).renew()).await;
            let other = hold(locks.lock_all(["b", "a"], TTL)).await;
            let mut waiters = Vec::new();
            for position in 0..3 {
                waiters.push(tokio::spawn(
                    locks
                        .lock("order:1", TTL)
                        .wait(TTL)
                        .acquire(OnDrop::Release),
                ));
                eventually("the waiter is queued", PATIENCE, async || {
                    locks.snapshot().waiting.len() == position + 1
                })
                .await;
            }
            let now = locks.snapshot();
            let keys: Vec<_> = now.held.iter().map(|lock| lock.keys.join(" ")).collect();
            assert_eq!(keys, ["lock:order:1", "lock:a lock:b"]);
            assert_eq!(
                (&*now.held[0].token, now.held[0].is_renewed),
                (held.token(), true)
            );
            assert!(now.held[0].held_for >= now.held[1].held_for && !now.held[1].is_renewed);
            assert!(now.held[0].remaining <= TTL && now.held[0].remaining > TTL / 2);
            assert!(
                now.held[0].function.contains("inspect.rs:"),
                "{}",
                now.held[0].function
            );
            let positions: Vec<_> = now.waiting.iter().map(|call| call.ahead).collect();
            assert_eq!(positions, [0, 1, 2]);
            assert_eq!(now.releasing, [] as [lock_runtime::HeldLock; 0]);
            assert_eq!(now.to_string().lines().count(), 5);
            waiters.drain(..).for_each(|waiter| waiter.abort());
            drop((held, other));
            eventually("the snapshot is empty", PATIENCE, async || {
                locks.snapshot() == lock_runtime::Snapshot::default()
            })
            .await;
        }
    }

    #[tokio::test]
    async fn lost_lease_is_not_shown_as_renewed() {
        let (_server, managers) = both().await;
        for locks in &managers {
            let guard = hold(locks.lock("order:1", TTL).renew()).await;
            assert!(locks.snapshot().held[0].is_renewed);
            assert!(locks.remove("order:1", guard.token()).await.unwrap());
            let held = &locks.snapshot().held[0];
            assert_eq!((held.remaining, held.is_renewed), (Duration::ZERO, false));
        }
    }

    #[tokio::test]
    async fn lease_whose_renewal_has_failed_is_not_shown_as_renewed() {
        for is_down in [false, true] {
            let server = RedisServer::start().await;
            let locks = patient().connect(&server.url()).await.unwrap();
            let ttl = Duration::from_secs(3);
            let guard = hold(locks.lock("order:1", ttl).renew()).await;
            if is_down {
                server.kill().await;
            } else {
                server.del(guard.key()).await;
            }
            eventually("the lease is lost", PATIENCE, async || guard.is_lost()).await;
            assert!(!locks.snapshot().held[0].is_renewed, "down: {is_down}");
        }
    }

    #[tokio::test]
    async fn snapshot_shows_pending_releases() {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let guard = hold(locks.lock("order:1", TTL)).await;
        server.pause();
        drop(guard);
        let now = locks.snapshot();
        assert_eq!(
            (now.held.len(), &*now.releasing[0].keys[0]),
            (0, "lock:order:1")
        );
        server.resume();
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(
            locks.snapshot().releasing,
            [] as [lock_runtime::HeldLock; 0]
        );
    }
}

/// `inspect` lists at most 100 holders, but `remove` can remove a holder that is not listed
/// (guarantee 2).
#[tokio::test]
async fn remove_method_finds_holders_beyond_the_100_that_inspect_lists() {
    let (_server, managers) = both().await;
    for locks in &managers {
        let mut guards = Vec::new();
        for _ in 0..102 {
            guards.push(hold(locks.lock("gateway", TTL).permits(200)).await);
        }
        // Remove one holder by its bare token, and one by the value that Redis stores.
        for (suffix, left) in [("", 101), (" of 200", 100)] {
            let listed = inspect_held(locks, "gateway").await.holders;
            let is_listed = |token: &str| {
                listed
                    .iter()
                    .any(|holder| token.starts_with(holder.token()))
            };
            let guard = guards.remove(
                guards
                    .iter()
                    .position(|guard| !is_listed(guard.token()))
                    .unwrap(),
            );
            let token = format!("{}{suffix}", guard.token().trim_end_matches(" of 200"));
            assert!(locks.remove("gateway", &token).await.unwrap(), "{token}");
            assert_eq!(inspect_held(locks, "gateway").await.count, left);
        }
    }
}

/// Covers guarantee 2 (ownership).
#[tokio::test]
async fn removing_with_an_unknown_token_sends_no_release() {
    let (server, proxy, locks) = tests::managers::patient_behind_a_proxy().await;
    server.set_px("lock:order:1", "another", 60_000).await;
    assert!(!locks.remove("order:1", "mistyped").await.unwrap());
    assert!(
        proxy
            .commands()
            .iter()
            .all(|command| !command.words().concat().contains("mistyped"))
    );
}

/// A glob matcher that backtracks at every `*` would take exponential time on these patterns.
#[tokio::test]
async fn in_memory_listing_does_not_hang_on_patterns_with_many_wildcards() {
    let locks = LockManager::in_memory();
    let _guard = hold(locks.lock(Key::verbatim("a".repeat(200)), TTL)).await;
    for (pattern, count) in [
        ("*a".repeat(40) + "b", 0),
        ("*a".repeat(40), 1),
        ("*".repeat(100_000) + "b", 0),
    ] {
        assert_eq!(locks.list(pattern).await.unwrap().locks.len(), count);
    }
}

#[tokio::test]
async fn listed_locks_can_be_iterated_and_counted_by_kind() {
    let locks = LockManager::in_memory();
    let ttl = Duration::from_mins(10);
    let _writer = hold(locks.lock("a", ttl)).await;
    let _readers = hold(locks.lock_all(["b", "c"], ttl).shared()).await;
    let found = locks.list("*").await.unwrap();
    let mut counts = HashMap::new();
    for lock in &found {
        *counts.entry(lock.kind.clone()).or_default() += 1;
    }
    let expected = [(StoredKind::Exclusive, 1), (StoredKind::Shared, 2)];
    assert_eq!(counts, HashMap::from(expected));
    let keys: Vec<_> = found.into_iter().map(|lock| lock.key).collect();
    assert_eq!(keys, ["lock:a", "lock:b", "lock:c"]);
}
