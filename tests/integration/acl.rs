//! The ACL user in `lock-runtime/docs/redis-acl.md` can do everything that the library needs, and
//! nothing else.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use lock_runtime::{
    Key, LockError, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind, redis, redis_lock,
};
use tests::locks::hold;
use tests::managers::{patient, patient_connection};
use tests::monitor::{Executed, Monitor};
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};

const PAGE: &str = include_str!("../../lock-runtime/docs/redis-acl.md");
const TTL: Duration = Duration::from_mins(1);

/// Returns the section of `redis-acl.md` whose permissions apply to every topology.
fn common_section() -> &'static str {
    let mut sections = PAGE.split("\n## ");
    sections
        .find(|section| section.starts_with("Permissions for every topology"))
        .expect("the section")
}

/// The ACL user that `redis-acl.md` describes.
#[derive(Debug, PartialEq)]
struct AclUser {
    /// The words of the `ACL SETUSER` command for exclusive locks.
    command: Vec<&'static str>,
    /// The `ACL SETUSER` command that adds the permissions for read locks, semaphores and fencing.
    extra: Vec<&'static str>,
    /// The `ACL SETUSER` command that adds the permissions for the wait queue.
    wait_queue: Vec<&'static str>,
    user: &'static str,
    password: &'static str,
    /// The commands that the user may run, such as `set` and `script|load`.
    granted: BTreeSet<&'static str>,
    /// The commands that `redis-acl.md` describes as optional, such as `client|tracking`.
    optional: BTreeSet<&'static str>,
}

impl AclUser {
    fn documented() -> Self {
        let lines: Vec<_> = common_section()
            .lines()
            .filter(|line| line.starts_with("ACL SETUSER "))
            .collect();
        let [command, extra, wait_queue] = lines[..] else {
            panic!("expected three commands: {lines:?}")
        };
        let words = |line: &'static str| line.split_whitespace();
        let is_command = |name: &&str| name.chars().all(|c| c.is_ascii_lowercase() || c == '|');
        let user = words(command).nth(2).expect("a user");
        assert!(
            [extra, wait_queue]
                .iter()
                .all(|line| words(line).nth(2) == Some(user)),
            "all three commands should name the same user"
        );
        let offered = common_section()
            .split("`+")
            .skip(1)
            .filter_map(|text| text.split_once('`'))
            .map(|(name, _)| name);
        let wait_queue: Vec<_> = words(wait_queue).collect();
        Self {
            command: words(command).collect(),
            extra: words(extra).collect(),
            user,
            password: words(command)
                .find_map(|word| word.strip_prefix('>'))
                .expect("a password"),
            granted: granted(&words(command).collect::<Vec<_>>()),
            optional: offered
                .filter(is_command)
                .chain(granted(&wait_queue))
                .collect(),
            wait_queue,
        }
    }

    /// Adds the permissions for read locks, semaphores and fencing.
    fn with_extra(mut self) -> Self {
        let more = granted(&self.extra);
        assert!(
            more.is_disjoint(&self.granted),
            "a command is granted twice"
        );
        self.granted.extend(more);
        self
    }

    /// Starts a server that has this user and an empty ACL log.
    async fn server(&self) -> RedisServer {
        let server = RedisServer::start().await;
        server.call::<()>(&self.command).await;
        server
    }

    async fn manager(&self, server: &RedisServer, prefix: &str) -> LockManager {
        // Use long timeouts, because these tests are not about timeouts.
        patient()
            .prefix(prefix)
            .connect(&server.url_with(self.user, self.password))
            .await
            .unwrap()
    }

    /// Returns `true` if `redis-acl.md` lists the denied command as optional. The first word alone,
    /// such as `client`, also matches, because older servers omit the subcommand from `ACL LOG`.
    fn is_optional(&self, denied: &str) -> bool {
        self.optional
            .iter()
            .any(|name| *name == denied || name.split('|').next() == Some(denied))
    }
}

/// Returns the commands that these ACL rules allow.
fn granted(words: &[&'static str]) -> BTreeSet<&'static str> {
    words
        .iter()
        .filter_map(|word| word.strip_prefix('+'))
        .collect()
}

/// Returns the commands and keys that the server has denied to any user, oldest first.
async fn denied(server: &RedisServer) -> Vec<String> {
    let log: Vec<HashMap<String, redis::Value>> = server.call(&["ACL", "LOG"]).await;
    let object =
        |entry: &HashMap<_, _>| redis::from_redis_value_ref(&entry["object"]).expect("a string");
    log.iter().rev().map(object).collect()
}

#[redis_lock(key = "order:<id>", ttl = "60s", wait = wait, manager = locks, lease = lock)]
async fn pay(locks: &LockManager, id: u64, wait: Duration) -> Result<String, LockError> {
    Ok(lock.token().to_owned())
}

#[redis_lock(
    key = "stock:<sku>", for sku in ["b", "a"], ttl = "60s", wait = PATIENCE, hold_after_ok = "20ms", manager = locks
)]
async fn reserve(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

/// Runs every operation of a manager except read locks, semaphores and fencing. Returns the
/// executed commands.
async fn exercise_exclusive_locks(
    acl: &AclUser,
    server: &RedisServer,
    has_tracking: bool,
) -> Vec<Executed> {
    let monitor = Monitor::attach(server);
    let locks = acl.manager(server, "lock:").await;
    let take = |key: &str| locks.lock(Key::verbatim(key), TTL);

    pay(&locks, 1, Duration::ZERO).await.unwrap();
    assert!(!server.exists("lock:order:1").await);

    // A call without a wait fails with `Busy` while the lock is held.
    server
        .set_px("lock:order:2", "another holder", 60_000)
        .await;
    assert!(pay(&locks, 2, Duration::ZERO).await.unwrap_err().is_busy());

    // A waiting call acquires the lock after the holder's key is deleted.
    let waiting = tokio::spawn({
        let locks = locks.clone();
        async move { pay(&locks, 2, PATIENCE).await }
    });
    let watches = |command: &Executed| {
        command.is("EVALSHA") && command.args.contains(&"lock:order:2".to_owned())
    };
    monitor.wait_for(watches).await;
    assert!(server.del("lock:order:2").await);
    waiting.await.unwrap().unwrap();

    // Extend a lease manually, release it by dropping the guard, and let another lease renew
    // automatically.
    let guard = hold(take("extended")).await;
    guard.extend(TTL * 2).await.unwrap();
    drop(guard);
    eventually("the dropped guard's key is gone", PATIENCE, async || {
        !server.exists("lock:extended").await
    })
    .await;
    let guard = hold(locks.lock("renewed", Duration::from_secs(3)).renew()).await;
    let renews = |command: &Executed| {
        command.is("PEXPIRE") && command.args.contains(&"lock:renewed".to_owned())
    };
    monitor.wait_for(renews).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);

    // Acquire multi-key locks, and retain their keys with `hold_after_ok` and `hold_at_least`.
    reserve(&locks).await.unwrap();
    let several = || locks.lock_all(["stock:a", "stock:b"], TTL).wait(PATIENCE);
    let guard = hold(several().hold_at_least(Duration::from_millis(20))).await;
    guard.extend(TTL * 2).await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    hold(several()).await.release().await;

    // Lose a lease. The holder notices the loss through `CLIENT TRACKING` if the ACL user may use
    // it, and otherwise at the local deadline.
    if has_tracking {
        let guard = hold(take("lost")).await;
        let checks_key = |command: &Executed| {
            command.is("GET") && command.args.contains(&"lock:lost".to_owned())
        };
        let deleted = async {
            monitor.wait_for(checks_key).await;
            server.del("lock:lost").await;
        };
        let noticed = clock::timeout(PATIENCE, async { tokio::join!(guard.lost(), deleted) });
        noticed
            .await
            .expect("the holder should notice the deleted key");
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
    } else {
        let guard = hold(locks.lock("lost", Duration::from_secs(3))).await;
        guard.lost().await;
        // The outcome of the release is not checked, because the key may still exist just after the
        // local deadline.
        guard.release().await;
    }

    // Releasing and extending still work after the server has lost its script cache.
    server.script_flush().await;
    pay(&locks, 3, Duration::ZERO).await.unwrap();
    server.script_flush().await;
    let guard = hold(take("extended")).await;
    guard.extend(TTL * 2).await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);

    // Locking still works after the server has closed the manager's connections.
    let killed: usize = server.call(&["CLIENT", "KILL", "USER", acl.user]).await;
    assert_ne!(killed, 0);
    pay(&locks, 4, Duration::ZERO).await.unwrap();

    assert_eq!(server.keys("*").await, Vec::<String>::new());
    monitor.settled().await
}

/// Runs every operation on read locks, semaphores and fenced locks. Returns the executed commands.
async fn exercise_extra_locks(acl: &AclUser, server: &RedisServer) -> Vec<Executed> {
    let monitor = Monitor::attach(server);
    let locks = acl.manager(server, "lock:").await;
    let take = |key: &str| locks.lock(Key::verbatim(key), TTL);

    // Acquire a read lock and a permit, check that conflicting calls are rejected, and then
    // exercise `extend`, `lost`, `release` and `hold_at_least`.
    let reader = hold(take("doc").shared()).await;
    let one_of_two = hold(take("doc").permits(2)).await;
    assert!(
        take("doc")
            .permits(2)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    assert!(
        take("doc")
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    one_of_two.extend(TTL * 2).await.unwrap();
    let watched = clock::timeout(Duration::from_millis(20), one_of_two.lost()).await;
    assert!(watched.is_none(), "the lease should not be lost");
    assert_eq!(reader.release().await, ReleaseOutcome::Released);
    assert_eq!(one_of_two.release().await, ReleaseOutcome::Released);
    let held = hold(
        take("doc")
            .shared()
            .hold_at_least(Duration::from_millis(50)),
    )
    .await;
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    let writer = hold(take("doc").wait(PATIENCE)).await;
    assert!(
        take("doc")
            .shared()
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(writer.release().await, ReleaseOutcome::Released);

    // Acquire fenced locks, with and without a hash tag in the key.
    for key in ["order:1", "{order:1}:x"] {
        let fenced = hold(take(key).fenced()).await;
        assert!(fenced.fence().is_some());
        assert_eq!(fenced.release().await, ReleaseOutcome::Released);
    }

    let left: BTreeSet<_> = server.keys("*").await.into_iter().collect();
    assert_eq!(
        left,
        ["fence:lock:{order:1}:x", "fence:{lock:order:1}"]
            .map(str::to_owned)
            .into(),
        "only the fencing counters should remain"
    );
    monitor.settled().await
}

/// Returns the ACL names of the commands that the manager ran, directly or in scripts.
fn used(commands: &[Executed]) -> BTreeSet<String> {
    let by_manager = |command: &&Executed| {
        let is_test = ["GET", "SET", "DEL"].iter().any(|name| command.is(name));
        // Ignore the `GET`, `SET` and `DEL` commands that the test itself sends. Unlike the
        // manager's `SET`, they never use `NX`.
        command.in_script() || !is_test || command.args.contains(&"NX".to_owned())
    };
    let name = |command: &Executed| match &command.args[..] {
        [first, second, ..]
            if ["ACL", "CLIENT", "SCRIPT"]
                .iter()
                .any(|name| command.is(name)) =>
        {
            format!("{first}|{second}").to_lowercase()
        }
        [first, ..] => first.to_lowercase(),
        [] => String::new(),
    };
    commands.iter().filter(by_manager).map(name).collect()
}

/// The table in `redis-acl.md` lists exactly the commands that its `ACL SETUSER` lines grant.
#[test]
fn acl_table_in_the_manual_lists_every_granted_command() {
    let rows = common_section()
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let listed: Vec<String> = rows
        // In a Markdown table, `script|load` is written as `script\|load`, so remove the backslash.
        .flat_map(|(names, _)| {
            names
                .split(['`', ',', ' '])
                .map(|name| name.replace("\\|", "|"))
        })
        .filter(|name| !name.is_empty())
        .collect();
    let names: BTreeSet<&str> = listed.iter().map(String::as_str).collect();
    let mut granted = AclUser::documented().with_extra().granted;
    granted.extend(self::granted(&AclUser::documented().wait_queue));
    assert_eq!(names, granted);
}

#[tokio::test]
async fn minimal_user_is_denied_only_optional_commands() {
    let acl = AclUser::documented();
    let server = acl.server().await;
    let commands = exercise_exclusive_locks(&acl, &server, false).await;
    let denied = denied(&server).await;
    assert!(
        denied.iter().all(|denied| acl.is_optional(denied)),
        "a required command was denied: {denied:?}"
    );
    // `CLIENT TRACKING` was denied, which shows that the waiters in `exercise_exclusive_locks` got
    // no notifications and had to poll.
    assert!(
        denied.iter().any(|denied| denied.starts_with("client")),
        "{denied:?} lacks CLIENT TRACKING"
    );
    let used = used(&commands);
    let unused: Vec<_> = acl
        .granted
        .iter()
        .filter(|name| !used.contains(**name))
        .collect();
    assert!(
        unused.is_empty(),
        "{unused:?} is granted but not among the used commands: {used:?}"
    );
}

/// The second `ACL SETUSER` line in `redis-acl.md` grants exactly what read locks, semaphores and
/// fenced locks need. Without that line, acquiring them fails with `StoreErrorKind::Refused`.
#[tokio::test]
async fn shared_semaphore_and_fenced_locks_need_extra_permissions() {
    let acl = AclUser::documented();
    let server = acl.server().await;
    let locks = acl.manager(&server, "lock:").await;
    let take = || locks.lock("doc", TTL);
    for request in [take().shared(), take().permits(2), take().fenced()] {
        let error = request.acquire(OnDrop::Release).await.unwrap_err();
        let Some(cause) = error.store_error() else {
            panic!("{error}")
        };
        assert_eq!(cause.kind(), StoreErrorKind::Refused, "{error}");
    }
    assert!(
        !server.exists("lock:doc").await,
        "a rejected call should leave no key"
    );
    // An ACL denial is permanent, so the manager does not keep retrying the cleanup of the three
    // rejected calls, and `shutdown` completes.
    let monitor = Monitor::attach(&server);
    locks.shutdown(PATIENCE).await.unwrap();
    let again = monitor.wire().await;
    assert!(
        again.len() <= 3,
        "expected at most one cleanup per call: {again:?}"
    );

    let server = acl.server().await;
    server.call::<()>(&acl.extra).await;
    let commands = exercise_extra_locks(&acl, &server).await;
    let denied = denied(&server).await;
    assert!(
        denied.iter().all(|denied| acl.is_optional(denied)),
        "a required command was denied: {denied:?}"
    );
    let used = used(&commands);
    let more = granted(&acl.extra);
    let unused: Vec<_> = more.iter().filter(|name| !used.contains(**name)).collect();
    assert!(
        unused.is_empty(),
        "{unused:?} is granted but not among the used commands: {used:?}"
    );
    // Exclusive locks still work with the extra permissions.
    server.flush().await;
    exercise_exclusive_locks(&acl, &server, false).await;
}

#[tokio::test]
async fn nothing_is_denied_with_all_optional_permissions() {
    let acl = AclUser::documented();
    let server = acl.server().await;
    for name in &acl.optional {
        if *name == "client|setinfo" {
            server.allow_setinfo(acl.user).await;
        } else {
            server
                .call::<()>(&["ACL", "SETUSER", acl.user, &format!("+{name}")])
                .await;
        }
    }
    server.call::<()>(&acl.extra).await;
    server.call::<()>(&acl.wait_queue).await;
    exercise_extra_locks(&acl, &server).await;
    server.flush().await;
    exercise_exclusive_locks(&acl, &server, true).await;
    assert_eq!(denied(&server).await, Vec::<String>::new());
}

/// The third `ACL SETUSER` line in `redis-acl.md` grants exactly what the wait queue needs.
#[tokio::test]
async fn wait_queue_permissions_are_sufficient_and_minimal() {
    let acl = AclUser::documented();
    let server = acl.server().await;
    server.call::<()>(&acl.wait_queue).await;
    let monitor = Monitor::attach(&server);
    let processes = [
        acl.manager(&server, "lock:").await,
        acl.manager(&server, "lock:").await,
    ];
    let [one, other] = processes.each_ref();
    let spawn_waiter = |locks: &LockManager| {
        tokio::spawn(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        )
    };
    let queued = async |processes: i64| {
        let has_length =
            async || server.call::<i64>(&["LLEN", "queue:{lock:order:1}"]).await == processes;
        eventually("the queue has the expected length", PATIENCE, has_length).await;
    };

    let held = hold(one.lock("order:1", TTL)).await;
    // Two waiters of one manager share one position in the Redis queue. When `cancelled` is
    // aborted, `next` inherits that position.
    let cancelled = spawn_waiter(other);
    let next = spawn_waiter(other);
    queued(1).await;
    cancelled.abort();
    monitor.wait_for(|command| command.is("LSET")).await;
    let last = spawn_waiter(one);
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    for waiter in [next, last] {
        assert_eq!(
            waiter.await.unwrap().unwrap().release().await,
            ReleaseOutcome::Released
        );
    }
    // Hand the lock from one waiter to the next, 20 times, within one manager.
    let mut held = hold(one.lock("order:1", TTL)).await;
    for waiter in [(); 20].map(|()| spawn_waiter(one)) {
        assert_eq!(held.release().await, ReleaseOutcome::Released);
        held = waiter.await.unwrap().unwrap();
    }
    assert_eq!(held.release().await, ReleaseOutcome::Released);
    // Cancel the only waiter, so that its manager removes it from the Redis queue.
    let held = hold(one.lock("order:1", TTL)).await;
    let cancelled = spawn_waiter(other);
    queued(1).await;
    cancelled.abort();
    queued(0).await;
    assert_eq!(held.release().await, ReleaseOutcome::Released);

    let denied = denied(&server).await;
    assert!(
        denied.iter().all(|denied| acl.is_optional(denied)),
        "a required command was denied: {denied:?}"
    );
    let mut used = used(&monitor.settled().await);
    // Redis 6 omits `CLIENT TRACKING` from the `MONITOR` output, so detect its use with
    // `INFO clients`.
    if !server
        .call::<String>(&["INFO", "clients"])
        .await
        .contains("tracking_clients:0")
    {
        used.insert("client|tracking".to_owned());
    }
    let more = granted(&acl.wait_queue);
    let unused: Vec<_> = more.iter().filter(|name| !used.contains(**name)).collect();
    assert!(
        unused.is_empty(),
        "{unused:?} is granted but not among the used commands: {used:?}"
    );
}

/// The manual says that `SCRIPT LOAD` can be left out of the first `ACL SETUSER` command.
#[tokio::test]
async fn exclusive_locks_work_if_the_acl_denies_script_load() {
    let acl = AclUser::documented();
    let server = RedisServer::start().await;
    let without: Vec<_> = acl
        .command
        .iter()
        .copied()
        .filter(|word| *word != "+script|load")
        .collect();
    assert_eq!(without.len(), acl.command.len() - 1);
    server.call::<()>(&without).await;
    exercise_exclusive_locks(&acl, &server, false).await;
    let denied = denied(&server).await;
    let is_expected = |name: &String| name.starts_with("script") || acl.is_optional(name);
    assert!(denied.iter().all(is_expected), "{denied:?}");
    assert!(
        denied.iter().any(|name| name.starts_with("script")),
        "{denied:?} lacks SCRIPT LOAD"
    );
}

#[tokio::test]
async fn documented_user_is_denied_keys_and_commands_that_locks_do_not_need() {
    let acl = AclUser::documented();
    let server = acl.server().await;
    server.call::<()>(&acl.extra).await;
    server.set("other:1", "kept").await;
    server.set("lock:order:1", "another holder").await;

    let client = redis::Client::open(server.url_with(acl.user, acl.password)).unwrap();
    let mut connection = patient_connection(&client).await;
    let read = "return redis.call('GET', 'other:1')";
    let foreign_keys: [&[&str]; 7] = [
        &["GET", "other:1"],
        &["SET", "other:1", "x"],
        &["DEL", "other:1"],
        &["DEL", "lock:order:1", "other:1"],
        &["PEXPIRE", "other:1", "1"],
        &["EVAL", read, "0"],
        &["EVAL", "return redis.call('DEL', KEYS[1])", "1", "other:1"],
    ];
    let foreign_commands: [&[&str]; 8] = [
        &["KEYS", "*"],
        &["FLUSHALL"],
        &["CONFIG", "GET", "*"],
        &["ACL", "LIST"],
        &["CLIENT", "LIST"],
        &["SCRIPT", "FLUSH"],
        &["EXPIRE", "lock:order:1", "1"],
        &["PUBLISH", "channel", "x"],
    ];
    for command in foreign_keys.into_iter().chain(foreign_commands) {
        let reply: redis::RedisResult<redis::Value> = redis::cmd(command[0])
            .arg(&command[1..])
            .query_async(&mut connection)
            .await;
        let error = reply.expect_err(&command.join(" "));
        // The error for a denial inside a script differs between Redis versions.
        assert!(
            command[0] == "EVAL" || error.code() == Some("NOPERM"),
            "{command:?}: {error}"
        );
    }
    assert_eq!(server.get("other:1").await.as_deref(), Some("kept"));
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some("another holder")
    );
    assert!(
        denied(&server).await.contains(&"other:1".to_owned()),
        "the denied key should be in the ACL log"
    );

    // If the ACL user may not access the manager's key prefix, the call fails with
    // `StoreErrorKind::Refused`, not with `Busy`.
    let locks = acl.manager(&server, "other:").await;
    let error = locks
        .lock("1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let Some(cause) = error.store_error() else {
        panic!("{error}")
    };
    assert_eq!(cause.kind(), StoreErrorKind::Refused);
    assert!(error.to_string().contains("NOPERM"), "{error}");
    assert!(!error.to_string().contains(acl.password), "{error}");
}
