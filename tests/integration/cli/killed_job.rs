//! Guarantee 1: if something kills the job of `redis-lock run`, the job's children do not continue
//! after the release.

use futures_util::future::join_all;
use tests::process::is_running;

use super::*;

/// Prints its id. After SIGTERM, it prints whether the lock is still held, and exits. The pause
/// stands for its remaining work.
const CHILD: &str = r#"
    trap 'sleep 0.5; "$LOCK" --connect-timeout 10s --response-timeout 10s show job >/dev/null; echo "show: $?"; exit' TERM
    echo "child $$"
    while [ -d "$FOLDER" ]; do sleep 0.05; done
"#;

/// Runs a job that starts a child and then ends with the shell command `ending`. Returns the exit
/// status of `redis-lock`, and whether the child has survived it.
async fn end_job_with(ending: &str) -> (Option<i32>, bool) {
    let server = RedisServer::start().await;
    // A surviving child exits when this folder is removed.
    let folder = tests::temp_dir();
    let program = env!("CARGO_BIN_EXE_redis-lock-to-test");
    // As under cron, the command has no terminal.
    let mut command = Command::new("setsid");
    command
        .args([program, "--connect-timeout=10s", "--response-timeout=10s"])
        .args(["run", "job", "--", "sh", "-c"])
        .arg(format!("sh -c \"$CHILD\" 2>&1 & read _; {ending}"))
        .envs([("LOCK", program), ("CHILD", CHILD)])
        .env("REDIS_URL", server.url())
        .env("FOLDER", folder.path());
    let running = Process::spawn_interactive(&mut command).unwrap();
    let child = running.wait_for_line("child ").await;
    running.write_line("");
    let status = running.wait(PATIENCE * 3).await;
    assert!(!server.exists("lock:job").await, "{ending}");
    let has_survived = is_running(child.trim_start_matches("child "));
    if !has_survived {
        assert_eq!(running.wait_for_line("show:").await, "show: 0", "{ending}");
    }
    (status.code(), has_survived)
}

/// The `timeout` of Alpine kills only the job. That of uutils kills only its own child, and reports
/// this in its exit status, as a shell does.
#[tokio::test]
async fn children_of_a_killed_job_exit_before_the_release() {
    let cases = [
        ("kill -KILL $$", 137),
        ("kill -TERM $$", 143),
        ("exit 124", 124),
        ("exit 137", 137),
        ("exit 143", 143),
    ];
    let found = join_all(cases.map(|(ending, _)| end_job_with(ending))).await;
    assert_eq!(found, cases.map(|(_, status)| (Some(status), false)));
}

#[tokio::test]
async fn daemon_outlives_a_job_that_succeeds_or_fails() {
    assert_eq!(end_job_with("exit 0").await, (Some(0), true));
    assert_eq!(end_job_with("exit 1").await, (Some(1), true));
}
