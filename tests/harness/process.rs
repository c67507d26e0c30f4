//! Child processes that can be paused, resumed and killed, and that never outlive the test.

use std::env;
use std::io::{BufRead, BufReader, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

use crate::feed::Feed;
use crate::{PATIENCE, clock, eventually, lock};

/// The environment variable that marks a child process which runs only one test.
const ALONE: &str = "LOCK_TESTS_ALONE";

/// The timeout for a test that runs in a separate process.
const CHILD_TEST_TIMEOUT: Duration = Duration::from_mins(5);

/// The part of libtest's summary which shows that exactly one test has passed.
///
/// The exit status is not enough, because it is 0 even if the filter matches no test. The text
/// omits the preceding `test result: ok`, which libtest writes separately, so that a line from a
/// thread that is still logging cannot split it.
pub const ONE_TEST_PASSED: &str = ". 1 passed;";

/// Returns whether this is a child process that [`Process::of_this_test`] started to run a single
/// test.
#[must_use]
pub fn is_alone() -> bool {
    env::var_os(ALONE).is_some()
}

/// Reruns the calling test in a child process and returns `true` after it has passed there. When
/// called in the child process, returns `false` immediately.
///
/// Use this for a test that changes process-wide state or records all events of its process:
///
/// ```no_run
/// # async fn a_test() {
/// if tests::process::ran_in_separate_process().await {
///     return;
/// }
/// let events = tests::events::global();
/// # }
/// ```
///
/// # Panics
///
/// If the test fails in the child process, or if this is not called on a test's thread.
pub async fn ran_in_separate_process() -> bool {
    ran_in_separate_process_with(&[]).await
}

/// Like [`ran_in_separate_process`], with these environment variables.
pub(crate) async fn ran_in_separate_process_with(variables: &[(&str, &str)]) -> bool {
    if is_alone() {
        return false;
    }
    let thread = thread::current();
    let name = thread
        .name()
        .expect("the thread of a test has the test's name");
    let child = Process::of_this_test(&format!("crate::{name}"), variables);
    let ended = child.wait(CHILD_TEST_TIMEOUT).await;
    assert!(
        ended.success(),
        "{name} failed in a separate process: {:#?}",
        child.lines()
    );
    child.wait_for_line(ONE_TEST_PASSED).await;
    true
}

/// Acquires a process-wide mutex that serializes CPU-heavy tests.
///
/// Such tests saturate the machine, so they would distort each other's results.
pub async fn one_at_a_time() -> impl Drop {
    static BUSY: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    BUSY.lock().await
}

/// Stops the current process (SIGSTOP) at this exact point, for at least one second.
///
/// The parent must call [`Process::wait_until_paused`] and then [`Process::resume`].
///
/// # Panics
///
/// If the signal cannot be sent.
pub fn pause_self() {
    kill_process(getpid(), Signal::STOP).expect("a process can signal itself");
    // The kernel may deliver SIGSTOP to another thread. Sleep, so that this thread does not
    // continue before the process stops.
    thread::sleep(Duration::from_secs(1));
}

/// Returns `true` if the process exists and is not a zombie.
#[cfg(target_os = "linux")]
#[must_use]
pub fn is_running(pid: &str) -> bool {
    !matches!(state_of(pid), None | Some('Z' | 'X'))
}

/// Returns the state of a process as `ps` shows it, or `None` if it does not exist.
#[cfg(target_os = "linux")]
#[must_use]
pub fn state_of(pid: &str) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// A child process; dropping it kills and reaps it.
pub struct Process {
    child: Mutex<Child>,
    lines: Arc<Feed<String>>,
    reader: Option<JoinHandle<()>>,
    /// The thread that copies standard error to the output of the test.
    error_reader: Option<JoinHandle<()>>,
    name: String,
}

impl Process {
    /// Starts a program without capturing its standard output.
    ///
    /// # Errors
    ///
    /// If the program cannot be started, for example because it does not exist.
    pub fn spawn(command: &mut Command) -> std::io::Result<Self> {
        let name = command.get_program().to_string_lossy().into_owned();
        let child = Mutex::new(command.spawn()?);
        Ok(Self {
            child,
            lines: Arc::default(),
            reader: None,
            error_reader: None,
            name,
        })
    }

    /// Starts a program and collects the lines it prints, for
    /// [`wait_for_line`](Self::wait_for_line).
    ///
    /// # Errors
    ///
    /// Same as [`spawn`](Self::spawn).
    pub fn spawn_reading(command: &mut Command) -> std::io::Result<Self> {
        let mut process = Self::spawn(command.stdout(Stdio::piped()))?;
        let output = lock(&process.child).stdout.take();
        let lines = Arc::clone(&process.lines);
        process.reader = output.map(|output| {
            thread::spawn(move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    lines.push(line);
                }
            })
        });
        Ok(process)
    }

    /// Like [`spawn_reading`](Self::spawn_reading), but also opens standard input for
    /// [`write_line`](Self::write_line).
    ///
    /// # Errors
    ///
    /// Same as [`spawn`](Self::spawn).
    pub fn spawn_interactive(command: &mut Command) -> std::io::Result<Self> {
        Self::spawn_reading(command.stdin(Stdio::piped()))
    }

    /// Runs one test of this binary in a child process, with these environment variables.
    ///
    /// `test` is the test's full path, such as
    /// `concat!(module_path!(), "::child_process_entry_point")`.
    ///
    /// Read the output with [`wait_for_line`](Self::wait_for_line). A line may start with text from
    /// libtest. Mark the test function that the child runs with `#[ignore]`, and make it return
    /// immediately if its environment variables are missing, because `cargo test -- --ignored` runs
    /// it without them.
    ///
    /// The child's standard error is shown only if the calling test fails, or with `--nocapture`.
    ///
    /// # Panics
    ///
    /// If this test binary cannot be started again.
    #[must_use]
    pub fn of_this_test(test: &str, variables: &[(&str, &str)]) -> Self {
        let binary = env::current_exe().expect("failed to locate the test binary");
        let mut command = Command::new(binary);
        // libtest's test names do not include the crate name.
        let name = test.split_once("::").map_or(test, |(_, name)| name);
        // `--include-ignored` is needed because the entry points of child processes are marked
        // `#[ignore]`, which keeps a normal run from counting them as passed tests.
        command.args([
            name,
            "--exact",
            "--include-ignored",
            "--nocapture",
            "--test-threads=1",
        ]);
        command
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .env(ALONE, name)
            .envs(variables.iter().copied());
        let mut process = Self::spawn_reading(&mut command).unwrap_or_else(|error| {
            panic!("the test {test:?} could not be started as a process: {error}")
        });
        let errors = lock(&process.child).stderr.take();
        process.error_reader = errors.map(|errors| {
            // libtest captures `eprintln!` in the threads that a test spawns.
            thread::spawn(move || {
                for line in BufReader::new(errors).split(b'\n').map_while(Result::ok) {
                    eprintln!("{}", String::from_utf8_lossy(&line));
                }
            })
        });
        process
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        lock(&self.child).id()
    }

    /// Writes a line to the standard input of a process from
    /// [`spawn_interactive`](Self::spawn_interactive).
    ///
    /// # Panics
    ///
    /// If the process was not started with `spawn_interactive`, or has exited.
    pub fn write_line(&self, line: &str) {
        let mut child = lock(&self.child);
        let input = child
            .stdin
            .as_mut()
            .unwrap_or_else(|| panic!("{} has no piped standard input", self.name));
        // The line is small enough for a single atomic write to the pipe.
        input
            .write_all(format!("{line}\n").as_bytes())
            .unwrap_or_else(|error| {
                panic!("{} did not accept the input {line:?}: {error}", self.name)
            });
    }

    /// Returns the lines printed so far.
    pub fn lines(&self) -> Vec<String> {
        self.lines.list()
    }

    /// Returns the first output line that contains `text`, and waits for one if there is none yet.
    ///
    /// # Panics
    ///
    /// If no line matches within three times [`PATIENCE`], which allows for startup.
    pub async fn wait_for_line(&self, text: &str) -> String {
        let within = PATIENCE * 3;
        self.lines
            .find(within, |line| line.contains(text))
            .await
            .unwrap_or_else(|| {
                panic!(
                    "{} did not print {text:?} within {within:?}; output: {:#?}",
                    self.name,
                    self.lines()
                )
            })
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    ///
    /// # Panics
    ///
    /// If the process has exited.
    pub fn pause(&self) {
        let mut child = lock(&self.child);
        self.signal(&mut child, Signal::STOP);
        // Wait until the process has stopped. Signals are asynchronous, so a server could still
        // execute a command after SIGSTOP was sent.
        let deadline = Instant::now() + PATIENCE;
        // `NOWAIT` leaves the stopped status available to later calls. Without it, pausing an
        // already stopped process would time out, because no new status is reported.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        loop {
            match waitid(WaitId::Pid(Pid::from_child(&child)), options) {
                Ok(Some(_)) => return,
                Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_micros(200)),
                other => panic!("{} could not be paused: {other:?}", self.name),
            }
        }
    }

    /// Waits until the process has stopped itself with [`pause_self`].
    ///
    /// # Panics
    ///
    /// If the process has not stopped before the timeout `within` elapses.
    pub async fn wait_until_paused(&self, within: Duration) {
        let pid = Pid::from_child(&lock(&self.child));
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let is_paused = async || matches!(waitid(WaitId::Pid(pid), options), Ok(Some(_)));
        eventually(format!("{} stops itself", self.name), within, is_paused).await;
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Panics
    ///
    /// If the process has exited.
    pub fn resume(&self) {
        self.signal(&mut lock(&self.child), Signal::CONT);
    }

    /// Sends SIGTERM, as Kubernetes, systemd and `docker stop` do.
    ///
    /// # Panics
    ///
    /// If the process has exited.
    pub fn terminate(&self) {
        self.signal(&mut lock(&self.child), Signal::TERM);
    }

    /// Sends SIGKILL and reaps the process. Does nothing if it has already exited.
    pub fn kill(&self) {
        let mut child = lock(&self.child);
        // An error means that the process has already exited.
        child.kill().ok();
        child.wait().ok();
    }

    /// Returns the exit status, or `None` while the process is running.
    ///
    /// # Panics
    ///
    /// If the status cannot be read.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        lock(&self.child)
            .try_wait()
            .expect("failed to read the child's status")
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    ///
    /// If the process has not exited before the timeout `within` elapses.
    pub async fn wait(&self, within: Duration) -> ExitStatus {
        let deadline = Instant::now() + within;
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "{} did not exit within {within:?}; it printed {:#?}",
                self.name,
                self.lines()
            );
            clock::sleep(Duration::from_millis(2)).await;
        }
    }

    fn signal(&self, child: &mut Child, signal: Signal) {
        // Never signal a process that has exited, because its id may have been reused.
        let ended = child.try_wait().expect("failed to read the child's status");
        assert!(
            ended.is_none(),
            "{} cannot be sent {signal:?}: it has exited",
            self.name
        );
        kill_process(Pid::from_child(child), signal)
            .unwrap_or_else(|error| panic!("{} could not be sent {signal:?}: {error}", self.name));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        // The reader thread is not joined, because a grandchild process may keep the stdout pipe
        // open and block the thread.
        drop(self.reader.take());
        // The child's last lines must arrive before the test ends. For the same reason as above,
        // this wait has a limit.
        if let Some(reader) = &self.error_reader {
            let deadline = Instant::now() + Duration::from_secs(1);
            while !reader.is_finished() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
}
