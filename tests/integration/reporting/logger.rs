//! The README's logger, with an output that a test can read, block and slow down.

use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tests::process::is_alone;
use tests::{PATIENCE, eventually};
use tracing::Level;

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());
static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
static BLOCKED_WRITES: AtomicUsize = AtomicUsize::new(0);
static DELAY: Mutex<Duration> = Mutex::new(Duration::ZERO);

/// Delays every thread except this one.
struct Output(ThreadId);

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if thread::current().id() != self.0 {
            if IS_BLOCKED.load(Ordering::SeqCst) {
                BLOCKED_WRITES.fetch_add(1, Ordering::SeqCst);
            }
            while IS_BLOCKED.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(2));
            }
            let delay = *DELAY.lock().unwrap();
            thread::sleep(delay);
        }
        let text = String::from_utf8_lossy(line).into_owned();
        if text.contains("WARN") {
            io::stdout().write_all(line)?;
        }
        LINES.lock().unwrap().push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs the logger for the process. It also prints warnings, and never delays the calling thread.
pub(super) fn install(level: Level) {
    assert!(is_alone(), "the test must run in a separate process");
    let test = thread::current().id();
    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_ansi(false)
        .with_thread_names(true)
        .with_writer(move || Output(test))
        .init();
}

pub(super) fn set_blocked(is_blocked: bool) {
    IS_BLOCKED.store(is_blocked, Ordering::SeqCst);
}

/// Makes each line take this long.
pub(super) fn set_delay(delay: Duration) {
    *DELAY.lock().unwrap() = delay;
}

pub(super) async fn wait_for_a_blocked_write() {
    eventually("a thread is blocked", PATIENCE, async || {
        BLOCKED_WRITES.load(Ordering::SeqCst) > 0
    })
    .await;
}

/// Returns the lines that contain `text`.
pub(super) fn lines_with(text: &str) -> Vec<String> {
    let lines = LINES.lock().unwrap();
    let matching = lines.iter().filter(|line| line.contains(text));
    matching.cloned().collect()
}

pub(super) async fn wait_for(text: &str) -> String {
    eventually(format!("{text} is logged"), PATIENCE, async || {
        !lines_with(text).is_empty()
    })
    .await;
    lines_with(text).swap_remove(0)
}

/// Returns the field as the logger writes it.
pub(super) fn outcome(name: &str) -> String {
    format!("outcome=\"{name}\"")
}
