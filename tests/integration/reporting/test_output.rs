//! With `with_test_writer()`, each test's output has the warnings of its own manager.

use std::env;
use std::process::Command;
use std::time::Duration;

use lock_runtime::Key;
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::wait_until_losses_are_queued;

async fn lose_a_renewed_lock(key: &str) {
    let Ok(url) = env::var("TEST_OUTPUT_URL") else {
        return;
    };
    tracing_subscriber::fmt().with_test_writer().try_init().ok();
    let locks = patient().connect(&url).await.unwrap();
    // The first renewal finds the loss soon after the previous test has ended.
    let lock = locks.lock(Key::verbatim(key), Duration::from_secs(2));
    let guard = hold(lock.renew()).await;
    let operator = patient().connect(&url).await.unwrap();
    operator.remove(guard.key(), guard.token()).await.unwrap();
    eventually("the lease is lost", PATIENCE, async || guard.is_lost()).await;
    wait_until_losses_are_queued(&locks).await;
    guard.release().await;
    locks.shutdown(PATIENCE).await.unwrap();
}

#[tokio::test]
#[ignore = "entry point of a child process"]
async fn child_1() {
    lose_a_renewed_lock("first").await;
}

#[tokio::test]
#[ignore = "entry point of a child process"]
async fn child_2() {
    lose_a_renewed_lock("second").await;
}

#[tokio::test]
async fn second_test_in_a_process_shows_its_own_warnings() {
    let server = RedisServer::start().await;
    let output = Command::new(env::current_exe().unwrap())
        .args(["test_output::child_", "--ignored"])
        .args(["--show-output", "--test-threads=1"])
        .env("TEST_OUTPUT_URL", server.url())
        .env_remove("RUST_TEST_NOCAPTURE")
        .output();
    let output = String::from_utf8(output.unwrap().stdout).unwrap();
    let (_, second) = output.split_once("child_2 stdout").unwrap_or_default();
    let is_loss = |line: &str| line.contains("lock:second") && line.contains("was lost");
    assert!(second.lines().any(is_loss), "{output}");
}
