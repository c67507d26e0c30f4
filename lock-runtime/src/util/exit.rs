//! Lets background releases, cleanups and events finish when a program ends without `shutdown`.
//!
//! A process exits without waiting for the manager's thread. So the first such work registers a
//! handler with C's `atexit`, which runs after `main` has returned or panicked, while the other
//! threads still run. In a shared library, it runs when the library is unloaded.
//!
//! On Unix, a thread also waits for the work that it has started when it ends. So whoever joins it
//! finds its keys free, as the next `#[tokio::test]` expects. That alone is not enough, because a
//! process does not wait for it on Windows, on musl's main thread or on a thread that is never joined.
//!
//! Each wait lasts until at most 500 ms after the latest release or cleanup began, and includes their
//! events. If Redis is unresponsive, threads that end one after another can each wait that long, and so
//! can the process after them. So does a thread that leaves the reply to a current-thread runtime that
//! it no longer drives, such as a static or thread-local one. Awaiting the release there avoids that.
//!
//! The exit also waits for other events that the reporting thread has yet to log, but for at most
//! 50 ms. After a lost lease, that limit applies to all events, because the program may be exiting to
//! stop the work of that lease.
//!
//! The handler must not panic, which would abort the process. It must not take a lock either, which
//! a thread of the parent may have held during a fork. So it only polls atomics.

use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant, SystemTime};
use std::{process, thread};

const LIMIT: Duration = Duration::from_millis(500);
/// How long the exit waits for the logger, unless it was waiting for the event's release anyway.
const EVENT_LIMIT: Duration = Duration::from_millis(50);
const POLL: Duration = Duration::from_millis(1);

static OPEN: OpenWork = OpenWork::new();
static EVENTS: OpenEvents = OpenEvents::new();
static HAS_LOST_LEASE: AtomicBool = AtomicBool::new(false);
static IS_REGISTERED: AtomicBool = AtomicBool::new(false);

thread_local!(static STARTED_HERE: ThreadWork = ThreadWork(Arc::new(OpenWork::new())));

/// The work that one thread has started. Dropping it waits for that work.
struct ThreadWork(Arc<OpenWork>);

impl Drop for ThreadWork {
    fn drop(&mut self) {
        // Windows runs this under the loader lock, which blocks the start and end of other threads.
        if cfg!(unix) {
            self.0.wait(&self.0.reporting);
        }
    }
}

#[expect(unsafe_code, reason = "`atexit` accepts any function of this type")]
unsafe extern "C" {
    safe fn atexit(handler: extern "C" fn()) -> c_int;
}

/// Delays the exit of the process, and the end of the thread that created it, until it is dropped or
/// for at most [`LIMIT`].
///
/// A lost lease must not have one. A program may exit to stop the work of that lease, and other
/// threads continue that work while the exit waits.
pub(crate) struct ExitDelay {
    process: u32,
    /// `None` if the thread was already ending.
    thread: Option<Arc<OpenWork>>,
    stage: fn(&OpenWork) -> &Count,
}

impl ExitDelay {
    pub(crate) fn new() -> Self {
        register_handler();
        let delay = Self {
            process: process::id(),
            thread: STARTED_HERE.try_with(|work| Arc::clone(&work.0)).ok(),
            stage: |work| &work.running,
        };
        let now = unix_millis();
        delay.work().for_each(|work| work.add(delay.process, now));
        delay
    }

    /// Turns this into a delay for the events of its work, which has finished.
    pub(crate) fn for_report(self) -> Self {
        self.work().for_each(|it| it.reporting.add(self.process));
        Self {
            process: self.process,
            thread: self.thread.clone(),
            stage: |work| &work.reporting,
        }
    }

    fn work(&self) -> impl Iterator<Item = &OpenWork> {
        self.thread.as_deref().into_iter().chain([&OPEN])
    }
}

impl Drop for ExitDelay {
    fn drop(&mut self) {
        let counts = self.work().map(self.stage);
        counts.for_each(|count| count.remove(self.process));
    }
}

/// Delays the exit of the process until it is dropped, or for at most [`EVENT_LIMIT`].
pub(crate) struct EventDelay {
    process: u32,
}

impl Default for EventDelay {
    fn default() -> Self {
        register_handler();
        let process = process::id();
        EVENTS.add(process);
        Self { process }
    }
}

impl Drop for EventDelay {
    fn drop(&mut self) {
        EVENTS.queued.remove(self.process);
    }
}

/// From now on, no event delays the exit for longer than [`EVENT_LIMIT`].
pub(crate) fn on_lost_lease() {
    HAS_LOST_LEASE.store(true, SeqCst);
}

fn register_handler() {
    // The flag is set last, so that no thread or forked child relies on a registration that has not
    // happened. A race can only register the handler twice.
    if !IS_REGISTERED.load(SeqCst) && atexit(wait_for_open_work) == 0 {
        IS_REGISTERED.store(true, SeqCst);
    }
}

extern "C" fn wait_for_open_work() {
    OPEN.wait(&EVENTS.queued);
}

/// Blocks until the queued events are logged, or for at most [`EVENT_LIMIT`].
pub(crate) fn wait_for_events() {
    OpenWork::new().wait(&EVENTS.queued);
}

/// Reads the system clock, because an `Instant` does not fit into an atomic.
fn unix_millis() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// The [`ExitDelay`]s of one process or thread.
struct OpenWork {
    running: Count,
    /// Work that has finished, and whose events are queued.
    reporting: Count,
    /// When the latest work began, in Unix milliseconds.
    latest: AtomicU64,
}

impl OpenWork {
    const fn new() -> Self {
        Self {
            running: Count::new(),
            reporting: Count::new(),
            latest: AtomicU64::new(0),
        }
    }

    fn add(&self, process: u32, now: u64) {
        self.latest.store(now, SeqCst);
        self.running.add(process);
    }

    /// Also waits for `events`, while the logger has time left.
    fn wait(&self, events: &Count) {
        let (began, process) = (Instant::now(), process::id());
        // Other threads can keep adding work, and the system clock can jump.
        while began.elapsed() < LIMIT {
            let now = unix_millis();
            let awaits_logger = events.any(process) && EVENTS.has_time_left(now);
            if !awaits_logger && !self.is_worth_waiting_for(process, now) {
                return;
            }
            thread::sleep(POLL);
        }
    }

    /// Work that is older than [`LIMIT`] can last a whole ttl, because its server does not reply.
    fn is_worth_waiting_for(&self, process: u32, now: u64) -> bool {
        let is_reporting = || self.reporting.any(process) && !HAS_LOST_LEASE.load(SeqCst);
        (self.running.any(process) || is_reporting())
            && Duration::from_millis(now.saturating_sub(self.latest.load(SeqCst))) <= LIMIT
    }
}

/// The [`EventDelay`]s of the process.
struct OpenEvents {
    queued: Count,
    /// When the first wait for these events began, in Unix milliseconds, or zero. Threads that end
    /// one after another, and then the process, share one [`EVENT_LIMIT`].
    awaited_since: AtomicU64,
}

impl OpenEvents {
    const fn new() -> Self {
        Self {
            queued: Count::new(),
            awaited_since: AtomicU64::new(0),
        }
    }

    fn add(&self, process: u32) {
        if !self.queued.any(process) {
            self.awaited_since.store(0, SeqCst);
        }
        self.queued.add(process);
    }

    /// Returns `true` if another poll ends within the limit, which starts with the first call.
    fn has_time_left(&self, now: u64) -> bool {
        let started = self.awaited_since.compare_exchange(0, now, SeqCst, SeqCst);
        let since = started.err().unwrap_or(now);
        Duration::from_millis(now.abs_diff(since)) + POLL < EVENT_LIMIT
    }
}

/// The process id in the upper half, and its number of delays in the lower half. A forked child
/// replaces both atomically, because its parent's work never finishes there.
struct Count(AtomicU64);

impl Count {
    const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    fn add(&self, process: u32) {
        let add = |count| Some((u64::from(process) << 32) + share_of(process, count) + 1);
        self.0.try_update(SeqCst, SeqCst, add).ok();
    }

    fn remove(&self, process: u32) {
        let remove = |count| (share_of(process, count) > 0).then(|| count - 1);
        self.0.try_update(SeqCst, SeqCst, remove).ok();
    }

    fn any(&self, process: u32) -> bool {
        share_of(process, self.0.load(SeqCst)) > 0
    }
}

/// Returns the number of delays in a [`Count`] that belong to `process`.
fn share_of(process: u32, count: u64) -> u64 {
    if count >> 32 == u64::from(process) {
        count & u64::from(u32::MAX)
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: u32 = u32::MAX;
    const CHILD: u32 = 1;

    /// Guarantee 3.
    #[test]
    fn exit_waits_only_while_work_is_open_and_recent() {
        let work = OpenWork::new();
        assert!(!work.is_worth_waiting_for(PARENT, 0), "no work");

        work.add(PARENT, 1_000);
        work.add(PARENT, 2_000);
        assert!(work.is_worth_waiting_for(PARENT, 2_500));
        assert!(!work.is_worth_waiting_for(PARENT, 2_501), "too old");

        work.running.remove(PARENT);
        assert!(work.is_worth_waiting_for(PARENT, 2_000), "one is open");
        work.running.remove(PARENT);
        assert!(!work.is_worth_waiting_for(PARENT, 2_000), "none is open");
    }

    /// Guarantee 1.
    #[test]
    fn waits_for_a_blocked_logger_share_one_limit_of_50_ms() {
        let events = OpenEvents::new();
        events.add(PARENT);
        assert!(events.has_time_left(1_000) && events.has_time_left(1_048));
        events.add(PARENT);
        assert!(!events.has_time_left(1_049), "nothing has been logged");

        events.queued.remove(PARENT);
        events.queued.remove(PARENT);
        events.add(PARENT);
        assert!(events.has_time_left(2_000), "the logger has caught up");
    }

    /// Guarantee 3.
    #[test]
    fn forked_child_counts_only_its_own_work() {
        let work = OpenWork::new();
        work.add(PARENT, 0);
        work.add(PARENT, 0);
        assert!(!work.is_worth_waiting_for(CHILD, 0));

        work.add(CHILD, 0);
        work.running.remove(PARENT);
        assert!(work.is_worth_waiting_for(CHILD, 0));
        work.running.remove(CHILD);
        assert!(!work.is_worth_waiting_for(CHILD, 0));
    }
}
