//! Guarantee 1: behind a proxy with shards, a multi-key lock is granted only if the proxy stores its
//! keys together.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{
    Key, LockError, LockErrorKind, LockGuard, LockManager, OnDrop, Problem, ReleaseOutcome,
    redis_lock,
};
use tests::events::{Event, Recorder};
use tests::locks::{TTL, expect_busy, hold, lock_exclusive};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::{url_of, url_through};
use tests::server::RedisServer;
use tests::twemproxy::Twemproxy;
use tests::{PATIENCE, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::confirmation::{MODES, Mode};

const HONOURS_TAGS: &str = "  hash_tag: \"{}\"\n";
const IGNORES_TAGS: &str = "";

/// A twemproxy with its servers.
struct Sharded {
    shards: Vec<RedisServer>,
    proxy: Twemproxy,
}

impl Sharded {
    async fn start(shards: usize, tags: &str) -> Self {
        let shards = join_all((0..shards).map(|_| RedisServer::start())).await;
        let settings = format!("  distribution: modula\n{tags}");
        let proxy = Twemproxy::start_with(&shards, &settings).await;
        Self { shards, proxy }
    }

    fn url(&self) -> String {
        url_of("redis", [self.proxy.port])
    }

    async fn connect(&self) -> LockManager {
        patient().connect(&self.url()).await.unwrap()
    }

    /// Returns the shard on which a hand-written lock would find the lock `name`.
    async fn shard_of(&self, name: &str) -> usize {
        let key = format!("lock:{name}");
        // The `redis` crate starts with a command on which twemproxy disconnects.
        let set = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n$1\r\n1\r\n", key.len());
        let mut socket = TcpStream::connect(("127.0.0.1", self.proxy.port))
            .await
            .unwrap();
        socket.write_all(set.as_bytes()).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), b'+');
        let found = join_all(self.shards.iter().map(|shard| shard.del(&key))).await;
        found.into_iter().position(|is_found| is_found).unwrap()
    }

    /// Returns a name that starts with `start` and belongs on this shard.
    async fn name_on(&self, shard: usize, start: &str) -> String {
        for name in (0..100).map(|number| format!("{start}:{number}")) {
            if self.shard_of(&name).await == shard {
                return name;
            }
        }
        panic!("shard {shard} gets no key");
    }

    async fn keys(&self) -> Vec<String> {
        let keys = join_all(self.shards.iter().map(|shard| shard.keys("*"))).await;
        keys.concat()
    }
}

/// Locks the keys and checks that each excludes the rival. Returns `false` if they are rejected.
async fn is_granted(
    [locks, rival]: &[LockManager; 2],
    names: &[String],
    (mode, wait): (Mode, Duration),
) -> bool {
    match mode(locks.lock_all(names.iter().map(Key::verbatim), TTL))
        .wait(wait)
        .acquire(OnDrop::Release)
        .await
    {
        Ok(guard) => {
            for name in names {
                expect_busy(lock_exclusive(rival, name).await);
            }
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
            true
        }
        Err(error) => {
            assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
            false
        }
    }
}

/// Locks pairs of keys in each mode, with and without `wait`. Returns the distinct results.
async fn outcomes(sharded: &Sharded, tag: &str) -> HashSet<bool> {
    let managers = [sharded.connect().await, sharded.connect().await];
    let mut outcomes = HashSet::new();
    for sku in 0..4 {
        let names = [format!("{tag}order:1"), format!("{tag}stock:{sku}")];
        let is_together = sharded.shard_of(&names[0]).await == sharded.shard_of(&names[1]).await;
        for mode in MODES {
            for wait in [Duration::ZERO, TTL] {
                let is_granted = is_granted(&managers, &names, (mode, wait)).await;
                assert_eq!(is_granted, is_together, "{names:?}");
                assert_eq!(sharded.keys().await, [""; 0]);
            }
        }
        outcomes.insert(is_together);
    }
    outcomes
}

#[tokio::test]
async fn one_shard_needs_no_tag_through_twemproxy() {
    let sharded = Sharded::start(1, IGNORES_TAGS).await;
    assert_eq!(outcomes(&sharded, "").await, [true].into());
}

#[tokio::test]
async fn honoured_tag_keeps_keys_together_through_twemproxy() {
    let sharded = Sharded::start(2, HONOURS_TAGS).await;
    assert_eq!(outcomes(&sharded, "{shop}:").await, [true].into());
}

#[tokio::test]
async fn keys_without_a_tag_must_share_a_shard_through_twemproxy() {
    let sharded = Sharded::start(2, HONOURS_TAGS).await;
    assert_eq!(outcomes(&sharded, "").await, [true, false].into());
}

#[tokio::test]
async fn keys_with_an_ignored_tag_must_share_a_shard_through_twemproxy() {
    let sharded = Sharded::start(2, IGNORES_TAGS).await;
    assert_eq!(outcomes(&sharded, "{shop}:").await, [true, false].into());
}

#[tokio::test]
async fn key_on_another_shard_is_found_in_any_position_through_twemproxy() {
    let sharded = Sharded::start(2, IGNORES_TAGS).await;
    let locks = sharded.connect().await;
    for position in 0..4 {
        let mut names = Vec::new();
        for (at, start) in ["a", "b", "c", "d"].into_iter().enumerate() {
            names.push(sharded.name_on(usize::from(at == position), start).await);
        }
        let error = locks
            .lock_all(names.iter().map(Key::verbatim), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
        // The first key decides the shard, so the error names another one.
        let cause = error.store_error().unwrap().to_string();
        assert!(cause.contains(&names[position.max(1)]), "{error}");
        assert_eq!(sharded.keys().await, [""; 0]);
    }
}

#[tokio::test]
async fn rejected_call_is_reported_and_its_advice_works_through_twemproxy() {
    #[redis_lock(key = "<from>", key = "<to>", verbatim, ttl = "30s", manager = locks)]
    async fn transfer(
        locks: &LockManager,
        from: &str,
        to: &str,
        has_run: &AtomicBool,
    ) -> Result<(), LockError> {
        has_run.store(true, Ordering::SeqCst);
        Ok(())
    }

    let sharded = Sharded::start(2, HONOURS_TAGS).await;
    let (from, to) = (sharded.name_on(0, "a").await, sharded.name_on(1, "b").await);
    let (events, _installed) = Recorder::install();
    let has_run = AtomicBool::new(false);
    // Its first call begins before there is a connection that could reveal the proxy.
    let lazy = patient().connect_lazy(&sharded.url()).unwrap();
    let error = transfer(&lazy, &from, &to, &has_run).await.unwrap_err();
    assert!(!has_run.load(Ordering::SeqCst));
    assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
    assert_eq!(Problem::from(error.clone()).status(), 500);
    for advice in ["hash tags", "lock:{app}:", "stop all processes"] {
        assert!(error.to_string().contains(advice), "{error}");
    }
    let event = events.wait_for(|event| event.field("outcome") == "invalid_key");
    assert!(event.await.field("function").ends_with("::transfer"));
    let is_outage = |event: &Event| event.field("outcome") == "unavailable";
    assert!(!events.events().iter().any(is_outage));

    let advised = patient().prefix("lock:{app}:").connect_lazy(&sharded.url());
    let advised = advised.unwrap();
    transfer(&advised, &from, &to, &has_run).await.unwrap();
    assert_eq!(sharded.keys().await, [""; 0]);
}

#[tokio::test]
async fn grant_after_a_wait_is_confirmed_through_twemproxy() {
    let sharded = Sharded::start(2, IGNORES_TAGS).await;
    let observer = Proxy::start(sharded.proxy.port);
    let waiter = patient().connect(&observer.url()).await.unwrap();
    let managers = [waiter, sharded.connect().await];
    let first = sharded.name_on(0, "a").await;
    for shard in [0, 1] {
        let names = [first.clone(), sharded.name_on(shard, "b").await];
        for mode in MODES {
            let holder = lock_exclusive(&managers[1], &first).await.unwrap();
            observer.take_commands();
            let release = async {
                let has_polled = async || observer.commands().len() > 3;
                eventually("the waiter polls", PATIENCE, has_polled).await;
                holder.release().await
            };
            let (is_granted, _) = tokio::join!(is_granted(&managers, &names, (mode, TTL)), release);
            assert_eq!(is_granted, shard == 0);
            assert_eq!(sharded.keys().await, [""; 0]);
        }
    }
}

/// A server that separates the keys does not vote for the lock.
#[tokio::test]
async fn quorum_needs_a_majority_with_the_keys_together_through_twemproxy() {
    let sharded = join_all([2, 2, 2].map(|shards| Sharded::start(shards, IGNORES_TAGS))).await;
    let whole = join_all([1, 1, 1].map(|shards| Sharded::start(shards, IGNORES_TAGS))).await;
    let first = sharded[0].name_on(0, "a").await;
    let together = [first.clone(), sharded[0].name_on(0, "b").await];
    let apart = [first, sharded[0].name_on(1, "b").await];
    // Each bit gives one of the three members two shards.
    for bits in 0..8_u8 {
        let members = [0, 1, 2].map(|at| [&whole[at], &sharded[at]][usize::from(bits >> at & 1)]);
        let url = url_of("redis+quorum", members.map(|member| member.proxy.port));
        let connect = async || patient().connect(&url).await.unwrap();
        let managers = [connect().await, connect().await];
        // A quorum has no permits.
        for &mode in &MODES[..2] {
            for (names, expected) in [(&together, true), (&apart, bits.count_ones() < 2)] {
                let is_granted = is_granted(&managers, names, (mode, TTL)).await;
                assert_eq!(is_granted, expected, "{bits:03b}, {names:?}");
                eventually("no key remains", PATIENCE, async || {
                    let keys = join_all(members.map(Sharded::keys)).await;
                    keys.concat().is_empty()
                })
                .await;
            }
        }
    }
}

/// A multi-key lock on a quorum whose last member has stored the keys, but has not confirmed them.
struct Unconfirmed {
    members: Vec<Sharded>,
    links: Vec<Proxy>,
    names: [String; 2],
    guard: LockGuard,
}

impl Unconfirmed {
    /// The last member has two shards. The second key belongs on `shard`, and the first on shard 0.
    async fn start(shard: usize, is_acquire_reply_lost: bool) -> Self {
        let timeout = Fault::ReplaceReply(b"-ERR Connection timed out\r\n".into());
        let held = Self::start_with(shard, usize::from(!is_acquire_reply_lost), timeout).await;
        held.wait_for_keys_on_last().await;
        held
    }

    /// Applies `fault` to the last member's first script for the key at this index.
    async fn start_with(shard: usize, key: usize, fault: Fault) -> Self {
        let members = join_all([1, 1, 2].map(|shards| Sharded::start(shards, IGNORES_TAGS))).await;
        let last = &members[2];
        let names = [last.name_on(0, "a").await, last.name_on(shard, "b").await];
        let links: Vec<_> = members
            .iter()
            .map(|it| Proxy::start(it.proxy.port))
            .collect();
        let locks = patient().connect(&url_through(&links)).await.unwrap();
        // A `NOSCRIPT` reply must not use up the fault.
        for member in &members {
            join_all(member.shards.iter().map(RedisServer::load_scripts)).await;
        }
        let key = format!("lock:{}", names[key]);
        let fails = move |command: &Command| command.args.get(3) == Some(&key.as_bytes().to_vec());
        links[2].next_where(fails.clone(), fault);
        let guard = hold(locks.lock_all(names.iter().map(Key::verbatim), TTL)).await;
        links[2].wait_for_where(fails).await;
        Self {
            members,
            links,
            names,
            guard,
        }
    }

    async fn wait_for_keys_on_last(&self) {
        let has_keys = async || self.members[2].shards[0].keys("*").await.len() == 2;
        eventually("the last member has the keys", PATIENCE, has_keys).await;
    }

    /// Deletes the keys on the first member, as their expiry would while its proxy is down.
    async fn expire_on_first(&self) {
        for name in &self.names {
            assert!(self.members[0].shards[0].del(&format!("lock:{name}")).await);
        }
    }
}

/// The first and the last member would grant the second key to another caller.
#[tokio::test]
async fn unconfirmed_keys_do_not_extend_a_quorum_lease_through_twemproxy() {
    for is_acquire_reply_lost in [false, true] {
        let held = Unconfirmed::start(1, is_acquire_reply_lost).await;
        held.expire_on_first().await;
        let error = held.guard.extend(TTL).await.unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Lost, "{error}");
    }
}

#[tokio::test]
async fn unconfirmed_keys_do_not_hide_a_loss_from_a_watcher_through_twemproxy() {
    let held = Unconfirmed::start(1, false).await;
    held.expire_on_first().await;
    // This is shorter than the ttl, after which the lease ends anyway.
    timeout(PATIENCE, held.guard.lost()).await.unwrap();
}

#[tokio::test]
async fn unconfirmed_keys_do_not_hide_a_loss_from_the_release_through_twemproxy() {
    let held = Unconfirmed::start(1, false).await;
    held.expire_on_first().await;
    assert_ne!(held.guard.release().await, ReleaseOutcome::Released);
    let is_empty = async || held.members[2].keys().await.is_empty();
    eventually("no key remains", PATIENCE, is_empty).await;
}

/// The last member's grant arrives after a repair has found the keys apart and released them.
#[tokio::test]
async fn late_grant_of_misplaced_keys_does_not_extend_a_quorum_lease_through_twemproxy() {
    let held = Unconfirmed::start_with(1, 0, Fault::HoldRequest).await;
    let link = &held.links[2];
    // Another runtime has its own connections, as the thread that renews leases does.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let extend = || runtime.block_on(held.guard.extend(TTL));
    let extended = std::thread::scope(|scope| scope.spawn(extend).join());
    let second = format!("lock:{}", held.names[1]);
    link.wait_for_where(|it| it.is_script_on(&second) && it.args[2] == b"1")
        .await;
    let is_empty = async || held.members[2].keys().await.is_empty();
    eventually("the repair is undone", PATIENCE, is_empty).await;
    runtime.shutdown_background();
    extended.unwrap().unwrap();
    link.release();
    held.wait_for_keys_on_last().await;

    held.expire_on_first().await;
    let error = held.guard.extend(TTL).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Lost, "{error}");
    assert_ne!(held.guard.release().await, ReleaseOutcome::Released);
    eventually("no key remains", PATIENCE, is_empty).await;
}

/// The last member's grant arrives after the release has begun, so it is never confirmed.
#[tokio::test]
async fn late_grant_of_misplaced_keys_does_not_hide_a_loss_from_the_release_through_twemproxy() {
    let held = Unconfirmed::start_with(1, 0, Fault::HoldRequest).await;
    held.expire_on_first().await;
    held.links[1].take_commands();
    let deliver = async {
        held.links[1].wait_for_where(Command::is_about_a_lock).await;
        held.links[2].release();
    };
    let (outcome, ()) = tokio::join!(held.guard.release(), deliver);
    assert_ne!(outcome, ReleaseOutcome::Released);
    let is_empty = async || held.members[2].keys().await.is_empty();
    eventually("no key remains", PATIENCE, is_empty).await;
}

/// The first extension repairs the member, which confirms the keys.
#[tokio::test]
async fn member_counts_again_once_its_keys_are_confirmed_through_twemproxy() {
    let held = Unconfirmed::start(0, false).await;
    let second = format!("lock:{}", held.names[1]).into_bytes();
    held.links[2].take_commands();
    held.guard.extend(TTL).await.unwrap();
    let confirms = |command: &Command| command.args.get(3) == Some(&second);
    held.links[2].wait_for_where(confirms).await;

    held.links[0].every_where(Command::is_about_a_lock, Fault::error("ERR Host is down"));
    let is_extended = async || held.guard.extend(TTL).await.is_ok();
    eventually("the other members extend the lease", PATIENCE, is_extended).await;
}

#[tokio::test]
async fn most_keys_that_a_call_may_have_are_confirmed_through_twemproxy() {
    let sharded = Sharded::start(2, HONOURS_TAGS).await;
    let locks = sharded.connect().await;
    let names = |tag| -> Vec<_> { (0..1000).map(|sku| format!("{tag}stock:{sku}")).collect() };
    let guard = hold(locks.lock_all(names("{shop}:").into_iter().map(Key::verbatim), TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let error = locks
        .lock_all(names("").into_iter().map(Key::verbatim), TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidKey, "{error}");
    assert_eq!(sharded.keys().await, [""; 0]);
}
