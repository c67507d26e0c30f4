//! The subcommands, flags, environment variables, exit statuses and JSON output of `redis-lock`.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;
use tests::locks::hold;
use tests::managers::patient;
use tests::process::Process;
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tests::{free_port, temp_dir};

fn redis_lock(server: &RedisServer, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redis-lock-to-test"));
    command.args(line.split(' ')).env("REDIS_URL", server.url());
    command
}

fn run(server: &RedisServer, line: &str) -> Output {
    redis_lock(server, line).output().unwrap()
}

#[tokio::test]
async fn every_command_line_keeps_its_exit_status() {
    let server = RedisServer::start().await;
    for key in ["lock:held", "shop:other"] {
        server.set_px(key, "token", 600_000).await;
    }
    let url = server.url();
    for (line, status) in [
        ("--help", 0),
        ("-h", 0),
        ("--version", 0),
        ("-V", 0),
        ("help run", 0),
        ("ls", 0),
        ("ls h* --most 5 --json", 0),
        ("ls --no-such-flag", 2),
        ("show held --json", 0),
        ("show lock:held", 0),
        ("show free", 1),
        (&format!("--url {url} --prefix shop: show other"), 0),
        (&format!("show other --url {url} --prefix shop:"), 0),
        ("wait free", 0),
        ("wait held --timeout 1ms", 75),
        (
            "run free --ttl 1m --wait 1s --kill-if-lost -- printenv REDIS_LOCK_TOKEN",
            0,
        ),
        ("run free -- false", 1),
        ("run free -- ./no-such-program", 127),
        ("run held -- true", 75),
        ("run held --busy-status 3 -- true", 3),
        ("rm held", 1),
        ("rm held --token token", 0),
        ("completions bash", 0),
        ("completions elvish", 0),
        ("completions fish", 0),
        ("completions powershell", 0),
        ("completions zsh", 0),
    ] {
        let output = run(&server, line);
        assert_eq!(
            output.status.code(),
            Some(status),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    let watch = Process::spawn_reading(&mut redis_lock(
        &server,
        "watch a* --most 5 --json --every 1s",
    ))
    .unwrap();
    watch.wait_for_line("[]").await;
    drop(watch);
    server.kill().await;
    assert_eq!(run(&server, "ls").status.code(), Some(69));
}

#[tokio::test]
async fn json_output_keeps_its_fields() {
    let server = RedisServer::start().await;
    server.set_px("lock:held", "token", 600_000).await;
    let json = |line| serde_json::from_slice::<Value>(&run(&server, line).stdout).unwrap();
    for lock in [&json("show held --json"), &json("ls --json")[0]] {
        for field in [
            "key",
            "kind",
            "permits",
            "kept",
            "count",
            "expires_in_ms",
            "holders",
        ] {
            assert!(lock.get(field).is_some(), "{field} is missing from {lock}");
        }
        for field in [
            "token",
            "owner",
            "tag",
            "kept",
            "asked_ago_ms",
            "expires_in_ms",
        ] {
            assert!(
                lock["holders"][0].get(field).is_some(),
                "{field} is missing from {lock}"
            );
        }
    }
}

#[tokio::test]
async fn hold_at_least_retains_the_lock_after_any_outcome() {
    let server = RedisServer::start().await;
    for (line, status) in [
        ("run report --hold-at-least 10m -- true", 0),
        ("run report --hold-at-least 10m -- false", 75),
        ("run report --hold-at-least 10m --busy-status 0 -- false", 0),
        ("run failing --ttl 1m --hold-at-least 10m -- false", 1),
        ("run failing -- true", 75),
    ] {
        let output = run(&server, line);
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    }
}

#[tokio::test]
async fn json_output_keeps_the_names_of_the_kinds() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let lock = |key| locks.lock(key, Duration::from_mins(10));
    let _guards = [
        hold(lock("exclusive")).await,
        hold(lock("shared").shared()).await,
        hold(lock("permits").permits(2)).await,
    ];
    server.set_px("lock:other_client", "token", 600_000).await;
    server
        .call::<i64>(&["HSET", "lock:no_lock", "a", "1"])
        .await;

    let listed: Vec<Value> = serde_json::from_slice(&run(&server, "ls --json").stdout).unwrap();
    assert_eq!(listed.len(), 5, "{listed:?}");
    for lock in listed {
        assert_eq!(
            lock["key"],
            format!("lock:{}", lock["kind"].as_str().unwrap())
        );
    }
}

#[tokio::test]
async fn flags_for_timeouts_and_tls_still_connect() {
    let (authority, port, directory) = (Authority::new(), free_port(), temp_dir());
    let certificate = authority.certificate(&["127.0.0.1"]);
    let files = TlsFiles::new(&certificate, &authority);
    let args = files.args(port);
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let server = RedisServer::start_with(&args).await;

    let write = |name: &str, pem: &str| {
        let path = directory.path().join(name);
        fs::write(&path, pem).unwrap();
        path.display().to_string()
    };
    let ca = write("ca.pem", &authority.pem());
    let cert = write("client.pem", &certificate.pem);
    let key = write("client.key", &certificate.key);
    let both = write(
        "both.pem",
        &format!("{}{}", certificate.pem, certificate.key),
    );

    let timeouts = "--connect-timeout 30s --response-timeout 30s";
    for (flags, status) in [
        (
            format!("--cacert {ca} --client-cert {cert} --client-key {key}"),
            0,
        ),
        (format!("--cacert {ca} --client-cert {both}"), 0),
        (format!("--insecure --client-cert {both}"), 0),
        (format!("--cacert {ca} --client-key {key}"), 2),
    ] {
        let line = format!("ls --url rediss://127.0.0.1:{port} {timeouts} {flags}");
        let output = run(&server, &line);
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    }
}
