//! Reports the first lost lock that no logger records on standard error.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;
use std::{fmt, thread};

use crate::types::request::LockSpec;

const WRITE_TIMEOUT: Duration = Duration::from_millis(250);

static IS_REPORTED: AtomicBool = AtomicBool::new(false);

/// Text in the warning about a loss, which notices whether a logger formats it.
///
/// `tracing::enabled!` cannot tell, because it considers neither the `log` bridge nor the decision
/// of a per-layer filter.
pub(super) struct LossText {
    text: &'static str,
    is_recorded: Cell<bool>,
}

impl LossText {
    pub(super) fn new(text: &'static str) -> Self {
        Self {
            text,
            is_recorded: Cell::new(false),
        }
    }

    /// Call this after the event. The line has no key, because a key can contain a customer's data.
    pub(super) fn report_unless_recorded(&self, lease: &LockSpec) {
        if self.is_recorded.get() || !lease.is_remote || IS_REPORTED.swap(true, Ordering::Relaxed) {
            return;
        }
        write_to_stderr(format!(
            "lock_runtime: {} lost its lock, so its work may have overlapped another holder's. No logger recorded the \
             warning: install a `tracing` subscriber, or add `lock_runtime=warn` to its filter. This is printed only once.\n",
            lease.site.function()
        ));
    }
}

impl fmt::Display for LossText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.is_recorded.set(true);
        f.write_str(self.text)
    }
}

/// Uses a separate thread, because the caller may be a thread of a runtime, and standard error may
/// be locked or a full pipe. The caller waits briefly, because the process may be about to abort.
fn write_to_stderr(line: String) {
    let (sender, written) = mpsc::channel();
    let write = move || sender.send(io::stderr().write_all(line.as_bytes()));
    if thread::Builder::new().spawn(write).is_ok() {
        written.recv_timeout(WRITE_TIMEOUT).ok();
    }
}
