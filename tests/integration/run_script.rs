//! `tests/run.sh` on machines that lack a program. Its `PATH` has only the stubs that a test
//! writes, and a few basic tools.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use tests::{TempDir, temp_dir};

/// Prints its arguments and the number of test threads, and exits with `$STATUS`.
const CARGO: &str = r#"
    [ "$1" != metadata ] || { echo "{\"target_directory\":\"$PATH/target\"}"; exit; }
    echo "$*"; echo "threads: $RUST_TEST_THREADS"; exit "${STATUS:-0}"
"#;

/// The script also looks for twemproxy outside the `PATH`, so these tests remove Node instead.
const OPTIONAL: &str = "node";
const LEFT_OUT: &str =
    "Left out because node is missing: the tests with 'languages::node_redlock' in their names.";

/// A Debian machine with every program, and a user who cannot use `sudo`.
struct Machine {
    folder: TempDir,
}

struct Run {
    status: i32,
    output: String,
    errors: String,
}

impl Machine {
    fn new() -> Self {
        let machine = Self { folder: temp_dir() };
        let path = env::var_os("PATH").unwrap();
        for tool in ["bash", "cat", "dirname", "mkdir", "rm", "sed", "sh"] {
            let mut candidates = env::split_paths(&path).map(|folder| folder.join(tool));
            let program = candidates.find(|program| program.exists()).unwrap();
            symlink(program, machine.path_of(tool)).unwrap();
        }
        for program in
            "apt-get npm nutcracker pkg-config python3 redis-cli redis-server script timeout"
                .split(' ')
        {
            machine.stub(program, "");
        }
        machine.stub("cargo", CARGO);
        machine.stub("getconf", "echo 2");
        machine.stub("id", "echo 1000");
        machine.stub("node", "echo v26.0.0");
        machine.stub("uname", "echo Linux");
        machine
    }

    fn path_of(&self, program: &str) -> PathBuf {
        self.folder.path().join(program)
    }

    /// A child process writes the file. If this process did, a concurrent fork could inherit the
    /// open file, which could then not be executed.
    fn stub(&self, program: &str, script: &str) {
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            r#"printf '#!/bin/sh\n%s\n' "$1" >"$0"; chmod +x "$0""#,
        ]);
        shell.arg(self.path_of(program)).arg(script);
        assert!(shell.status().unwrap().success());
    }

    fn remove(&self, program: &str) {
        fs::remove_file(self.path_of(program)).unwrap();
    }

    /// Runs a command line in which `$0` is the script.
    fn run(&self, line: &str) -> Run {
        let mut shell = Command::new(self.path_of("bash"));
        shell.args(["-c", line, concat!(env!("CARGO_MANIFEST_DIR"), "/run.sh")]);
        shell.env_clear().env("PATH", self.folder.path());
        let ended = shell.output().unwrap();
        Run {
            status: ended.status.code().unwrap(),
            output: String::from_utf8(ended.stdout).unwrap(),
            errors: String::from_utf8(ended.stderr).unwrap(),
        }
    }
}

#[test]
fn user_without_sudo_gets_one_command_that_installs_everything() {
    let machine = Machine::new();
    for program in ["redis-server", "pkg-config", OPTIONAL] {
        machine.remove(program);
    }
    let run = machine.run(r#""$0""#);
    assert_eq!((run.status, &*run.output), (1, ""));
    assert_eq!(
        run.errors,
        "The tests cannot run. Missing: redis-server openssl node.\n\
         To install the missing packages, run this as root:\n    \
         apt-get update && apt-get install -y --no-install-recommends \
         redis-server pkg-config libssl-dev nodejs npm\n\
         The Node test needs Node.js 26 or later, with npm. \
         If your system's package is older, see https://nodejs.org/en/download.\n\
         Set REDIS_SERVER_BIN to use a server outside the PATH. \
         A bare 'cargo test' tests the two crates without one.\n"
    );
}

/// Returns a machine whose `sudo` and `apt-get` only print their names.
fn machine_of_user(id: u32) -> Machine {
    let machine = Machine::new();
    machine.stub("id", &format!("echo {id}"));
    machine.stub("sudo", r#"echo "called sudo"; exec "$@""#);
    machine.stub("apt-get", r#"echo "called apt-get""#);
    machine
}

#[test]
fn no_system_package_is_installed_if_the_user_declines() {
    for id in [0, 1000] {
        let machine = machine_of_user(id);
        machine.remove(OPTIONAL);
        assert!(machine.run(r#""$0""#).output.contains("called apt-get"));

        let run = machine.run(r#"NO_SYSTEM_PACKAGES=1 "$0""#);
        assert!(!run.output.contains("called"), "{}", run.output);
        assert!(run.errors.contains(LEFT_OUT), "{}", run.errors);
        assert_eq!(run.status, 0);

        machine.remove("redis-server");
        let run = machine.run(r#"NO_SYSTEM_PACKAGES=1 "$0""#);
        assert_eq!((run.status, &*run.output), (1, ""));
    }
}

#[test]
fn system_service_is_announced_before_redis_is_installed() {
    for (id, program) in [(0, "redis-server"), (1000, "redis-server"), (0, OPTIONAL)] {
        let machine = machine_of_user(id);
        machine.remove(program);
        let output = machine.run(r#""$0" 2>&1"#).output;
        let (before, _) = output.split_once("called").unwrap();
        assert!(before.contains("NO_SYSTEM_PACKAGES"), "{output}");
        assert_eq!(before.contains("system service"), program != OPTIONAL);
    }
}

#[test]
fn redis_that_is_too_old_is_named_before_and_after_the_tests() {
    for (version, warnings) in [("5.0.14", 2), ("6.0.16", 2), ("6.2.0", 0), ("10.0.1", 0)] {
        let machine = Machine::new();
        machine.stub("other", &format!("echo Redis server v={version} sha=0:0"));
        let run = machine.run(r#"REDIS_SERVER_BIN=other "$0""#);
        let warning = format!("other is Redis {version}");
        assert_eq!(run.errors.matches(&warning).count(), warnings);
        assert_eq!(run.status, 0);
    }
}

#[test]
fn unavailable_package_does_not_prevent_the_installation_of_others() {
    let machine = Machine::new();
    machine.remove(OPTIONAL);
    fs::rename(machine.path_of("script"), machine.path_of("packaged")).unwrap();
    machine.stub("sudo", r#"exec "$@""#);
    machine.stub(
        "apt-get",
        r#"case $* in *nodejs*) exit 100 ;; *bsdutils) /bin/mv "$PATH/packaged" "$PATH/script" ;; esac"#,
    );
    let run = machine.run(r#""$0""#);
    assert_eq!(run.status, 0, "{}", run.errors);
    assert!(run.errors.contains(LEFT_OUT), "{}", run.errors);
}

#[test]
fn tests_of_a_missing_optional_program_are_left_out_and_named_last() {
    let machine = Machine::new();
    machine.remove("apt-get");
    machine.remove(OPTIONAL);
    for (line, status, arguments) in [
        (r#""$0""#, 0, "--no-fail-fast --"),
        (r#""$0" --test modes -- wait"#, 0, "--test modes -- wait"),
        (r#"STATUS=101 "$0""#, 101, "--no-fail-fast --"),
    ] {
        let run = machine.run(&format!("{line} 2>&1"));
        let expected = format!("{arguments} --skip languages::node_redlock\n");
        assert!(run.output.contains(&expected), "{}", run.output);
        assert_eq!(run.output.lines().last(), Some(LEFT_OUT));
        assert_eq!(run.status, status);
    }
}

#[test]
fn node_that_is_too_old_counts_as_missing() {
    for (version, is_left_out) in [
        ("v9.11.2", true),
        ("v25.9.0", true),
        ("v26.0.0", false),
        ("v100.0.0", false),
    ] {
        let machine = machine_of_user(0);
        machine.stub("node", &format!("echo {version}"));
        let run = machine.run(r#""$0""#);
        assert_eq!(run.errors.contains(LEFT_OUT), is_left_out, "{version}");
        assert_eq!(run.errors.contains("Node.js 26"), is_left_out, "{version}");
        assert!(!run.output.contains("called apt-get"), "{}", run.output);
        assert_eq!(
            machine.run(r#"CI=true "$0""#).status,
            i32::from(is_left_out)
        );
    }
}

#[test]
fn macos_gets_timeout_from_homebrew_or_leaves_its_tests_out() {
    let machine = Machine::new();
    machine.remove("apt-get");
    machine.remove("timeout");
    machine.stub("uname", "echo Darwin");
    machine.stub("brew", r#"echo "brew $*""#);
    let run = machine.run(r#""$0""#);
    for expected in [
        "brew install coreutils\n",
        "--skip recipe_faults::commands\n",
    ] {
        assert!(run.output.contains(expected), "{}", run.output);
    }
}

#[test]
fn no_test_is_left_out_in_ci() {
    let (without_program, without_library) = (Machine::new(), Machine::new());
    without_program.remove(OPTIONAL);
    without_library.stub("npm", "exit 1");
    for machine in [without_program, without_library] {
        let run = machine.run(r#"CI=true "$0""#);
        assert_eq!((run.status, &*run.output), (1, ""));
        assert!(run.errors.contains("Missing: node."), "{}", run.errors);
    }
}

#[test]
fn test_threads_fit_within_the_limit_on_open_files() {
    let machine = Machine::new();
    machine.stub("getconf", "echo 64");
    let run = machine.run(r#"ulimit -n 1000; ulimit -Sn 256; "$0""#);
    assert!(run.output.ends_with("threads: 7\n"), "{}", run.output);
    assert_eq!((run.status, &*run.errors), (0, ""));
}
