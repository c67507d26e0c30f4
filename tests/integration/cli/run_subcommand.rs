//! `redis-lock run` holds the lock while its job runs, and then releases it (guarantees 1 and 3).

use std::process::Command;
use std::time::Duration;

use tests::PATIENCE;
use tests::monitor::{Executed, Monitor};
use tests::process::Process;
use tests::server::RedisServer;

use super::{redis_lock, run, start};

#[tokio::test]
async fn job_runs_exclusively_and_redis_lock_exits_with_the_jobs_status() {
    let server = RedisServer::start().await;
    let script = "echo \"$REDIS_LOCK_TOKEN\"; read _; exit 7";
    let mut command = redis_lock(
        &server,
        &["run", "report", "--ttl", "3s", "--", "sh", "-c", script],
    );
    let first = Process::spawn_interactive(&mut command).unwrap();
    let token = first.wait_for_line(":").await;
    let monitor = Monitor::attach(&server);
    assert_eq!(server.get("lock:report").await, Some(token.clone()));
    assert!(token.starts_with("redis-lock@"), "{token}");
    let (status, output, errors) = run(&server, &["run", "report", "--", "echo", "twice"]).await;
    assert_eq!((status, &*output), (75, ""), "{errors}");
    let second = start(
        &server,
        &["run", "report", "--wait", "60s", "--", "echo", "then"],
    );
    // The lock is renewed every third of its ttl, so after four renewals it has outlived the
    // ttl.
    let mut renewals = 0;
    let outlives = |command: &Executed| {
        renewals += usize::from(command.in_script() && command.is("PEXPIRE"));
        renewals == 4
    };
    monitor.wait_for(outlives).await;
    assert_eq!(server.get("lock:report").await, Some(token));
    first.write_line("");
    assert_eq!(first.wait(PATIENCE).await.code(), Some(7));
    second.wait_for_line("then").await;
    assert!(second.wait(PATIENCE).await.success());
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// A shell script that runs until it receives SIGTERM, then prints `asked` and exits with 9. It
/// exits by itself if its parent dies, so that a failed test leaves no process behind.
const RUN_UNTIL_SIGTERM: &str = "trap 'echo asked; exit 9' TERM; echo up; while kill -0 $PPID 2> /dev/null; do sleep 0.05; done";

#[tokio::test]
async fn signals_are_forwarded_to_the_job() {
    let server = RedisServer::start().await;
    let running = start(
        &server,
        &["run", "report", "--", "sh", "-c", RUN_UNTIL_SIGTERM],
    );
    running.wait_for_line("up").await;
    running.terminate();
    assert_eq!(running.wait(PATIENCE).await.code(), Some(9));
    assert_eq!(server.keys("*").await, Vec::<String>::new());
    // If `redis-lock run` is still waiting for the lock, SIGTERM makes it exit.
    server.set_px("lock:report", "another", 60_000).await;
    let monitor = Monitor::attach(&server);
    let waiting = start(
        &server,
        &["run", "report", "--wait", "60s", "--", "echo", "never"],
    );
    monitor
        .wait_for(|command| command.is_script_on("lock:report"))
        .await;
    waiting.terminate();
    assert_eq!(waiting.wait(PATIENCE).await.code(), Some(128 + 15));
}

/// A shell does not forward signals to its children, so `redis-lock run` must signal them
/// itself. It does so only without a terminal, so the test starts it with `setsid`.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn signals_reach_the_descendants_of_the_job() {
    let server = RedisServer::start().await;
    let nested = "sh -c \"$JOB\"; echo never";
    let command = redis_lock(&server, &["run", "report", "--", "sh", "-c", nested]);
    let mut detached = Command::new("setsid");
    detached.arg(command.get_program()).args(command.get_args());
    detached
        .env("REDIS_URL", server.url())
        .env("JOB", RUN_UNTIL_SIGTERM);
    let running = Process::spawn_reading(&mut detached).unwrap();
    running.wait_for_line("up").await;
    running.terminate();
    running.wait_for_line("asked").await;
    assert_eq!(running.wait(PATIENCE).await.code(), Some(128 + 15));
    assert_eq!(running.lines(), ["up", "asked"]);
}

/// After SIGTERM has terminated the job, its descendants may still be doing the protected work.
/// The second case starts them with the `timeout` program, which puts them in a separate
/// process group.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn lock_is_held_until_all_descendants_exit() {
    let server = RedisServer::start().await;
    let dir = tests::temp_dir();
    for (name, under) in [("plain", ""), ("timeout", "timeout 60 ")] {
        let done = dir.path().join(name);
        let slow = "sh -c 'trap \"echo asked\" TERM; echo up; while [ ! -e \"$DONE\" ]; do sleep 0.05; done'; true";
        let script = format!("{under}{slow}");
        let command = redis_lock(
            &server,
            &["run", "report", "--ttl", "3s", "--", "sh", "-c", &script],
        );
        let mut detached = Command::new("setsid");
        detached.arg(command.get_program()).args(command.get_args());
        detached.env("REDIS_URL", server.url()).env("DONE", &done);
        let running = Process::spawn_reading(&mut detached).unwrap();
        running.wait_for_line("up").await;
        running.terminate();
        running.wait_for_line("asked").await;
        Monitor::attach(&server)
            .wait_for(|command| command.in_script() && command.is("PEXPIRE"))
            .await;
        // Many programs abort their work on a second signal, so `redis-lock run` sends only
        // one. The case that uses the `timeout` program is exempt, because that program sends
        // several.
        assert!(
            name == "timeout" || running.lines() == ["up", "asked"],
            "{:?}",
            running.lines()
        );
        assert!(
            server.exists("lock:report").await && running.exit_status().is_none(),
            "{name}"
        );
        std::fs::write(done, "").unwrap();
        let began = std::time::Instant::now();
        assert_eq!(
            running.wait(PATIENCE).await.code(),
            Some(128 + 15),
            "{name}"
        );
        assert!(
            began.elapsed() < PATIENCE / 2,
            "{name}: the wrapper kept waiting after the job had exited"
        );
        assert_eq!(server.keys("*").await, Vec::<String>::new());
    }
}

/// Runs a shell script with `redis-lock run` and returns the exit status. Signals that the test
/// process ignores are reset to their default action for `redis-lock`.
#[cfg(target_os = "linux")]
async fn status_of(script: &str, at_a_terminal: bool) -> Option<i32> {
    let server = RedisServer::start().await;
    let session: &[&str] = if at_a_terminal {
        &["script", "/dev/null", "-qec"]
    } else {
        &["setsid", "sh", "-c"]
    };
    let mut command = Command::new("env");
    command
        .arg("--default-signal")
        .args(session)
        .arg("exec \"$LOCK\" run report -- sh -c \"$WORK\"");
    command
        .env("LOCK", redis_lock(&server, &[]).get_program())
        .env("WORK", script);
    command
        .env("REDIS_URL", server.url())
        .env("SHELL", "/bin/sh");
    Process::spawn_interactive(&mut command)
        .unwrap()
        .wait(PATIENCE)
        .await
        .code()
}

/// On Ctrl-C, a terminal sends SIGINT directly to the job. If `redis-lock run` forwarded it,
/// the job would receive it twice.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn sigint_is_forwarded_only_without_a_terminal() {
    let script = |on_sigint, then| {
        format!(
            "trap '{on_sigint}' INT; trap 'exit 9' TERM; kill -INT $PPID; {then} while kill -0 $PPID; do sleep 0.05; done"
        )
    };
    assert_eq!(status_of(&script("exit 8", ""), false).await, Some(8));
    // A forwarded SIGINT gives 137. The two signals can be handled in either order, and
    // `redis-lock` exits with 130 if SIGINT is the later one.
    let status = status_of(&script("kill -KILL $PPID", "kill -TERM $PPID;"), true).await;
    std::assert_matches!(status, Some(9 | 130), "{status:?}");
}

/// After forwarding SIGUSR1, `redis-lock run` must not become the parent of the job's orphaned
/// processes. They would remain zombies for as long as the job runs (guarantee 5).
#[cfg(target_os = "linux")]
#[tokio::test]
async fn redis_lock_does_not_adopt_the_jobs_orphans_after_forwarding_sigusr1() {
    let script = "trap 'heard=1' USR1; kill -USR1 $PPID
            while [ -z \"$heard\" ] && kill -0 $PPID; do sleep 0.05; done
            orphan=$(sleep 60 > /dev/null & echo $!)
            read _ _ _ parent _ < /proc/$orphan/stat; kill $orphan; [ \"$parent\" -ne $PPID ]";
    assert_eq!(status_of(script, false).await, Some(0));
}

/// If the job outlived a killed `redis-lock run`, it would run concurrently with the next
/// holder once the lock expires.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn killing_the_redis_lock_process_kills_the_job_and_its_descendants() {
    use rustix::process::{Pid, Signal, kill_process, kill_process_group};
    use tests::process::is_running;

    // The job starts four processes: an ordinary child, a child in its own process group, a
    // child with a cleared environment, and a daemon.
    const JOB: &str = r#"trap '' HUP
            CHILD='trap "" HUP; echo "$0 $$"; exec sleep 30'
            sh -c "$CHILD" plain &
            timeout 30 sh -c "$CHILD" grouped &
            env -i PATH="$PATH" sh -c "$CHILD" scrubbed &
            (setsid sh -c "$CHILD" daemon &)
            echo "wrapper $PPID"; echo "job $$"; wait"#;
    let server = RedisServer::start().await;
    for (at_a_terminal, whole_group) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let session: &[&str] = if at_a_terminal {
            &["script", "/dev/null", "-qec"]
        } else {
            &["setsid", "sh", "-c"]
        };
        let key = format!("{at_a_terminal}-{whole_group}");
        let mut command = Command::new(session[0]);
        command
            .args(&session[1..])
            .arg(format!("exec \"$LOCK\" run {key} -- sh -c \"$WORK\""));
        command
            .env("LOCK", redis_lock(&server, &[]).get_program())
            .env("WORK", JOB);
        command
            .env("REDIS_URL", server.url())
            .env("SHELL", "/bin/sh");
        let running = Process::spawn_interactive(&mut command).unwrap();
        let pid_of = async |name: &str| {
            let line = running.wait_for_line(name).await;
            line.split_whitespace().last().unwrap().to_owned()
        };
        let mut processes = Vec::new();
        for name in ["job", "plain", "grouped", "scrubbed", "daemon"] {
            processes.push((name, pid_of(name).await));
        }
        assert!(
            processes.iter().all(|(_, pid)| is_running(pid)),
            "{processes:?}"
        );

        // The `redis-lock` process is a session leader, so its process id is also its process
        // group id.
        let wrapper = Pid::from_raw(pid_of("wrapper").await.parse().unwrap()).unwrap();
        let kill = if whole_group {
            kill_process_group
        } else {
            kill_process
        };
        kill(wrapper, Signal::KILL).unwrap();
        for (name, pid) in &processes {
            tests::eventually(format!("{key}: {name} exits"), PATIENCE, async || {
                !is_running(pid)
            })
            .await;
        }
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn jobs_background_process_keeps_running_after_redis_lock_exits_normally() {
    let server = RedisServer::start().await;
    let dir = tests::temp_dir();
    let job =
        "(for _ in $(seq 200); do [ -e \"$0\" ] && echo survived && break; sleep 0.05; done) &";
    let flag = dir.path().join("wrapper-exited");
    let running = start(
        &server,
        &[
            "run",
            "report",
            "--",
            "sh",
            "-c",
            job,
            flag.to_str().unwrap(),
        ],
    );
    assert!(running.wait(PATIENCE).await.success());
    std::fs::write(flag, "").unwrap();
    running.wait_for_line("survived").await;
}

/// Simulates cron starting the same short job on two hosts whose clocks differ by half a
/// second. The job runs twice without `--hold-at-least`, and once with it.
#[tokio::test]
async fn hold_at_least_flag_stops_a_second_host_from_repeating_the_job() {
    let server = RedisServer::start().await;
    for (key, options, expected) in [
        ("a", &[][..], "ran\nran\n"),
        ("b", &["--hold-at-least", "5m"], "ran\n"),
    ] {
        let arguments = [
            &["run", key, "--busy-status", "0"],
            options,
            &["--", "echo", "ran"],
        ]
        .concat();
        let first = run(&server, &arguments).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        let second = run(&server, &arguments).await;
        assert_eq!((first.0, second.0), (0, 0), "{}{}", first.2, second.2);
        assert_eq!(first.1 + &second.1, expected);
    }
    let retained_ms: i64 = server.call(&["PTTL", "lock:b"]).await;
    assert!(
        (240_000..=300_000).contains(&retained_ms),
        "longer than the ttl: {retained_ms}"
    );
}

/// With `--kill-if-lost`, a job that ignores SIGTERM gets SIGKILL 10 s after the lock is lost.
#[tokio::test]
async fn job_that_ignores_sigterm_is_killed_after_the_lock_is_lost() {
    let server = RedisServer::start().await;
    let arguments = [
        "run",
        "a",
        "--kill-if-lost",
        "--",
        "sh",
        "-c",
        "trap '' TERM; echo up; read _",
    ];
    let running = Process::spawn_interactive(&mut redis_lock(&server, &arguments)).unwrap();
    running.wait_for_line("up").await;
    server.del("lock:a").await;
    assert_eq!(running.wait(PATIENCE * 3).await.code(), Some(128 + 9));
}

/// If `redis-lock run` starts with a signal ignored, as `nohup` does for SIGHUP, its job
/// ignores that signal. This test uses SIGTERM.
#[tokio::test]
async fn job_inherits_ignored_signals() {
    let server = RedisServer::start().await;
    let script = "echo up; read _; kill -TERM $$; exit 7";
    let command = redis_lock(&server, &["run", "report", "--", "sh", "-c", script]);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "trap '' TERM; exec \"$@\"", "sh"])
        .arg(command.get_program())
        .args(command.get_args());
    let running = Process::spawn_interactive(shell.env("REDIS_URL", server.url())).unwrap();
    running.wait_for_line("up").await;
    running.terminate();
    running.write_line("");
    assert_eq!(running.wait(PATIENCE).await.code(), Some(7));
}

#[tokio::test]
async fn lost_lock_stops_the_job_only_with_kill_if_lost() {
    let server = RedisServer::start().await;
    let with_flag = start(
        &server,
        &[
            "run",
            "a",
            "--kill-if-lost",
            "--",
            "sh",
            "-c",
            RUN_UNTIL_SIGTERM,
        ],
    );
    let without_flag = start(&server, &["run", "b", "--", "sh", "-c", RUN_UNTIL_SIGTERM]);
    for running in [&with_flag, &without_flag] {
        running.wait_for_line("up").await;
    }
    assert!(server.del("lock:a").await && server.del("lock:b").await);
    assert_eq!(with_flag.wait(PATIENCE).await.code(), Some(9));
    assert!(without_flag.exit_status().is_none());
    without_flag.terminate();
    assert_eq!(without_flag.wait(PATIENCE).await.code(), Some(9));
}

/// A lost lock is reported even if only the release detects the loss (guarantee 4).
#[tokio::test]
async fn run_subcommand_reports_a_lost_lock_exactly_once() {
    let server = RedisServer::start().await;
    let port = server.port().to_string();
    let deletes = [
        "run",
        "report",
        "--",
        "redis-cli",
        "-p",
        port.as_str(),
        "DEL",
        "lock:report",
    ];
    let (status, _, errors) = run(&server, &deletes).await;
    assert_eq!(
        (status, errors.matches("the lock was lost").count()),
        (0, 1),
        "{errors}"
    );
    let (status, _, errors) = run(&server, &["run", "report", "--", "true"]).await;
    assert_eq!(
        (status, errors.matches("the lock was lost").count()),
        (0, 0),
        "{errors}"
    );
}
