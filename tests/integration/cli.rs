//! The `redis-lock` command, as installed with `--features cli`.
//!
//! These tests check that the command's output and exit status are accurate (guarantee 4), unless a
//! test's comment cites a different guarantee.

mod connecting;
mod exit_status;
mod inspecting;
#[cfg(target_os = "linux")]
mod killed_job;
mod long_scans;
mod missing_url;
mod rm_subcommand;
mod run_subcommand;
mod scripting;
#[cfg(target_os = "linux")]
mod unconfirmed_release;
mod wait_subcommand;

use std::process::{Command, Output};
use std::time::Duration;

use tests::PATIENCE;
use tests::managers::patient;
use tests::process::Process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;

const TTL: Duration = Duration::from_mins(1);

fn redis_lock(server: &RedisServer, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redis-lock-to-test"));
    command
        .args(arguments)
        .env("REDIS_URL", server.url())
        .env_remove("HOSTNAME");
    command
}

/// Runs the command to completion, and returns its exit status, stdout and stderr.
async fn run(server: &RedisServer, arguments: &[&str]) -> (i32, String, String) {
    let mut command = redis_lock(server, arguments);
    let ended = tokio::task::spawn_blocking(move || command.output())
        .await
        .unwrap();
    let Output {
        status,
        stdout,
        stderr,
    } = ended.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (status.code().unwrap(), text(stdout), text(stderr))
}

fn start(server: &RedisServer, arguments: &[&str]) -> Process {
    Process::spawn_reading(&mut redis_lock(server, arguments)).unwrap()
}
