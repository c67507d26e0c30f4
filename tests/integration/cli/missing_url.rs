//! Guarantee 1: `redis-lock run` has no default URL, because each host would lock on its own Redis.
//!
//! A server at the default address is not the tests' own, so no test may reach it, even if it fails.

use std::process::{Command, Output};

use tests::server::RedisServer;

use super::redis_lock;

const JOB: [&str; 7] = ["run", "job", "--busy-status", "0", "--", "echo", "started"];

#[track_caller]
fn assert_asks_for_a_url(output: &Output) {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(output.stdout.is_empty(), "{output:?}");
    assert!(
        errors.contains("--url") && errors.contains("REDIS_URL"),
        "{errors}"
    );
}

#[test]
fn run_without_a_url_is_a_usage_error() {
    for variable in [None, Some(""), Some(" \r")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_redis-lock-to-test"));
        // If `run` had a default, the missing file would stop it before it connects.
        command.args(["--cacert", "/nowhere/ca.pem"]).args(JOB);
        command.env_remove("REDIS_URL");
        command.envs(variable.map(|url| ("REDIS_URL", url)));
        assert_asks_for_a_url(&command.output().unwrap());
    }
}

#[tokio::test]
async fn run_accepts_the_flag_in_place_of_the_variable() {
    let server = RedisServer::start().await;
    let url = server.url();
    for (position, variable) in [(0, None), (2, None), (0, Some("")), (2, Some(""))] {
        let arguments = [&JOB[..position], &["--url", &url], &JOB[position..]].concat();
        let mut command = redis_lock(&server, &arguments);
        command.env_remove("REDIS_URL");
        command.envs(variable.map(|url| ("REDIS_URL", url)));
        let output = command.output().unwrap();
        assert_eq!(output.stdout, b"started\n", "{arguments:?}: {output:?}");
    }
}

/// The commands run in a network namespace without any server.
#[cfg(target_os = "linux")]
#[test]
fn only_the_other_commands_default_to_the_local_server() {
    let isolated = |arguments: &[&str]| {
        Command::new("unshare")
            .args(["-rn", env!("CARGO_BIN_EXE_redis-lock-to-test")])
            .args(arguments)
            .env_remove("REDIS_URL")
            .output()
    };
    if !isolated(&["--version"]).is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: this system does not permit network namespaces");
        return;
    }
    for line in ["ls", "watch", "show job", "wait job", "rm job"] {
        let output = isolated(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(69), "{line}: {errors}");
        assert!(errors.contains("127.0.0.1:6379"), "{line}: {errors}");
    }
    assert_asks_for_a_url(&isolated(&JOB).unwrap());
}
