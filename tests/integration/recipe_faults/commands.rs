//! Runs the command lines of `cli.md` and of the command's help in a shell.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use rustix::process::{Pid, Signal, kill_process};
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, TempDir, eventually, temp_dir};

use super::assert_documented;
use super::ledger::Ledger;

const REDIS_LOCK: &str = env!("CARGO_BIN_EXE_redis-lock-to-test");
const PROGRAM: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/integration/recipe_faults/program.sh"
);
const PAGE: &str = include_str!("../../../lock-runtime/docs/cli.md");
const SCHEDULE: &str = "0 3 * * * ";

/// What happens to the first run of a job.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Error,
    Hang,
    Kill,
    Terminate,
    /// Redis is down, so the job never starts.
    Outage,
    LeaseLost,
}

use Event::{Error, Hang, Kill, LeaseLost, Outage, Terminate};

/// Returns the only command line of the manual that contains `text`. The help must show it too.
fn documented(text: &str) -> &'static str {
    let is_wanted = |line: &&str| line.starts_with("redis-lock ") && line.contains(text);
    let lines = PAGE.lines().map(|line| line.trim_start_matches(SCHEDULE));
    let [line] = lines.filter(is_wanted).collect::<Vec<_>>()[..] else {
        panic!("cli.md must have one command line with {text:?}");
    };
    assert_in_help(line);
    line
}

fn assert_in_help(line: &str) {
    let help = Command::new(REDIS_LOCK).args(["help", "run"]).output();
    assert_documented(&String::from_utf8(help.unwrap().stdout).unwrap(), line);
}

/// Returns the duration that follows `flag` in a command line.
fn duration_of(flag: &str, line: &str) -> Option<Duration> {
    let value = line.split(' ').skip_while(|word| *word != flag).nth(1)?;
    Some(humantime::parse_duration(value).unwrap())
}

fn signal(pid: &str, signal: Signal) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal).unwrap();
}

/// A Redis server, and a folder with the ledger and the programs.
struct Hosts {
    server: RedisServer,
    folder: TempDir,
    ledger: Ledger,
}

impl Hosts {
    async fn new() -> Self {
        let folder = temp_dir();
        for name in ["redis-lock", "sqlx", "report.sh", "start.sh"] {
            std::os::unix::fs::symlink(PROGRAM, folder.path().join(name)).unwrap();
        }
        Self {
            server: RedisServer::start().await,
            ledger: Ledger::open(folder.path()),
            folder,
        }
    }

    /// Starts a command line whose job `succeeds`, `fails`, `hangs`, `hangs-in-a-child`, or
    /// `pauses` while the file `paused` exists.
    fn start(&self, line: &str, job: &str) -> Process {
        let folder = self.folder.path();
        let path = format!("{}:{}", folder.display(), env::var("PATH").unwrap());
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .current_dir(folder)
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        shell.envs([
            ("PATH", &*path),
            ("REDIS_LOCK", REDIS_LOCK),
            ("REDIS_URL", &*self.server.url()),
            ("JOB", job),
        ]);
        Process::spawn(&mut shell).unwrap()
    }

    /// Returns the line that a program has written to the file `name`.
    fn read(&self, name: &str) -> String {
        let line = fs::read_to_string(self.folder.path().join(name)).unwrap();
        line.trim().to_owned()
    }

    async fn wait_for(&self, entry: &str) {
        eventually(entry, PATIENCE * 3, async || self.ledger.has(entry)).await;
    }

    /// Returns the time until the only lock expires.
    async fn remaining(&self) -> Duration {
        let key = &self.server.keys("lock:*").await[0];
        Duration::from_millis(self.server.pttl(key).await.try_into().unwrap())
    }

    async fn delete_locks(&self) {
        for key in self.server.keys("lock:*").await {
            self.server.del(&key).await;
        }
    }

    /// Runs a command line under `event`, which must make it fail.
    async fn disturb(&self, line: &str, event: Event) {
        if event == Outage {
            self.server.kill().await;
        }
        let run = match event {
            Error => self.start(line, "fails"),
            // The timeout and the retention elapse within a second.
            Hang => self.start(
                &line.replace(" 1h ", " 1s ").replace("least 5m", "least 1s"),
                "hangs",
            ),
            _ => self.start(line, "hangs"),
        };
        if matches!(event, Kill | Terminate | LeaseLost) {
            self.wait_for("started").await;
            match event {
                Kill => signal(&self.read("pid"), Signal::KILL),
                Terminate => signal(&self.read("pid"), Signal::TERM),
                _ => self.delete_locks().await,
            }
        }
        assert!(!run.wait(PATIENCE * 3).await.success(), "{event:?}: {line}");
        if event == Outage {
            self.server.restart().await;
        }
    }
}

/// Runs `first` under each event and then `second`, which must exit with 0. Returns the events after
/// which it does so although the job has never finished.
async fn false_successes(first: &str, second: &str, events: &[Event]) -> Vec<Event> {
    let mut found = vec![];
    for &event in events {
        let hosts = Hosts::new().await;
        hosts.disturb(first, event).await;
        if event == Hang {
            eventually("the lock is free", PATIENCE, async || {
                hosts.server.keys("lock:*").await.is_empty()
            })
            .await;
        }
        if let (Kill, Some(wait)) = (event, duration_of("--wait", second)) {
            assert!(hosts.remaining().await < wait, "{second}");
        }
        let run = hosts.start(second, "succeeds");
        if event == Kill {
            // Deleting the dead holder's key stands for the rest of its ttl. `wait` does not queue.
            eventually("the retry meets the lock", PATIENCE * 3, async || {
                let is_queued = !hosts.server.keys("queue:*").await.is_empty();
                is_queued || run.exit_status().is_some() || second.starts_with("redis-lock wait")
            })
            .await;
            hosts.delete_locks().await;
        }
        assert!(
            run.wait(PATIENCE * 3).await.success(),
            "{event:?}: {second}"
        );
        if !hosts.ledger.has("finished") {
            found.push(event);
        }
    }
    found
}

const MIGRATION_EVENTS: [Event; 4] = [Error, Kill, Terminate, Outage];

#[tokio::test]
async fn service_starts_only_after_a_successful_migration() {
    let line = documented("./start.sh");
    assert_eq!(false_successes(line, line, &MIGRATION_EVENTS).await, []);
}

/// An interrupted migration could leave the schema half changed.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the flock command")]
async fn migration_that_loses_its_lock_finishes_once() {
    let (hosts, line) = (Hosts::new().await, documented("./start.sh"));
    let paused = hosts.folder.path().join("paused");
    fs::write(&paused, "").unwrap();
    let first = hosts.start(&format!("exec 2>errors; {line}"), "pauses");
    hosts.wait_for("started").await;
    hosts.delete_locks().await;
    let second = hosts.start(line, "succeeds");
    eventually(
        "the loss is reported and both tools run",
        PATIENCE * 3,
        async || hosts.read("errors").contains("lost") && hosts.ledger.count("connected") == 2,
    )
    .await;
    fs::remove_file(paused).unwrap();
    for host in [first, second] {
        assert!(host.wait(PATIENCE * 3).await.success());
    }
    let counts = ["started", "finished"].map(|entry| hosts.ledger.count(entry));
    assert_eq!(counts, [1, 1]);
}

/// A shell that stays the service's parent does not forward SIGTERM.
#[tokio::test]
async fn service_replaces_the_shell_that_receives_its_signals() {
    let hosts = Hosts::new().await;
    let shell = hosts.start(documented("./start.sh"), "succeeds");
    assert!(shell.wait(PATIENCE * 3).await.success());
    assert_eq!(hosts.read("service"), shell.id().to_string());
}

/// Negative control.
#[tokio::test]
async fn service_that_waits_for_a_free_lock_starts_without_its_migration() {
    let (migrate, start) = (
        documented("./start.sh"),
        "redis-lock wait migration && ./start.sh",
    );
    assert_eq!(
        false_successes(migrate, start, &MIGRATION_EVENTS).await,
        MIGRATION_EVENTS
    );
}

#[tokio::test]
async fn retry_by_a_scheduler_succeeds_only_if_the_job_does() {
    let line = documented("report --wait");
    let events = [Error, Hang, Kill, Terminate, Outage, LeaseLost];
    assert_eq!(false_successes(line, line, &events).await, []);
}

#[tokio::test]
async fn cron_job_runs_at_most_once_and_recovers_from_a_hang() {
    let line = documented("--busy-status");
    let events = [Error, Hang, Kill, Terminate, Outage];
    assert_eq!(
        false_successes(line, line, &events).await,
        [Error, Kill, Terminate]
    );

    let hosts = Hosts::new().await;
    for _ in 0..2 {
        assert!(
            hosts
                .start(line, "succeeds")
                .wait(PATIENCE * 3)
                .await
                .success()
        );
    }
    assert_eq!(hosts.ledger.count("started"), 1);
}

/// Cron starts a job in the home folder, with a short `PATH` and the variables of its crontab.
#[tokio::test]
async fn crontab_sets_the_variables_that_its_job_needs() {
    let hosts = Hosts::new().await;
    let home = hosts.folder.path();
    let crontab = PAGE.split("```").find(|block| block.contains(SCHEDULE));
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("PATH", "/usr/bin:/bin");
    for line in crontab.expect("a crontab").lines().skip(1) {
        assert_in_help(line);
        let line = line
            .replace("redis://redis.internal:6379", &hosts.server.url())
            .replace("/home/app/.cargo/bin", home.to_str().unwrap());
        match line.split_once('=') {
            Some((name, value)) => shell.env(name, value),
            None => shell.args(["-c", line.trim_start_matches(SCHEDULE)]),
        };
    }
    // Checked first, so that the job can never reach another server.
    let url = hosts.server.url();
    let is_set = shell
        .get_envs()
        .any(|(name, value)| name == "REDIS_URL" && value == Some(url.as_ref()));
    assert!(is_set, "{shell:?}");
    let run = Process::spawn(shell.current_dir(home).env("REDIS_LOCK", REDIS_LOCK)).unwrap();
    assert!(run.wait(PATIENCE * 3).await.success());
    assert!(hosts.ledger.has("finished") && hosts.server.exists("lock:report").await);
}

#[tokio::test]
async fn killed_cron_job_keeps_its_lock_for_the_retention() {
    let (hosts, line) = (Hosts::new().await, documented("--busy-status"));
    let began = Instant::now();
    hosts.disturb(line, Kill).await;
    let held = hosts.remaining().await + began.elapsed();
    assert!(held >= duration_of("--hold-at-least", line).unwrap());
}

/// A child that survived `timeout` would overlap the next run.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn timeout_ends_the_children_of_a_hung_job() {
    use tests::process::{is_running, state_of};

    for line in ["--busy-status", "report --wait"].map(documented) {
        let hosts = Hosts::new().await;
        let run = hosts.start(line, "hangs-in-a-child");
        hosts.wait_for("child").await;
        let pids = hosts.read("pids");
        let (timeout, child) = pids.split_once(' ').unwrap();
        // SIGALRM stands for the timer, which `timeout` starts just before it sleeps.
        eventually("timeout sleeps", PATIENCE, async || {
            state_of(timeout) == Some('S')
        })
        .await;
        signal(timeout, Signal::ALARM);
        assert!(!run.wait(PATIENCE * 3).await.success());
        eventually("the child exits", PATIENCE, async || !is_running(child)).await;
    }
}
