//! Locks on managed Redis services and Redis-compatible servers. Each test emulates a service by
//! disabling, on a local server, the features that the service documents as unsupported.
//!
//! `lock-runtime/docs/proxies.md` describes the services that these tests emulate.

use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop, ReleaseOutcome, StoreErrorKind};
use tests::PATIENCE;
use tests::cluster;
use tests::conformance::{Managers, assert_conformance};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Command, Fault, Proxy};
use tests::server::RedisServer;

/// Commands that managed services restrict. Only some services restrict the last five.
const ADMIN_COMMANDS: [&str; 18] = [
    "BGREWRITEAOF",
    "BGSAVE",
    "CONFIG",
    "DEBUG",
    "FAILOVER",
    "MIGRATE",
    "MODULE",
    "PSYNC",
    "REPLICAOF",
    "SAVE",
    "SHUTDOWN",
    "SLAVEOF",
    "SYNC",
    "COMMAND",
    "LASTSAVE",
    "MONITOR",
    "OBJECT",
    "SELECT",
];

/// Connects two managers that act as separate processes, and returns the warnings that they log.
async fn connect_with_warnings(url: &str) -> (Vec<String>, Managers) {
    let (recorder, _guard) = Recorder::install();
    let one = patient().connect(url).await.unwrap();
    let other = patient().connect(url).await.unwrap();
    let warnings = recorder
        .events()
        .into_iter()
        .filter(|event| event.level <= tracing::Level::WARN);
    let warnings =
        warnings.map(|event| format!("{} {}", event.field("outcome"), event.field("danger")));
    (
        warnings.collect(),
        Managers {
            one,
            other,
            servers: Box::new(()),
        },
    )
}

/// ElastiCache, MemoryDB, Azure and Memorystore restrict administrative commands, and some evict
/// locks by default (guarantee 1, guarantee 3, guarantee 4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_without_admin_commands() {
    let policy = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
    let renamed = ADMIN_COMMANDS
        .iter()
        .flat_map(|name| ["--rename-command", name, ""]);
    let server =
        RedisServer::start_with(&policy.into_iter().chain(renamed).collect::<Vec<_>>()).await;
    assert!(
        server
            .try_call::<()>(&["CONFIG", "GET", "*"])
            .await
            .is_err()
    );

    let (warnings, managers) = connect_with_warnings(&server.url()).await;
    assert_eq!(warnings, ["danger evicts", "danger evicts"]);
    assert_conformance(&managers).await;
}

/// ElastiCache Serverless is a single-node cluster without `CLIENT TRACKING` and `WAIT`
/// (guarantee 1, guarantee 3, guarantee 4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_on_single_node_cluster_without_tracking() {
    let server = cluster::start_single().await;
    let proxy = Proxy::start(server.port());
    proxy.every(
        "CLIENT",
        Fault::error("ERR unknown subcommand 'tracking'. Try CLIENT HELP."),
    );
    proxy.every("WAIT", Fault::error("ERR unknown command 'wait'"));
    let port = proxy.port();
    let manager = || patient().address_map(move |host, _| (host.to_owned(), port));
    let url = format!("redis+cluster://127.0.0.1:{port}");

    let error = manager().replicas(1).connect(&url).await.unwrap_err();
    assert!(
        error.to_string().contains("needs the command WAIT"),
        "{error}"
    );
    let connect = async || manager().connect(&url).await.unwrap();
    assert_conformance(&Managers {
        one: connect().await,
        other: connect().await,
        servers: Box::new(()),
    })
    .await;
    assert!(
        proxy.commands().iter().any(|command| command.is("CLIENT")),
        "the manager should have requested tracking"
    );
}

/// Upstash, and Redis Software before 7.4, have Pub/Sub but no `CLIENT TRACKING`, and a minimal
/// `INFO` reply (guarantee 1, guarantee 3).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_work_without_client_tracking() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.every(
        "CLIENT",
        Fault::error("ERR unknown command 'CLIENT TRACKING'"),
    );
    proxy.every(
        "INFO",
        Fault::Reply(b"$20\r\n# Server\r\n# Memory\r\n\r\n".to_vec()),
    );
    let (warnings, managers) = connect_with_warnings(&proxy.url()).await;
    assert_eq!(warnings, Vec::<String>::new());
    assert_conformance(&managers).await;
}

/// Dragonfly has no `WAIT`, and runs scripts on Lua 5.4. There, a script cannot compare a number
/// with a string, has no `redis.set_repl`, and receives sorted-set scores as numbers (guarantee 1,
/// guarantee 3, guarantee 4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_work_with_dragonfly_lua_semantics() {
    const TTL: Duration = Duration::from_secs(30);
    const LUA: &str = "local function scored(f) return function(...) local answer = f(...) \
        if (...) == 'ZSCORE' then return tonumber(answer) or answer end \
        if select(-1, ...) == 'WITHSCORES' then \
        for i = 2, #answer, 2 do answer[i] = tonumber(answer[i]) end end return answer end end \
        local redis = {call = scored(redis.call), pcall = scored(redis.pcall)} \
        local function strict(f) return function(a, b) \
        if type(a) ~= type(b) then error('attempt to compare number with string') end return f(a, b) end end \
        local math = {floor = math.floor, max = strict(math.max), min = strict(math.min)}\n";
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.every("WAIT", Fault::error("ERR unknown command `WAIT`"));
    // Reject `EVALSHA` to make the manager send `EVAL`, so that the proxy can modify the source of
    // each script.
    proxy.every(
        "EVALSHA",
        Fault::error("NOSCRIPT No matching script. Please use EVAL."),
    );
    proxy.every("EVAL", Fault::PrependToScript(LUA));
    let (warnings, managers) = connect_with_warnings(&proxy.url()).await;
    assert_eq!(warnings, Vec::<String>::new());
    let reader = hold(managers.one.lock("catalog", TTL).shared()).await;
    reader.extend(TTL * 2).await.unwrap();
    let found = managers
        .other
        .inspect("catalog")
        .await
        .unwrap()
        .expect("the lock is held");
    assert!(found.holders[0].expires_in() > Some(TTL), "{found:?}");
    assert_eq!(reader.release().await, ReleaseOutcome::Released);
    assert_conformance(&managers).await;
    let runs =
        |command: &Command, word: &str| command.words().iter().any(|text| text.contains(word));
    for word in ["set_repl", "math.max"] {
        assert!(
            proxy.commands().iter().any(|command| runs(command, word)),
            "no script with {word} ran"
        );
    }
}

/// In KeyDB with active replication, two servers accept writes, and both can grant the same lock
/// (guarantee 4).
#[tokio::test]
async fn connecting_warns_about_keydb_active_replication() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let info = "# Replication\r\nrole:active-replica\r\nconnected_slaves:1\r\n";
    proxy.every(
        "INFO",
        Fault::Reply(format!("${}\r\n{info}\r\n", info.len()).into_bytes()),
    );
    let (warnings, _kept) = connect_with_warnings(&proxy.url()).await;
    assert_eq!(
        warnings,
        ["danger several_primaries", "danger several_primaries"]
    );
}

/// KeyDB exempts scripts from `min-replicas-to-write`, although it reports a later version than
/// Redis 6.2.7 (guarantee 11).
#[tokio::test]
async fn min_replicas_to_write_does_not_silence_the_warning_on_keydb() {
    let server = RedisServer::start().await;
    let guarded = "redis_version:6.3.4\r\nconnected_slaves:2\r\nmin_slaves_good_slaves:2\r\n";
    for (keydb, expected) in [("", 0), ("# KeyDB\r\nmvcc_depth:0\r\n", 2)] {
        let proxy = Proxy::start(server.port());
        let info = format!("{guarded}{keydb}");
        let reply = format!("${}\r\n{info}\r\n", info.len());
        proxy.every("INFO", Fault::Reply(reply.into_bytes()));
        let (warnings, _kept) = connect_with_warnings(&proxy.url()).await;
        assert_eq!(warnings, vec!["danger unacknowledged"; expected]);
    }
}

/// Azure Managed Redis and Redis Software have only one database (guarantee 4).
#[tokio::test]
async fn connect_error_reports_that_the_server_rejects_the_select_command() {
    let server = RedisServer::start_with(&["--rename-command", "SELECT", ""]).await;
    let error = LockManager::builder()
        .connect_timeout(PATIENCE)
        .connect(&format!("{}/1", server.url()))
        .await
        .unwrap_err();
    let cause = error.store_error().unwrap();
    assert_eq!(cause.kind(), StoreErrorKind::Refused);
    assert!(cause.to_string().contains("SELECT"), "{error}");
}

/// Azure Managed Redis with the Enterprise clustering policy, and Upstash, expose a single address
/// and no slot map, so they need a `redis://` URL (guarantee 4).
#[tokio::test]
async fn server_without_cluster_slots_needs_a_standalone_url() {
    let (_server, proxy) = cluster::start_behind_a_proxy().await;
    let is_slots = |command: &Command| command.words() == ["CLUSTER", "SLOTS"];
    proxy.every_where(is_slots, Fault::error("ERR unknown subcommand 'SLOTS'"));
    let error = patient()
        .connect(&format!("redis+cluster://127.0.0.1:{}", proxy.port()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("SLOTS"), "{error}");

    let server = RedisServer::start_with(&["--rename-command", "CLUSTER", ""]).await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let guard = hold(locks.lock("order:1", PATIENCE * 3)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Dragonfly, and perhaps ElastiCache Serverless, have no `ASKING` (guarantee 4, guarantee 9).
#[tokio::test]
async fn without_the_asking_command_only_keys_in_a_migrating_slot_are_unavailable() {
    const KEY: &str = "lock:order:1";
    let (_old, to_old) = cluster::start_behind_a_proxy().await;
    let (_new, to_new) = cluster::start_behind_a_proxy().await;
    let slot = cluster::slot_of(KEY);
    let old = to_old.port();
    let new = to_new.port();
    let names_key = |command: &Command| command.words().iter().any(|word| word == KEY);
    to_old.every_where(
        names_key,
        Fault::error(&format!("ASK {slot} 127.0.0.1:{new}")),
    );
    to_new.every_where(
        names_key,
        Fault::error(&format!("MOVED {slot} 127.0.0.1:{old}")),
    );
    to_new.every("ASKING", Fault::error("ERR unknown command 'ASKING'"));
    let locks = patient()
        .connect(&format!("redis+cluster://127.0.0.1:{old}"))
        .await
        .unwrap();
    let acquire = |key: &str| {
        locks
            .lock(Key::verbatim(key), PATIENCE * 3)
            .acquire(OnDrop::Release)
    };

    let error = acquire("order:1").await.unwrap_err();
    assert!(
        error.is_unavailable() && error.to_string().contains("ASKING"),
        "{error}"
    );
    assert_eq!(
        acquire("order:2").await.unwrap().release().await,
        ReleaseOutcome::Released
    );
    // Stop the `ASK` redirects, as if the migration had ended.
    to_old.clear_faults();
    assert_eq!(
        acquire("order:1").await.unwrap().release().await,
        ReleaseOutcome::Released
    );
}
