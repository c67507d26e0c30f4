//! A process passes a lock among its own callers for one turn, and then to the next process
//! (guarantee 10).
//!
//! The length of most turns depends on the server's clock, so these tests use callers that have used
//! a quarter of their `wait`. The runtime's unit tests have the other lengths.

mod interruptions;

use lock_runtime::{Key, LockRequest};
use tests::locks::freeze_clock;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::advance;

use super::*;

const CALLERS: usize = 6;
/// The `wait` of the first process.
const WAIT: Duration = Duration::from_secs(20);
/// Four such bodies start within the longest turn, and one within a turn of 120 ms.
const BODY: Duration = Duration::from_millis(300);
const SHORT_WAIT: Duration = Duration::from_millis(999);

/// How the callers of the first process pass the lock on.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    HandOff,
    Fenced,
    DroppedGuard,
    Cart,
    DroppedCart,
}

impl Path {
    const ALL: [Self; 5] = [
        Self::HandOff,
        Self::Fenced,
        Self::DroppedGuard,
        Self::Cart,
        Self::DroppedCart,
    ];

    fn request(self, locks: &LockManager, caller: usize) -> LockRequest {
        match self {
            Self::HandOff | Self::DroppedGuard => locks.lock("order:1", TTL),
            Self::Fenced => locks.lock("order:1", TTL).fenced(),
            Self::Cart | Self::DroppedCart => locks.lock_all(
                ["order:1".to_owned(), format!("stock:{caller}")].map(Key::verbatim),
                TTL,
            ),
        }
    }

    async fn end(self, guard: LockGuard) {
        if !matches!(self, Self::DroppedGuard | Self::DroppedCart) {
            release(guard).await;
        }
    }
}

/// Three processes on a frozen clock. The first has a backlog.
struct Backlog {
    all: Processes<3>,
    path: Path,
    /// Each returns its process and its guard.
    callers: JoinSet<(usize, LockGuard)>,
    /// In the order of the calls.
    handles: Vec<AbortHandle>,
    _frozen: std::sync::mpsc::Sender<()>,
}

impl Backlog {
    /// Also returns the guard that has begun the turn. The second process then waits with slack.
    async fn start(path: Path) -> (Self, LockGuard) {
        let all = Processes::patient().await;
        all.server.load_scripts().await;
        let held = path.request(&all.locks[0], 0).acquire(OnDrop::Release);
        let held = held.await.unwrap();
        let mut backlog = Self {
            all,
            path,
            callers: JoinSet::new(),
            handles: Vec::new(),
            _frozen: freeze_clock(),
        };
        for caller in 1..=CALLERS {
            backlog.call(0, path.request(&backlog.all.locks[0], caller).wait(WAIT));
        }
        backlog.pass(WAIT / 4 + BODY).await;
        release(held).await;
        let (_, first) = backlog.next().await;
        backlog.join(1, WAIT * 3).await;
        (backlog, first)
    }

    fn call(&mut self, process: usize, request: LockRequest) {
        let acquire = request.acquire(OnDrop::Release);
        let call = async move { (process, acquire.await.unwrap()) };
        self.handles.push(self.callers.spawn(call));
    }

    /// Adds a caller to another process, and waits until Redis has its request.
    async fn join(&mut self, process: usize, wait: Duration) {
        self.call(
            process,
            self.all.locks[process].lock("order:1", TTL).wait(wait),
        );
        self.all.queued(process.try_into().unwrap()).await;
        self.all.receive_notifications(process).await;
    }

    /// Lets this time pass, and every process react to it.
    async fn pass(&self, time: Duration) {
        for time in [Duration::ZERO, time] {
            advance(time).await;
            for process in [1, 2, 0] {
                self.all.receive_notifications(process).await;
            }
        }
    }

    /// Returns the next caller that gets the lock. Time passes only if nothing else happens, as in a
    /// free window.
    async fn next(&mut self) -> (usize, LockGuard) {
        loop {
            let next = tests::clock::timeout(Duration::from_millis(200), self.callers.join_next());
            if let Some(next) = next.await {
                return next.expect("a caller waits").unwrap();
            }
            advance(Duration::from_millis(5)).await;
        }
    }

    /// Returns how many bodies the first process runs, from that of `guard` on, before the second
    /// process gets the lock.
    async fn bodies_in_the_turn(mut self, mut guard: LockGuard) -> usize {
        for bodies in 1..=CALLERS {
            self.all.assert_holder(&guard).await;
            let fence = guard.fence();
            self.pass(BODY).await;
            self.path.end(guard).await;
            let process;
            (process, guard) = self.next().await;
            if process != 0 {
                assert_eq!(process, 1, "{:?}", self.path);
                return bodies;
            }
            // Guarantee 15.
            assert!(fence.is_none() || guard.fence() > fence);
            assert!(self.all.server.pttl(KEY).await > 15_000);
        }
        panic!("the turn does not end with {:?}", self.path);
    }
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// Runs a test for each path. Each gets its own runtime, because it freezes the clock.
fn on_paths(paths: &[Path], test: impl AsyncFn(Path)) {
    for path in paths {
        runtime().block_on(test(*path));
    }
}

#[test]
fn turn_lasts_a_second_through_every_kind_of_release() {
    on_paths(&Path::ALL, async |path| {
        let (backlog, guard) = Backlog::start(path).await;
        assert_eq!(backlog.bodies_in_the_turn(guard).await, 4, "{path:?}");
    });
}

/// The waiter is second in the queue, so it has no other reason to send a request.
#[test]
fn turn_ends_when_a_waiter_has_used_half_of_its_wait() {
    on_paths(&Path::ALL, async |path| {
        let (mut backlog, guard) = Backlog::start(path).await;
        backlog.join(2, Duration::from_secs(1)).await;
        assert_eq!(backlog.bodies_in_the_turn(guard).await, 2, "{path:?}");
    });
}

#[tokio::test]
async fn turn_ends_for_a_short_wait_behind_a_patient_caller_of_its_process() {
    let (mut backlog, guard) = Backlog::start(Path::HandOff).await;
    backlog.join(2, WAIT * 3).await;
    backlog.join(2, SHORT_WAIT).await;
    assert_eq!(backlog.bodies_in_the_turn(guard).await, 1);
}

/// The notice names the old token. Its sender is second in the queue, so it does not repeat it.
#[test]
fn notice_that_crosses_a_release_ends_the_turn() {
    on_paths(&Path::ALL, async |path| {
        let (mut backlog, guard) = Backlog::start(path).await;
        backlog.pass(Duration::ZERO).await;
        backlog.all.proxies[0].take_commands();
        backlog.all.proxies[0].requests(Flow::Hold);
        let ending = tokio::spawn(path.end(guard));
        backlog.all.proxies[0]
            .wait_for_where(|command| command.is_script_on(KEY))
            .await;
        backlog.join(2, SHORT_WAIT).await;
        backlog.all.proxies[0].pass();
        ending.await.unwrap();
        let (process, guard) = backlog.next().await;
        assert_eq!(process, 0, "{path:?}");
        assert_eq!(backlog.bodies_in_the_turn(guard).await, 1, "{path:?}");
    });
}
