//! The Lua scripts are files that `redis-cli --eval` can run. An operator can release a lock with
//! the same script that the crate sends, and try out the other scripts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tests::server::RedisServer;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../lock-runtime/src/backend/redis/scripts")
}

/// Runs `redis-cli` and returns its output, which has one line for each element of the reply.
fn redis_cli(server: &RedisServer, args: &[&str], stdin: Stdio) -> Vec<String> {
    let mut command = Command::new("redis-cli");
    command
        .args(["-p", &server.port().to_string()])
        .args(args)
        .stdin(stdin);
    let output = command.output().unwrap_or_else(|error| {
        panic!("redis-cli: {error}. It comes with redis-server, or in a package called redis-tools")
    });
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.is_empty(),
        "redis-cli {args:?}: {stdout}{stderr}"
    );
    stdout
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Runs `redis-cli --eval FILE KEYS , ARGV`. Only `release.lua` runs without `prelude.lua` in front
/// of it.
fn eval(server: &RedisServer, name: &str, keys: &[&str], args: &[&str]) -> Vec<String> {
    let read = |name: &str| fs::read_to_string(folder().join(name).with_extension("lua")).unwrap();
    let prelude = if name == "release" {
        String::new()
    } else {
        read("prelude")
    };
    let directory = tests::temp_dir();
    let file = directory.path().join("script.lua");
    fs::write(&file, prelude + &read(name)).unwrap();
    redis_cli(
        server,
        &[&["--eval", file.to_str().unwrap()], keys, &[","], args].concat(),
        Stdio::null(),
    )
}

/// `release.lua` deletes the key only if the key holds the given token.
#[tokio::test]
async fn operator_can_release_a_lock_with_redis_cli() {
    let server = RedisServer::start().await;
    server.set_px("lock:order:1", "token", 60_000).await;
    assert_eq!(
        eval(&server, "release", &["lock:order:1"], &["another"]),
        ["0"]
    );
    assert!(server.exists("lock:order:1").await);
    assert_eq!(
        eval(&server, "release", &["lock:order:1"], &["token"]),
        ["1"]
    );
    assert!(!server.exists("lock:order:1").await);
}

/// The scripts take the keys and arguments, and return the results, that their comments describe.
#[tokio::test]
async fn scripts_acquire_extend_and_release_as_documented() {
    let server = RedisServer::start().await;
    let keys = ["lock:a", "lock:b"];
    let run = |name, args: &[&str]| eval(&server, name, &keys, args);
    assert_eq!(
        run("exclusive_acquire", &["token", "60000", "2", "0"]),
        ["0", "0"]
    );
    assert_eq!(
        run("exclusive_acquire", &["another", "60000", "2", "0"])[0],
        "1",
        "the first key is held"
    );
    assert_eq!(run("exclusive_check", &["token"]), ["1"]);
    assert_eq!(run("exclusive_extend", &["token", "90000"]), ["1"]);
    // Repeat the first acquire request, like a duplicate that arrives after the extension.
    assert_eq!(
        run("exclusive_acquire", &["token", "60000", "2", "0"]),
        ["0", "0"]
    );
    assert!(
        server.pttl("lock:b").await > 60_000,
        "an extended lock is not shortened"
    );
    assert_eq!(run("holder", &["another", "2", "3"]), ["5", "tok"]);
    assert_eq!(
        run("exclusive_release", &["another", "0"]),
        ["1", "2"],
        "the reply should list the keys of the other holder"
    );
    assert_eq!(
        run("exclusive_release", &["token", "0"]),
        [] as [std::string::String; 0]
    );
    assert_eq!(server.keys("*").await, [] as [std::string::String; 0]);

    assert_eq!(
        run("shared_acquire", &["one", "60000", "2", "0"]),
        ["0", "0"]
    );
    assert_eq!(
        run("shared_acquire", &["two", "60000", "2", "0"]),
        ["0", "0"]
    );
    assert_eq!(
        run("shared_acquire", &["three", "60000", "2", "0"])[0],
        "1",
        "both permits are taken"
    );
    assert_eq!(run("shared_check", &["one"]), ["1"]);
    assert_eq!(run("shared_extend", &["one", "90000"]), ["1"]);
    assert_eq!(
        run("shared_acquire", &["one", "60000", "2", "0"]),
        ["0", "0"]
    );
    assert!(
        server.pttl("lock:b").await > 60_000,
        "an extended read lock is not shortened"
    );
    assert_eq!(
        run("shared_release", &["one", "0"]),
        [] as [std::string::String; 0]
    );
    assert_eq!(
        run("shared_release", &["two", "0"]),
        [] as [std::string::String; 0]
    );
    assert_eq!(server.keys("*").await, [] as [std::string::String; 0]);
}

/// Removing an orphaned reader from the sorted set leaves the key with that reader's long expiry.
/// The later release of the reader's token must shorten the expiry to that of the remaining
/// readers.
#[tokio::test]
async fn releasing_an_already_removed_reader_shortens_the_keys_expiry() {
    let server = RedisServer::start().await;
    let run = |name, args: &[&str]| eval(&server, name, &["lock:a"], args);
    assert_eq!(
        run("shared_acquire", &["reader", "20000", "0", "0"]),
        ["0", "0"]
    );
    assert_eq!(
        run("shared_acquire", &["dead", "600000", "0", "0"]),
        ["0", "0"]
    );
    assert_eq!(
        run("exclusive_acquire", &["writer", "60000", "1", "0", "dead"])[0],
        "1",
        "the live reader should block the writer"
    );
    assert_eq!(
        run("shared_release", &["dead", "0"]),
        ["1"],
        "the orphaned reader should already be removed"
    );
    assert!(
        server.pttl("lock:a").await <= 20_000,
        "the key should expire with its last reader"
    );
}

/// Redis can load every script file, including the scripts that no other test in this file runs.
#[tokio::test]
async fn each_script_compiles() {
    let server = RedisServer::start().await;
    let files: Vec<_> = fs::read_dir(folder())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert!(files.len() >= 10);
    for file in files {
        let hash = redis_cli(
            &server,
            &["-x", "SCRIPT", "LOAD"],
            File::open(&file).unwrap().into(),
        );
        assert!(
            hash.len() == 1 && hash[0].len() == 40,
            "{}: {hash:?}",
            file.display()
        );
    }
}
