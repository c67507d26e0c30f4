//! Tests of the `redis-lock` command in shell scripts and pipelines: key prefixes, exit statuses
//! and Ctrl-C.

use std::process::Stdio;

use tests::locks::hold;

use super::*;

/// `redis-lock run lock:migrate` locks the Redis key `lock:migrate`, even if `lock:lock:migrate`
/// exists. Otherwise two identical commands could lock different keys (guarantee 1).
#[tokio::test]
async fn run_subcommand_always_strips_the_lock_prefix_from_its_key_argument() {
    let server = RedisServer::start().await;
    let first = ["run", "lock:migrate", "--", "sh", "-c", "echo up; read _"];
    let first = Process::spawn_interactive(&mut redis_lock(&server, &first)).unwrap();
    first.wait_for_line("up").await;
    server
        .set_px("lock:lock:migrate", "a service", 60_000)
        .await;
    let (status, _, errors) = run(&server, &["run", "lock:migrate", "--", "true"]).await;
    assert!(
        status == 75 && errors.contains("not started: lock:migrate:"),
        "{errors}"
    );
    first.write_line("");
    assert!(first.wait(PATIENCE).await.success());
    assert_eq!(
        run(&server, &["run", "lock:migrate", "--", "true"]).await.0,
        0
    );
}

#[tokio::test]
async fn run_subcommand_locks_a_whole_redis_key_that_has_the_prefix_twice() {
    let server = RedisServer::start().await;
    for (prefix, key) in [("lock:", "lock:lock:job"), ("shop:", "shop:shop:job")] {
        let retained = ["--hold-at-least", "10m", "--", "true"];
        let args = [&["run", "--prefix", prefix, key], &retained[..]].concat();
        let (status, _, errors) = run(&server, &args).await;
        assert_eq!(status, 0, "{errors}");
        assert_eq!(server.keys(&format!("{prefix}*")).await, [key]);
        let (status, _, errors) = run(&server, &args).await;
        assert_eq!(status, 75, "{errors}");
        assert!(errors.contains(&format!("not started: {key}:")), "{errors}");
    }
}

/// A key that a script has read from a file with Windows line endings must not become another lock
/// (guarantee 1).
#[tokio::test]
async fn run_and_wait_reject_a_key_with_invisible_characters() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let _held = hold(locks.lock("order:123", TTL)).await;
    for (prefix, key, cause) in [
        ("lock:", "order:123\r", "U+000D"),
        ("lock:", "order:123\n", "U+000A"),
        ("lock:", "order:123 ", "U+0020"),
        ("lock:", " order:123", "U+0020"),
        ("lock:", "order:123\u{a0}", "U+00A0"),
        ("lock:", "\u{feff}order:123", "U+FEFF"),
        ("lock:", "order:\u{feff}123", "U+FEFF"),
        ("lock:", "order:123\u{200b}", "U+200B"),
        ("lock:\r", "order:123", "U+000D"),
    ] {
        for command in [&["run", key, "--", "echo", "ran"][..], &["wait", key]] {
            let arguments = [&["--prefix", prefix], command].concat();
            let (status, output, error) = run(&server, &arguments).await;
            assert_eq!((status, &*output), (2, ""), "{arguments:?}");
            assert!(error.contains(cause), "{arguments:?}: {error}");
        }
    }
    let spaced = run(&server, &["run", "nightly report", "--", "true"]).await;
    assert_eq!(spaced.0, 0);
}

#[tokio::test]
async fn advice_for_an_invalid_duration_does_not_change_its_meaning() {
    let server = RedisServer::start().await;
    for time in ["1h30", "PT5M", "30"] {
        let (status, _, error) = run(&server, &["wait", "free", "--timeout", time]).await;
        assert_eq!(status, 2);
        assert!(error.contains("one of the units"), "{time}: {error}");
    }
}

#[tokio::test]
async fn kill_if_lost_flag_exits_with_76_if_the_stopped_job_exits_with_0() {
    let server = RedisServer::start().await;
    let job = "trap 'exit 0' TERM; echo up; while kill -0 $PPID; do sleep 0.05; done";
    let running = start(
        &server,
        &["run", "a", "--kill-if-lost", "--", "sh", "-c", job],
    );
    running.wait_for_line("up").await;
    server.del("lock:a").await;
    assert_eq!(running.wait(PATIENCE).await.code(), Some(76));
}

#[tokio::test]
async fn kill_if_lost_flag_exits_with_76_if_only_the_release_detects_the_lost_lock() {
    // This test connects with RESP2 (`protocol=2`), so Redis cannot notify the holder that the job
    // deleted its key. Only the release detects the loss.
    let server = RedisServer::start().await;
    let job = format!(
        "'{}' rm a --token \"$REDIS_LOCK_TOKEN\"",
        env!("CARGO_BIN_EXE_redis-lock-to-test")
    );
    let mut command = redis_lock(
        &server,
        &["run", "a", "--kill-if-lost", "--", "sh", "-c", &job],
    );
    let output = command
        .env("REDIS_URL", format!("{}?protocol=2", server.url()))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(76), "{output:?}");
}

#[tokio::test]
async fn subcommands_exit_without_an_error_if_stdout_is_a_closed_pipe() {
    let server = RedisServer::start().await;
    server.set_px("lock:a", "another", 60_000).await;
    let into_closed_pipe = |arguments: &[&str]| {
        let (_, writer) = std::io::pipe().unwrap();
        redis_lock(&server, arguments)
            .stdout(writer)
            .stderr(Stdio::piped())
            .output()
            .unwrap()
    };
    for arguments in [
        &["ls"][..],
        &["show", "a"],
        &["watch"],
        &["completions", "bash"],
    ] {
        let output = into_closed_pipe(arguments);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{arguments:?}: {output:?}"
        );
    }
    assert_eq!(
        into_closed_pipe(&["rm", "a"]).status.code(),
        Some(1),
        "a dry run removes nothing"
    );
}

#[cfg(target_os = "linux")]
mod ctrl_c {
    use super::*;

    /// Starts `redis-lock run …; echo deployed` in a bash script on a terminal.
    fn start_script(server: &RedisServer, job: &str) -> Process {
        let script = r#""$LOCK" run migrate --wait 60s -- sh -c "$JOB"; echo deployed"#;
        let mut command = Command::new("env");
        command.args([
            "--default-signal",
            "script",
            "/dev/null",
            "-qec",
            r#"exec bash -c "$SCRIPT""#,
        ]);
        command
            .env("SCRIPT", script)
            .env("JOB", job)
            .env("LOCK", redis_lock(server, &[]).get_program());
        command
            .env("REDIS_URL", server.url())
            .env("SHELL", "/bin/sh");
        Process::spawn_interactive(&mut command).unwrap()
    }

    /// Types Ctrl-C, and asserts that it ends the script.
    async fn assert_interrupts(script: &Process) {
        script.write_line("\x03");
        let status = script.wait(PATIENCE).await;
        assert_eq!(status.code(), Some(130), "{:?}", script.lines());
    }

    #[tokio::test]
    async fn ctrl_c_ends_the_calling_script_whatever_the_jobs_exit_status() {
        let server = RedisServer::start().await;
        for trap in ["-", "'exit 130'", "'exit 1'", "'exit 0'"] {
            let job = format!("trap {trap} INT; echo up; while kill -0 $PPID; do sleep 0.05; done");
            let script = start_script(&server, &job);
            script.wait_for_line("up").await;
            assert_interrupts(&script).await;
            assert!(!server.exists("lock:migrate").await, "{trap}");
        }
    }

    #[tokio::test]
    async fn ctrl_c_ends_the_calling_script_while_waiting_for_the_lock() {
        let server = RedisServer::start().await;
        server.set_px("lock:migrate", "another", 60_000).await;
        let monitor = tests::monitor::Monitor::attach(&server);
        let script = start_script(&server, "true");
        monitor
            .wait_for(|command| command.is_script_on("lock:migrate"))
            .await;
        assert_interrupts(&script).await;
    }

    #[tokio::test]
    async fn run_subcommand_without_a_terminal_releases_the_lock_and_dies_from_sigint() {
        use std::os::unix::process::ExitStatusExt as _;

        let server = RedisServer::start().await;
        let mut command = Command::new("env");
        command
            .args(["--default-signal", "setsid"])
            .arg(redis_lock(&server, &[]).get_program());
        command.args([
            "run",
            "a",
            "--",
            "sh",
            "-c",
            "kill -INT $PPID; exec sleep 30",
        ]);
        let running = Process::spawn(command.env("REDIS_URL", server.url())).unwrap();
        assert_eq!(running.wait(PATIENCE).await.signal(), Some(2));
        assert!(!server.exists("lock:a").await);
    }
}

#[test]
fn cli_feature_depends_on_rustix_and_signal_hook_on_freebsd() {
    let mut tree = Command::new(env!("CARGO"));
    tree.args([
        "tree",
        "--locked",
        "--package=lock-runtime",
        "--features=cli",
        "--edges=normal",
        "--depth=1",
    ]);
    tree.arg("--target=x86_64-unknown-freebsd")
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = tree.output().unwrap();
    let dependencies = String::from_utf8_lossy(&output.stdout);
    assert!(
        dependencies.contains(" rustix ") && dependencies.contains(" signal-hook "),
        "{output:?}"
    );
}
