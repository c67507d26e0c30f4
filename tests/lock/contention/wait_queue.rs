//! The wait queue in Redis. Each manager stands for one process.

mod carts;
mod cluster;
mod expiry;
mod faults;
mod foreign_data;
mod free_window;
mod modes;
mod overdue;
mod releasing;
mod script;
mod turns;

use std::cell::Cell;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::events;
use tests::history::History;
use tests::locks::hold;
use tests::managers::patient;
use tests::monitor::{Executed, Monitor};
use tests::proxy::{Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;

use crate::waiting::slow_clock::{BEFORE_FALLBACK_POLL, SlowClock};

const KEY: &str = "lock:order:1";
const TTL: Duration = Duration::from_secs(30);
const QUEUE: &str = "queue:{lock:order:1}";
/// The response timeout for managers that must detect an unresponsive connection. A manager retries
/// on another connection after a third of this timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a process may pass a lock among callers that have only begun to wait.
const LONGEST_TURN: Duration = Duration::from_millis(120);
/// The interval at which a busy lock is left free for clients that do not queue.
const FREE_WINDOW_INTERVAL_MS: u128 = 173;

type Waiter = JoinHandle<Result<LockGuard, LockError>>;

fn spawn_waiter(locks: &LockManager) -> Waiter {
    tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    )
}

/// Managers on one server, each behind a separate proxy.
struct Processes<const N: usize> {
    server: RedisServer,
    proxies: [Proxy; N],
    locks: Vec<LockManager>,
}

impl<const N: usize> Processes<N> {
    async fn start() -> Self {
        Self::with_timeout(RESPONSE_TIMEOUT).await
    }

    /// Starts managers that do not time out while a proxy holds a reply back.
    async fn patient() -> Self {
        Self::with_timeout(PATIENCE * 6).await
    }

    async fn with_timeout(timeout: Duration) -> Self {
        let server = RedisServer::start().await;
        let proxies = [(); N].map(|()| Proxy::start(server.port()));
        let mut locks = Vec::new();
        for proxy in &proxies {
            let builder = LockManager::builder()
                .connect_timeout(PATIENCE)
                .response_timeout(timeout);
            locks.push(builder.connect(&proxy.url()).await.unwrap());
        }
        Self {
            server,
            proxies,
            locks,
        }
    }

    /// Acquires the lock in the first process.
    async fn held(&self) -> LockGuard {
        hold(self.locks[0].lock("order:1", TTL)).await
    }

    /// Spawns a waiter on the manager with index `process`, and waits until it has joined the
    /// queue.
    async fn waiter(&self, process: usize) -> Waiter {
        let before: i64 = self.server.call(&["LLEN", QUEUE]).await;
        let waiter = spawn_waiter(&self.locks[process]);
        self.queued(before + 1).await;
        waiter
    }

    /// Waits until the queue in Redis has exactly `processes` entries.
    async fn queued(&self, processes: i64) {
        eventually("the queue has the expected length", PATIENCE, async || {
            self.server.call::<i64>(&["LLEN", QUEUE]).await == processes
        })
        .await;
    }

    /// Waits until `process` has received every notification that Redis has sent to it so far. It
    /// makes a round trip on an unrelated key, whose reply arrives after those notifications.
    async fn receive_notifications(&self, process: usize) {
        let other = hold(self.locks[process].lock("another", TTL)).await;
        release(other).await;
    }

    /// Returns how many queue scripts each process has sent since the previous call of this method.
    /// Lease extensions, which a busy machine may cause, are not counted.
    fn take_script_counts(&self) -> [usize; N] {
        let count = |proxy: &Proxy| {
            let sent = proxy.take_commands();
            sent.iter()
                .filter(|command| command.is_script_on(QUEUE))
                .count()
        };
        self.proxies.each_ref().map(count)
    }

    async fn assert_holder(&self, guard: &LockGuard) {
        assert_eq!(self.server.get(KEY).await.as_deref(), Some(guard.token()));
    }

    /// Waits until the server has no keys.
    async fn wait_until_empty(&self) {
        eventually("all keys are deleted", PATIENCE, async || {
            self.server.keys("*").await.is_empty()
        })
        .await;
    }
}

async fn release(guard: LockGuard) {
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// The release reserves the lock for the waiter, which then claims the lock for a whole ttl with
/// one request and no new connection (guarantees 10 and 12).
#[tokio::test]
async fn handoff_costs_one_release_and_one_claim() {
    let two = Processes::<2>::patient().await;
    two.proxies[1].refuse_new_connections();
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    two.receive_notifications(0).await;
    two.take_script_counts();
    release(held).await;
    let guard = waiter.await.unwrap().unwrap();
    assert!(guard.remaining() > TTL / 2 && two.server.pttl(KEY).await > 15_000);
    two.assert_holder(&guard).await;
    assert_eq!(two.take_script_counts(), [1, 1]);
    two.proxies[1].accept_new_connections();
    release(guard).await;
    two.wait_until_empty().await;
}

/// Guarantee 10: processes are served in round-robin order, however many waiters each has. Each
/// body outlasts its process's turn.
#[tokio::test]
async fn processes_are_served_in_round_robin_order() {
    let three = Processes::<3>::start().await;
    let held = three.held().await;
    let mut callers = tokio::task::JoinSet::new();
    for (process, waiters) in [(0, 3), (1, 1), (2, 8)] {
        for waiter in 0..waiters {
            let pending = if process > 0 && waiter == 0 {
                three.waiter(process).await
            } else {
                spawn_waiter(&three.locks[process])
            };
            callers.spawn(async move { (process, pending.await.unwrap().unwrap()) });
        }
    }
    tokio::task::yield_now().await;
    three.receive_notifications(0).await;
    three.take_script_counts();
    let began = Instant::now();
    release(held).await;
    let mut order = Vec::new();
    while let Some(taken) = callers.join_next().await {
        let (process, guard) = taken.unwrap();
        three.assert_holder(&guard).await;
        order.push(process);
        tokio::time::sleep(LONGEST_TURN).await;
        release(guard).await;
    }
    assert_eq!(order, [1, 2, 0, 2, 0, 2, 0, 2, 2, 2, 2, 2]);
    let scripts: usize = three.take_script_counts().iter().sum();
    // Six times per second, a release skips the hand-off so that clients that do not queue can
    // acquire the lock. The waiters then retry, so the limit allows for those extra scripts.
    let left_free =
        usize::try_from(began.elapsed().as_millis() / FREE_WINDOW_INTERVAL_MS).unwrap() + 1;
    assert!(
        scripts <= order.len() * 5 / 2 + left_free * 3,
        "{scripts} commands for {} acquisitions",
        order.len()
    );
    three.wait_until_empty().await;
}

/// Guarantee 10: a process serves its own callers first until its turn has elapsed.
#[tokio::test]
async fn process_hands_off_among_its_callers_during_its_turn() {
    const CALLERS: usize = 30;
    let two = Processes::<2>::patient().await;
    let held = two.held().await;
    let mut callers = tokio::task::JoinSet::new();
    for process in [0, 1].repeat(CALLERS) {
        let acquire = two.locks[process]
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release);
        callers.spawn(async move { (process, acquire.await.unwrap()) });
    }
    two.queued(1).await;
    two.receive_notifications(0).await;
    let _clock = SlowClock::start();
    release(held).await;
    let mut turns = Vec::new();
    while let Some(taken) = callers.join_next().await {
        let (process, guard) = taken.unwrap();
        turns.push(process);
        release(guard).await;
    }
    turns.dedup();
    assert!(turns.len() <= CALLERS, "{} turns", turns.len());
}

/// A waiter whose claim does not reach Redis does not start its body (guarantee 12).
#[tokio::test]
async fn waiter_does_not_get_the_lock_until_it_claims_its_reservation() {
    let two = Processes::<2>::patient().await;
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    two.receive_notifications(0).await;
    two.proxies[1].take_commands();
    two.proxies[1].requests(Flow::Hold);
    release(held).await;
    two.proxies[1]
        .wait_for_where(|command| command.is_script_on(QUEUE))
        .await;
    eventually("the reservation expires", PATIENCE, async || {
        !two.server.exists(KEY).await
    })
    .await;
    let other = two.held().await;
    two.proxies[1].pass();
    two.queued(1).await;
    assert!(!waiter.is_finished(), "a late claim is an ordinary attempt");
    release(other).await;
    release(waiter.await.unwrap().unwrap()).await;
    two.wait_until_empty().await;
}

/// A stalled waiter delays the others by at most 1 s (guarantee 10).
#[tokio::test]
async fn reservation_lasts_at_most_a_second() {
    let two = Processes::<2>::patient().await;
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    two.receive_notifications(0).await;
    two.proxies[1].requests(Flow::Hold);
    let monitor = Monitor::attach(&two.server);
    release(held).await;
    let seen = monitor.settled().await;
    let reserves = |command: &&Executed| command.is("SET") && command.args[1] == KEY;
    assert_eq!(seen.iter().find(reserves).unwrap().args[3..], ["PX", "900"]);
    two.proxies[1].pass();
    waiter.await.unwrap().unwrap().release().await;
}

/// Covers guarantee 3 (no orphaned locks).
#[tokio::test]
async fn cancelled_or_timed_out_waiter_leaves_the_queue() {
    let two = Processes::<2>::start().await;
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    two.queued(0).await;
    let short = two.locks[1]
        .lock("order:1", TTL)
        .wait(Duration::from_millis(50));
    assert!(short.acquire(OnDrop::Release).await.unwrap_err().is_busy());
    two.queued(0).await;
    release(held).await;
    two.wait_until_empty().await;
}

/// Guarantee 10: the next caller of a process takes over the queue position of a cancelled caller.
#[tokio::test]
async fn next_caller_inherits_the_queue_position() {
    let three = Processes::<3>::patient().await;
    let held = three.held().await;
    let first = three.waiter(1).await;
    let second = spawn_waiter(&three.locks[1]);
    let other = three.waiter(2).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    three.receive_notifications(0).await;
    release(held).await;
    let guard = second.await.unwrap().unwrap();
    assert!(!other.is_finished());
    release(guard).await;
    release(other.await.unwrap().unwrap()).await;
    three.wait_until_empty().await;
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn shutdown_removes_the_queue_entry() {
    let three = Processes::<3>::start().await;
    let held = three.held().await;
    let waiter = three.waiter(1).await;
    let next = three.waiter(2).await;
    three.locks[1].shutdown(PATIENCE).await.unwrap();
    assert!(waiter.await.unwrap().unwrap_err().is_unavailable());
    three.queued(1).await;
    release(held).await;
    release(next.await.unwrap().unwrap()).await;
    three.wait_until_empty().await;
}

/// A client that does not know the queue, such as one in another language, acquires the lock
/// between hand-offs (guarantee 10).
#[tokio::test]
async fn client_that_does_not_queue_is_not_starved() {
    let two = Processes::<2>::start().await;
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
    let tasks: Vec<_> = (0..4)
        .map(|n| {
            let locks = two.locks[n % 2].clone();
            let stop = std::sync::Arc::clone(&stop);
            let mut started = Some(started.clone());
            tokio::spawn(async move {
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    let guard = hold(locks.lock("order:1", TTL).wait(PATIENCE)).await;
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    guard.release().await;
                    if let Some(started) = started.take() {
                        started.send(()).unwrap();
                    }
                }
            })
        })
        .collect();
    // The client would find the lock free if it started first.
    drop(started);
    for _ in &tasks {
        has_started.recv().await.unwrap();
    }
    let mut tries = 0;
    for _ in 0..5 {
        loop {
            tries += 1;
            // After about 30 of the client's attempts, a release skips the hand-off and leaves the
            // lock free. On a busy machine, the client may miss some of those gaps.
            assert!(tries < 5 * 300, "the client is starved");
            let taken: Option<String> = two
                .server
                .call(&["SET", KEY, "an outsider", "NX", "PX", "30000"])
                .await;
            if taken.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
        assert!(two.server.del(KEY).await);
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    two.wait_until_empty().await;
}

/// A release also adds the next waiter of the same process to the queue in Redis. That waiter is
/// notified of its reservation even if the tokio runtime that sent the release never runs again
/// (guarantee 9).
#[tokio::test]
async fn waiter_is_notified_even_if_the_runtime_that_released_the_lock_stalls() {
    let processes = Processes::<2>::patient().await;
    let [ours, others] = &processes.locks[..] else {
        unreachable!()
    };
    let taken = ours
        .lock("order:1", TTL)
        .wait(PATIENCE)
        .acquire(OnDrop::Release);
    let held = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let guard = runtime.block_on(taken).unwrap();
        (runtime, guard)
    });
    let (runtime, guard) = held.await.unwrap();
    // That runtime may read an invalidation together with its last reply, which would wake the
    // waiter by chance. So Redis does not track the keys of its connection.
    let proxy = &processes.proxies[0];
    let stalling = proxy.wait_for("SET").await.connection;
    proxy.every_where(
        move |command| {
            command.connection == stalling && command.words().contains(&"TRACKING".into())
        },
        Fault::Reply(b"+OK\r\n".into()),
    );
    let other = spawn_waiter(others);
    processes.queued(1).await;
    let next = spawn_waiter(ours);
    eventually("the caller is waiting", PATIENCE, async || {
        !ours.snapshot().waiting.is_empty()
    })
    .await;
    let released = tokio::task::spawn_blocking(move || {
        runtime.block_on(guard.release());
        runtime
    });
    let runtime = released.await.unwrap();
    let guard = other.await.unwrap().unwrap();
    processes.queued(1).await;
    let clock = SlowClock::start();
    release(guard).await;
    release(
        clock
            .within(BEFORE_FALLBACK_POLL, next)
            .await
            .unwrap()
            .unwrap(),
    )
    .await;
    runtime.shutdown_background();
}

/// A waiter does not retry after every change of the key, but is served after the last one
/// (guarantee 5).
#[tokio::test]
async fn retries_after_key_changes_are_rate_limited() {
    let two = Processes::<2>::start().await;
    two.server.set_px(KEY, "someone else", 60_000).await;
    let waiter = two.waiter(1).await;
    two.proxies[1].take_commands();
    let began = std::time::Instant::now();
    let mut changes = 0;
    while began.elapsed() < Duration::from_secs(2) {
        two.server.set_px(KEY, "someone else", 60_000).await;
        changes += 1;
    }
    let sent = two.proxies[1]
        .take_commands()
        .iter()
        .filter(|command| command.is_script_on(KEY))
        .count();
    let seconds = began.elapsed().as_secs_f64();
    println!("{sent} commands for {changes} changes in {seconds} s");
    assert!(
        f64::from(u32::try_from(sent).unwrap()) <= 20.0 * seconds + 2.0,
        "{sent} commands in {seconds} s"
    );
    assert!(two.server.del(KEY).await);
    release(waiter.await.unwrap().unwrap()).await;
    two.wait_until_empty().await;
}

/// The waiter continues without the queue, and logs the missing permission once (guarantee 9).
#[tokio::test]
async fn waiter_waits_without_the_queue_if_acl_denies_it() {
    let (recorder, _guard) = events::Recorder::install();
    for (n, rights) in ["resetchannels", "allchannels"].into_iter().enumerate() {
        let server = RedisServer::start().await;
        let acl_user = [
            "ACL", "SETUSER", "svc", "on", ">pw", "~lock:*", "+@all", rights,
        ];
        let _: String = server.call(&acl_user).await;
        let url = server.url_with("svc", "pw");
        let one = patient().connect(&url).await.unwrap();
        let other = patient().connect(&url).await.unwrap();
        let held = hold(one.lock("order:1", TTL)).await;
        let waiters = [spawn_waiter(&other), spawn_waiter(&other)];
        let is_warning = |event: &&events::Event| event.field("outcome") == "no_turns";
        eventually("the warning is logged", PATIENCE, async || {
            recorder.events().iter().filter(is_warning).count() > n
        })
        .await;
        let warnings = recorder.events();
        assert!(
            warnings
                .iter()
                .filter(is_warning)
                .all(|warning| warning.message.contains("ACL SETUSER")),
            "{warnings:?}"
        );
        release(held).await;
        for waiter in waiters {
            release(waiter.await.unwrap().unwrap()).await;
        }
    }
    let warnings = recorder
        .events()
        .iter()
        .filter(|event| event.field("outcome") == "no_turns")
        .count();
    assert_eq!(warnings, 2, "once for each manager that waited");
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn every_key_always_has_an_expiry() {
    // The script returns the number of keys. If a key has no expiry, the script returns the key's
    // name instead, which fails the test because it does not parse as an integer.
    const COUNT_KEYS: &str = "local keys = redis.call('KEYS', '*') for _, key in ipairs(keys) do \
                           if redis.call('PTTL', key) < 0 then return key end end return #keys";
    let two = Processes::<2>::start().await;
    let count_keys = async || two.server.call::<i64>(&["EVAL", COUNT_KEYS, "0"]).await;
    let held = two.held().await;
    let waiter = two.waiter(1).await;
    assert_eq!(count_keys().await, 2, "the lock and its queue exist");
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;

    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..4 {
        let locks = two.locks[n % 2].clone();
        tasks.spawn(async move {
            for _ in 0..50 {
                release(hold(locks.lock("order:1", TTL).wait(PATIENCE)).await).await;
            }
        });
    }
    while !tasks.is_empty() {
        count_keys().await;
        while let Some(task) = tasks.try_join_next() {
            task.unwrap();
        }
    }
    two.wait_until_empty().await;
}

/// A value that another client stored in the lock key may be of any size, so the queue script does
/// not send it with `PUBLISH` (guarantee 5).
#[tokio::test]
async fn long_key_value_from_another_client_is_not_published() {
    let two = Processes::<2>::start().await;
    let value = format!(
        "{}00000000-0000-4000-8000-000000000000",
        "x".repeat(1 << 20)
    );
    two.server.set_px(KEY, &value, 60_000).await;
    let monitor = Monitor::attach(&two.server);
    let waiter = two.waiter(1).await;
    assert!(
        monitor
            .settled()
            .await
            .iter()
            .all(|command| !command.is("PUBLISH"))
    );
    two.server.del(KEY).await;
    release(waiter.await.unwrap().unwrap()).await;
    two.wait_until_empty().await;
}

/// A release skips the hand-off and leaves the lock free at most six times per second, even if the
/// processes also wait for a lock that another client holds (guarantee 10).
#[tokio::test]
async fn waiting_for_an_outside_clients_lock_does_not_slow_handoffs_of_another_lock() {
    let two = Processes::<2>::patient().await;
    two.server
        .set_px("lock:shared", "an outsider", 600_000)
        .await;
    let monitor = Monitor::attach(&two.server);
    let began = Instant::now();
    let mut guard = two.held().await;
    let mut holds = 0;
    while began.elapsed() < Duration::from_secs(2) {
        let refused = two.locks[holds % 2]
            .lock("shared", TTL)
            .wait(Duration::from_millis(15))
            .acquire(OnDrop::Release);
        assert!(refused.await.unwrap_err().is_busy());
        holds += 1;
        let waiter = two.waiter(holds % 2).await;
        two.receive_notifications((holds + 1) % 2).await;
        release(guard).await;
        guard = waiter.await.unwrap().unwrap();
    }
    let sent = monitor.settled().await;
    let left_free = sent
        .iter()
        .filter(|command| command.is("PUBLISH") && command.args[2].starts_with("free "))
        .count();
    let most = usize::try_from(began.elapsed().as_millis() / FREE_WINDOW_INTERVAL_MS).unwrap() + 1;
    assert!(
        left_free <= most,
        "the lock was left free after {left_free} of {holds} releases"
    );
}

/// A key is retained even if another process is queued for it (guarantee 1).
#[tokio::test]
async fn retained_key_is_not_handed_off() {
    let two = Processes::<2>::patient().await;
    let held = hold(two.locks[0].lock("order:1", TTL * 2).hold_at_least(TTL)).await;
    let token = held.token().to_owned();
    let waiter = two.waiter(1).await;
    two.receive_notifications(0).await;
    release(held).await;
    two.receive_notifications(1).await;
    assert_eq!(two.server.get(KEY).await, Some(token + " kept"));
    assert!(!waiter.is_finished());
    two.server.call::<()>(&["PEXPIRE", KEY, "1"]).await;
    release(waiter.await.unwrap().unwrap()).await;
    two.wait_until_empty().await;
}

/// The ACL lets two processes use the queue, but not the third. All three still exclude each other
/// and make progress (guarantees 1 and 10).
#[tokio::test]
async fn processes_with_and_without_queue_permissions_exclude_each_other() {
    let Processes {
        server,
        proxies: _proxies,
        mut locks,
    } = Processes::<2>::patient().await;
    server
        .call::<()>(&[
            "ACL",
            "SETUSER",
            "old",
            "on",
            ">pw",
            "~lock:*",
            "+@all",
            "resetchannels",
        ])
        .await;
    locks.push(
        patient()
            .connect(&server.url_with("old", "pw"))
            .await
            .unwrap(),
    );
    let history = History::new();
    let holds = [const { Cell::new(0) }; 3];
    let work = async |process: usize| {
        while holds.iter().any(|holds| holds.get() < 20) {
            let guard = hold(locks[process].lock("order:1", TTL).wait(TTL)).await;
            let section =
                history.enter(KEY, Instant::now() + guard.remaining(), guard.token(), None);
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(section);
            guard.release().await;
            holds[process].update(|holds| holds + 1);
        }
    };
    tokio::join!(work(0), work(1), work(2));
    history.assert_clean();
}

/// The warning names the feature that the server lacks (guarantee 9).
#[tokio::test]
async fn server_without_resp3_or_client_tracking_causes_one_warning() {
    for (command, reason) in [("HELLO", "RESP3"), ("CLIENT", "CLIENT TRACKING")] {
        let (recorder, _guard) = events::Recorder::install();
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        proxy.every(
            command,
            Fault::error(&format!("ERR unknown command '{command}'")),
        );
        server.set_px(KEY, "someone else", 60_000).await;
        let waiter = spawn_waiter(&patient().connect(&proxy.url()).await.unwrap());
        let warnings = || {
            recorder
                .events()
                .into_iter()
                .filter(|event| event.field("outcome") == "no_turns")
        };
        eventually("the warning is logged", PATIENCE, async || {
            warnings().count() > 0
        })
        .await;
        server.del(KEY).await;
        release(waiter.await.unwrap().unwrap()).await;
        let warnings: Vec<_> = warnings().collect();
        assert!(
            warnings.len() == 1 && warnings[0].field("error").contains(reason),
            "{warnings:?}"
        );
    }
}

/// A hand-off between callers in one process costs one command, even if the ACL denies `GETEX`
/// (guarantee 10).
#[tokio::test]
async fn local_handoff_works_with_and_without_getex() {
    const CALLERS: usize = 50;
    for right in ["+getex", "-getex"] {
        let one = Processes::<1>::patient().await;
        one.server
            .call::<()>(&["ACL", "SETUSER", "default", right])
            .await;
        let mut guard = one.held().await;
        let waiters: Vec<_> = (0..CALLERS).map(|_| spawn_waiter(&one.locks[0])).collect();
        one.receive_notifications(0).await;
        one.proxies[0].take_commands();
        for waiter in waiters {
            release(guard).await;
            guard = waiter.await.unwrap().unwrap();
            one.assert_holder(&guard).await;
        }
        let sent = one.proxies[0].take_commands().len();
        assert!(sent < CALLERS * 2, "{sent} commands with {right}");
    }
}

/// A waiter still acquires the lock if the reply to `CLIENT TRACKING` never arrives (guarantee 5).
#[tokio::test]
async fn unanswered_client_tracking_does_not_block_the_waiter() {
    let one = Processes::<1>::start().await;
    one.proxies[0].next("SET", Fault::Reply(b"_\r\n".to_vec()));
    one.proxies[0].next_where(
        |command| command.words().contains(&"TRACKING".into()),
        Fault::HoldReply,
    );
    // The reply is never delivered. The test's time limit is shorter than both `wait` and the
    // connect timeout, so neither of them can unblock the waiter.
    let acquire = one.locks[0]
        .lock("order:1", TTL)
        .wait(TTL * 20)
        .acquire(OnDrop::Release);
    let result = tokio::time::timeout(PATIENCE * 9 / 10, acquire).await;
    let _guard = result
        .expect("the waiter continues without the reply to CLIENT TRACKING")
        .unwrap();
}

/// The first waiter joins the queue in Redis even if the reply to `CLIENT TRACKING` is slow, as it
/// is from a distant server (guarantee 10).
#[tokio::test]
async fn first_waiter_joins_the_queue_despite_a_slow_client_tracking_reply() {
    let one = Processes::<1>::patient().await;
    one.server.set_px(KEY, "an outsider", 60_000).await;
    let slow = Fault::DelayReply(Duration::from_millis(300));
    one.proxies[0].next_where(|command| command.words().contains(&"TRACKING".into()), slow);
    let _waiter = spawn_waiter(&one.locks[0]);
    let first = one.proxies[0]
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    assert!(first.is_script_on(QUEUE), "{:?}", first.words());
}

/// A key with unbalanced braces has no wait queue in a Cluster, because the queue could not be in
/// the key's slot. A single server has no slots, so the key has a queue there (guarantee 10).
#[tokio::test]
async fn key_with_unbalanced_braces_has_a_wait_queue_on_a_single_server() {
    let two = Processes::<2>::patient().await;
    let take = |process: usize| {
        two.locks[process]
            .lock("x}y", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release)
    };
    let held = take(0).await.unwrap();
    let waiter = tokio::spawn(take(1));
    eventually("the waiter is queued", PATIENCE, async || {
        !two.server.keys("queue:*").await.is_empty()
    })
    .await;
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
}
