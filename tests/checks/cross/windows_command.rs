//! The `redis-lock` command on Windows, with batch files and `cmd.exe`.

use std::fs;
use std::process::Command;

use tests::process::Process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, TempDir, eventually, temp_dir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::program;

/// Long timeouts, so that a busy machine fails no request.
const PATIENT: &str = "--connect-timeout 10s --response-timeout 10s";

/// Writes a batch file with one line, and returns its folder.
fn batch_file(line: &str) -> TempDir {
    let folder = temp_dir();
    fs::write(folder.path().join("job.cmd"), format!("@{line}\r\n")).unwrap();
    folder
}

/// Returns the command that runs the batch file under a lock.
fn run_job(url: &str, flags: &str) -> Command {
    let mut command = program("redis-lock");
    command.args(format!(r"--url {url} {PATIENT} run job {flags} -- .\job.cmd").split(' '));
    command
}

/// Runs a command in a terminal, for which Wine creates a console.
fn in_a_console(command: &Command) -> Command {
    let words = [command.get_program()]
        .into_iter()
        .chain(command.get_args());
    let words: Vec<_> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut script = Command::new("script");
    script.args(["/dev/null", "-qec", &format!("exec {}", words.join(" "))]);
    script.env("SHELL", "/bin/sh");
    script
}

/// Runs a command line in `cmd.exe`, and returns its status and all of its output.
fn in_cmd(url: &str, line: &str) -> (i32, String) {
    let folder = batch_file(line);
    let mut cmd = program("cmd");
    cmd.args(["/c", "job.cmd"]).current_dir(folder.path());
    let output = cmd.env("REDIS_URL", url).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

fn is_release(command: &tests::proxy::Command) -> bool {
    let source = include_str!("../../../lock-runtime/src/backend/redis/scripts/release.lua");
    let hash = redis::Script::new(source.trim()).get_hash().to_owned();
    command.is_script_on("lock:job") && command.words().contains(&hash)
}

/// `redis-lock run` on a batch file, whose worker has started.
struct Run {
    process: Process,
    worker: TcpStream,
    _folder: TempDir,
}

impl Run {
    /// `start` precedes the worker in the batch file.
    async fn start(mut command: Command, start: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let folder = batch_file(&format!("{start}cross-worker {port}"));
        let process = Process::spawn_interactive(command.current_dir(folder.path())).unwrap();
        let accepted = timeout(PATIENCE * 3, listener.accept()).await;
        Self {
            process,
            worker: accepted.expect("the worker starts").unwrap().0,
            _folder: folder,
        }
    }

    async fn assert_worker_replies(&mut self) {
        self.worker.write_u8(0).await.unwrap();
        let reply = timeout(PATIENCE, self.worker.read_u8()).await;
        std::assert_matches!(reply, Ok(Ok(0)), "the worker has ended");
    }

    /// Looks for the worker's Linux process, because Wine can keep the socket of a killed process
    /// open.
    fn is_worker_running(&self) -> bool {
        let argument = format!("\0{}\0", self.worker.local_addr().unwrap().port());
        let processes = fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok())
            .any(|line| line.contains("cross-worker") && line.contains(&argument))
    }

    async fn assert_worker_ends(&self) {
        eventually("the worker ends", PATIENCE, async || {
            !self.is_worker_running()
        })
        .await;
    }
}

/// Guarantee 1.
#[tokio::test]
async fn lost_lock_ends_the_children_of_a_batch_file() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let mut run = Run::start(run_job(&proxy.url(), "--ttl 9s --kill-if-lost"), "").await;
    run.assert_worker_replies().await;
    assert!(run.is_worker_running());
    // The worker must end before the release, and not only when `run` exits.
    proxy.every_where(is_release, Fault::HoldRequest);
    server.set("lock:job", "next holder").await;
    proxy.wait_for_where(is_release).await;
    run.assert_worker_ends().await;
    proxy.pass();
    assert!(!run.process.wait(PATIENCE * 3).await.success());
}

/// Guarantee 1.
#[tokio::test]
async fn killing_run_ends_the_children_of_a_batch_file() {
    let server = RedisServer::start().await;
    let mut run = Run::start(run_job(&server.url(), "--ttl 10m"), "").await;
    run.assert_worker_replies().await;
    assert!(run.is_worker_running());
    run.process.kill();
    run.assert_worker_ends().await;
}

#[tokio::test]
async fn batch_file_that_exits_can_leave_a_daemon_running() {
    let server = RedisServer::start().await;
    let mut run = Run::start(run_job(&server.url(), "--ttl 10m"), "start /b ").await;
    assert!(run.process.wait(PATIENCE * 3).await.success());
    assert!(!server.exists("lock:job").await);
    run.assert_worker_replies().await;
}

/// Guarantee 3. Wine cannot send Ctrl-Break.
#[tokio::test]
async fn ctrl_c_during_the_release_does_not_end_run() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let command = in_a_console(&run_job(&proxy.url(), "--ttl 10m"));
    let Run {
        process, worker, ..
    } = &mut Run::start(command, "").await;
    proxy.every_where(is_release, Fault::HoldRequest);
    worker.shutdown().await.unwrap();
    proxy.wait_for_where(is_release).await;
    process.write_line("\x03");
    // No event shows that Ctrl-C was ignored. A busy machine can only make this test pass.
    tokio::time::sleep(PATIENCE / 10).await;
    assert_eq!(process.exit_status(), None);
    proxy.pass();
    assert!(process.wait(PATIENCE).await.success());
    assert!(!server.exists("lock:job").await);
}

#[tokio::test]
async fn single_quotes_that_cmd_keeps_are_reported() {
    let server = RedisServer::start().await;
    server.set("lock:order:7", "holder").await;
    let run = |arguments| in_cmd(&server.url(), &format!("redis-lock {PATIENT} {arguments}"));
    for (arguments, expected) in [
        ("run 'order:7' -- cmd /c exit 0", 0),
        ("wait 'order:7'", 0),
        ("ls 'order:*'", 0),
        ("show 'order:7'", 1),
        ("rm 'order:7'", 1),
        ("rm order:7 --token 'holder'", 1),
        ("--prefix '' show lock:order:7", 1),
    ] {
        let (status, output) = run(arguments);
        assert_eq!(status, expected, "{arguments}: {output}");
        assert!(
            output.contains("use double quotes"),
            "{arguments}: {output}"
        );
    }
    let (status, output) = run(r#"run "order:7" -- cmd /c exit 0"#);
    assert_eq!(status, 75, "{output}");
    assert!(!output.contains("quotes"), "{output}");
}

#[tokio::test]
async fn suggested_command_works_in_cmd() {
    let server = RedisServer::start().await;
    let dry_run = || {
        let line = format!(r#"redis-lock {PATIENT} --prefix "a b:" rm order:7"#);
        in_cmd(&server.url(), &line).1
    };
    server.set("a b:order:7", "it's & more").await;
    let output = dry_run();
    let (_, suggestion) = output.split_once("To remove it anyway: ").expect(&output);
    assert_eq!(in_cmd(&server.url(), suggestion.trim()), (0, String::new()));
    assert!(!server.exists("a b:order:7").await);

    // A shell would expand these values, or run a part of them.
    for value in ["a\" & b", "%PATH%", "$(b)", "a\u{201d}; b", "a\\"] {
        server.set("a b:order:7", value).await;
        let output = dry_run();
        assert!(output.contains("Remove it with redis-cli"), "{output}");
    }
}

#[tokio::test]
async fn owner_is_the_name_of_the_computer() {
    let server = RedisServer::start().await;
    let line = format!(
        "set HOSTNAME=\r\n@set COMPUTERNAME=DESK-7\r\n\
         @redis-lock {PATIENT} run job --hold-at-least 10m -- cmd /c exit 0"
    );
    assert_eq!(in_cmd(&server.url(), &line), (0, String::new()));
    let token = server.get("lock:job").await.unwrap();
    assert!(token.starts_with("redis-lock@DESK-7:"), "{token}");
}

/// Wine reports a closed port immediately, so an unresponsive server stands for one.
#[tokio::test]
async fn connect_timeout_explains_that_the_port_may_be_closed() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let (status, output) = in_cmd(&format!("redis://{address}"), "redis-lock ls");
    assert_eq!(status, 69, "{output}");
    assert!(
        output.contains(&format!("{address}: no response")),
        "{output}"
    );
    assert!(output.contains("a closed port"), "{output}");
}

#[test]
fn unix_socket_is_rejected_with_advice() {
    let (status, output) = in_cmd("unix:///redis.sock", "redis-lock ls");
    assert_eq!(status, 2, "{output}");
    assert!(output.contains("has no Unix sockets"), "{output}");
}
