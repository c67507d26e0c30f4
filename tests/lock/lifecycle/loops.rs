//! A loop around a call leaves room for other work, even if the call needs no I/O (guarantee 8).

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{Either, LocalBoxFuture, join_all, select};
use lock_runtime::{Key, LockError, LockManager, OnDrop, redis_lock};
use tests::locks::TTL;
use tests::locks::hold;
use tests::managers::{both, patient, patient_behind_a_proxy};
use tests::poll::count_polls;
use tests::quorum::QuorumSet;
use tokio::task::{coop, yield_now};

/// A loop that has made this many calls has starved the other work, which needs a tenth of them.
const MOST_CALLS: usize = 10_000;

/// A name, and one call that asserts how it ends.
type Path<'a> = (&'static str, Box<dyn Fn() -> LocalBoxFuture<'a, ()> + 'a>);

fn path<'a>(name: &'static str, call: impl Fn() -> LocalBoxFuture<'a, ()> + 'a) -> Path<'a> {
    (name, Box::new(call))
}

macro_rules! paths {
    ($($name:literal => $ends_as_expected:expr,)*) => {
        vec![$(
            path($name, || async { assert!($ends_as_expected, $name) }.boxed_local())
        ),*]
    };
}

#[redis_lock(key = Key::verbatim(key), ttl = "10s", manager = locks)]
async fn locked(locks: &LockManager, key: &str) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = Key::verbatim(key), ttl = "10s", manager = locks, release = background)]
async fn released_in_background(locks: &LockManager, key: &str) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "held", ttl = "10s", manager = locks, on_cancel = finish)]
async fn finished_on_cancel(locks: LockManager) -> Result<(), LockError> {
    Ok(())
}

#[redis_lock(key = "held", ttl = "10s", manager = locks, or_else = |_| false)]
async fn has_run(locks: &LockManager) -> bool {
    true
}

#[redis_lock(key = "held", ttl = "10s", manager = locks, if = is_locked)]
async fn locked_if(locks: &LockManager, is_locked: bool) -> Result<(), LockError> {
    Ok(())
}

/// Its body makes each kind of call that needs no I/O in memory.
#[redis_lock(key = Key::verbatim(key), ttl = "10s", manager = locks, lease = lease)]
async fn nesting(locks: &LockManager, key: &str) -> Result<(), LockError> {
    locked(locks, key).await?;
    locked(locks, &format!("{key}:stock")).await?;
    locked_if(locks, false).await?;
    lease.extend(TTL).await
}

/// Like a timer or a socket, each step needs tokio's cooperative budget.
async fn other_work(is_done: Arc<AtomicBool>) {
    for _ in 0..4 {
        yield_now().await;
        coop::consume_budget().await;
    }
    is_done.store(true, Ordering::Relaxed);
}

/// Returns `true` if other work finishes beside three loops. They start in different polls, so that
/// they do not pause together by chance.
async fn leaves_room(call: &Path<'_>, in_same_task: bool) -> bool {
    let is_done = Arc::new(AtomicBool::new(false));
    let is_starved = Cell::new(false);
    let repeat = async |delay: usize| {
        for _ in 0..delay {
            yield_now().await;
        }
        let mut calls = 0;
        while !is_done.load(Ordering::Relaxed) && !is_starved.get() {
            call.1().await;
            calls += 1;
            is_starved.update(|is_starved| is_starved || calls >= MOST_CALLS);
        }
    };
    let mut futures = Vec::from([0, 1, 2].map(|delay| repeat(delay).boxed_local()));
    let work = other_work(Arc::clone(&is_done));
    if in_same_task {
        futures.push(work.boxed_local());
    } else {
        tokio::spawn(work);
    }
    join_all(futures).await;
    !is_starved.get()
}

/// Adds the paths that starve other work to `starving`.
async fn check(backend: &str, paths: Vec<Path<'_>>, starving: &mut Vec<String>) {
    for path in paths {
        for (in_same_task, victim) in [(false, "another task"), (true, "its own task")] {
            // `loss_is_reported_before_other_work_can_proceed` shows why.
            let is_exempt = in_same_task && path.0 == "lost";
            if !is_exempt && !leaves_room(&path, in_same_task).await {
                starving.push(format!("{backend}: {} starves {victim}", path.0));
            }
        }
    }
}

/// Checks the paths that need no I/O in any backend, and shuts the manager down.
async fn check_shortcuts(backend: &str, locks: &LockManager, starving: &mut Vec<String>) {
    let long = TTL * 20;
    let held = hold(locks.lock("held", long)).await;
    let lost = hold(locks.lock("lost", long)).await;
    assert!(locks.remove("lost", lost.token()).await.unwrap());
    let busy = || locks.lock("held", TTL);
    let block = || async { Ok::<_, LockError>(()) };
    let paths = paths! {
        "a busy function" => locked(locks, "held").await.is_err(),
        "release = background" => released_in_background(locks, "held").await.is_err(),
        "on_cancel = finish" => finished_on_cancel(locks.clone()).await.is_err(),
        "or_else" => !has_run(locks).await,
        "if = false" => locked_if(locks, false).await.is_ok(),
        "an invalid key" => locked(locks, "").await.is_err(),
        "acquire" => busy().acquire(OnDrop::Release).await.is_err(),
        "a reader" => busy().shared().acquire(OnDrop::Release).await.is_err(),
        "several keys" => locks.lock_all(["held", "other"], TTL).acquire(OnDrop::Release).await.is_err(),
        "an invalid option" => busy().hold_after_ok(TTL).acquire(OnDrop::Release).await.is_err(),
        "run" => busy().run(block()).await.is_err(),
        "run_with_lease" => busy().run_with_lease(async |_| ()).await.is_err(),
        "run_with_lease with an invalid option" =>
            busy().hold_after_ok(TTL).run_with_lease(async |_| ()).await.is_err(),
        "an invalid extension" => held.extend(Duration::ZERO).await.is_err(),
        "extending a lost lease" => lost.extend(TTL).await.is_err(),
        "lost" => lost.lost().map(|()| lost.is_lost()).await,
    };
    check(backend, paths, starving).await;

    let nested = paths! {
        "re-entry" => locked(locks, "outer").await.is_ok(),
        "failed re-entry" => locks.lock("outer", TTL).fenced().run(block()).await.is_err(),
    };
    let outer = locks.lock("outer", long);
    let body = outer.run_with_lease(async |_| check(backend, nested, starving).await);
    body.await.unwrap();

    assert!(locks.shutdown(Duration::ZERO).await.is_err());
    held.release().await;
    lost.release().await;
    let paths = paths! {
        "shutdown" => locks.shutdown(TTL).await.is_ok(),
        "a call after shutdown" => locked(locks, "free").await.is_err(),
        "a waiter after shutdown" => locks.lock("free", TTL).wait(TTL).acquire(OnDrop::Release).await.is_err(),
    };
    check(backend, paths, starving).await;
}

fn failures_in_an_outage(locks: &LockManager) -> Vec<Path<'_>> {
    paths! {
        "a call in an outage" => locked(locks, "free").await.is_err(),
        "inspect in an outage" => locks.inspect("free").await.is_err(),
        "list in an outage" => locks.list("*").await.is_err(),
        "remove in an outage" => locks.remove("free", "token").await.is_err(),
    }
}

#[tokio::test]
async fn no_call_starves_other_work() {
    let mut starving = Vec::new();

    let memory = LockManager::in_memory();
    let guard = hold(memory.lock("guard", TTL * 20)).await;
    let keys = AtomicUsize::new(0);
    let new_key = || keys.fetch_add(1, Ordering::Relaxed).to_string();
    let successes = paths! {
        "a free function" => locked(&memory, &new_key()).await.is_ok(),
        "a free function with release = background" =>
            released_in_background(&memory, &new_key()).await.is_ok(),
        "a dropped guard" => memory.lock(Key::verbatim(new_key()), TTL).acquire(OnDrop::Release).await.is_ok(),
        "a waiter" => memory.lock(Key::verbatim(new_key()), TTL).wait(TTL).acquire(OnDrop::Release).await.is_ok(),
        "a waiter for several keys" =>
            memory.lock_all([new_key(), new_key()].map(Key::verbatim), TTL).wait(TTL).acquire(OnDrop::Release).await.is_ok(),
        "a call with a nested one" => nesting(&memory, &new_key()).await.is_ok(),
        "extend" => guard.extend(TTL).await.is_ok(),
        "inspect" => memory.inspect("guard").await.is_ok(),
        "list" => memory.list("*").await.is_ok(),
        "remove" => !memory.remove("guard", "token").await.unwrap(),
    };
    check("memory", successes, &mut starving).await;
    memory.faults().unwrap().go_down();
    check("memory", failures_in_an_outage(&memory), &mut starving).await;

    let (_server, proxy, cut_off) = patient_behind_a_proxy().await;
    proxy.refuse_new_connections();
    proxy.cut();
    check("Redis", failures_in_an_outage(&cut_off), &mut starving).await;

    let without_manager = paths! {
        "connect" => LockManager::connect("not a URL").await.is_err(),
        "connect_quorum" => patient().connect_quorum([proxy.url()]).await.is_err(),
    };
    check("no backend", without_manager, &mut starving).await;

    let (server, [redis, memory]) = both().await;
    let servers = QuorumSet::start(3).await;
    for (backend, locks) in [
        ("memory", memory),
        ("Redis", redis),
        ("supplied", patient().build_on(server.connection().await)),
        ("quorum", patient().connect(&servers.url()).await.unwrap()),
    ] {
        Box::pin(check_shortcuts(backend, &locks, &mut starving)).await;
    }
    assert!(starving.is_empty(), "{starving:#?}");
}

#[redis_lock(key = "stock", ttl = "3s", manager = locks)]
async fn reserve(locks: &LockManager, reserved: &AtomicUsize) -> Result<(), LockError> {
    let before = reserved.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(40)).await;
    reserved.store(before + 1, Ordering::Relaxed);
    Ok(())
}

/// If the loops kept the threads, the holder would outlive its ttl and overlap the next one
/// (guarantee 1).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_loops_lose_no_update_on_two_workers() {
    let (_server, managers) = both().await;
    for locks in managers {
        for is_spawned in [true, false] {
            let reserved = Arc::new(AtomicUsize::new(0));
            let give_up = Instant::now() + tests::PATIENCE;
            let loops = (0..4).map(|_| {
                let (locks, reserved) = (locks.clone(), Arc::clone(&reserved));
                let retry = async move {
                    while reserve(&locks, &reserved).await.is_err() && Instant::now() < give_up {}
                };
                if is_spawned {
                    tokio::spawn(retry).map(Result::unwrap).boxed()
                } else {
                    retry.boxed()
                }
            });
            join_all(loops).await;
            assert_eq!(reserved.load(Ordering::Relaxed), 4, "{locks:?}");
        }
    }
}

#[tokio::test]
async fn success_without_io_takes_one_poll_and_a_failure_takes_two() {
    let locks = LockManager::in_memory();
    let (guard, polls) = count_polls(locks.lock("held", TTL).acquire(OnDrop::Release)).await;
    assert_eq!((guard.is_ok(), polls), (true, 1));
    for (key, expected) in [("free", (true, 1)), ("held", (false, 2))] {
        let (result, polls) = count_polls(locked(&locks, key)).await;
        assert_eq!((result.is_ok(), polls), expected);
    }
}

/// Guarantee 4.
#[tokio::test]
async fn loss_is_reported_before_other_work_can_proceed() {
    let locks = LockManager::in_memory();
    let guard = hold(locks.lock("held", TTL)).await;
    assert!(locks.remove("held", guard.token()).await.unwrap());
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
    }
    let first = select(pin!(guard.lost()), pin!(coop::consume_budget()))
        .map(|first| matches!(first, Either::Left(_)))
        .await;
    assert!(first, "the work has proceeded on a lost lease");
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Synchronous code can drive a call with its own `block_on` inside a task. The runtime cannot wake
/// that call, and does not renew the task's budget.
#[tokio::test]
async fn calls_finish_while_their_executor_blocks_the_runtime() {
    let locks = LockManager::in_memory();
    let _held = hold(locks.lock("held", TTL)).await;
    let is_woken = Arc::new(WakeFlag::default());
    let waker = Waker::from(Arc::clone(&is_woken));
    for key in ["free", "held"].repeat(200) {
        let mut call = pin!(locked(&locks, key));
        let result = loop {
            match call.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(result) => break result,
                Poll::Pending => assert!(is_woken.0.swap(false, Ordering::Relaxed), "it hangs"),
            }
        };
        assert_eq!(result.is_ok(), key == "free");
    }
}

/// `join_all` polls more callers than tokio's budget allows for (guarantee 10).
///
/// The clock is paused, because the next caller passes one that has not been polled for one and a half
/// response timeouts, and a busy machine can stop the thread for that long.
#[tokio::test(start_paused = true)]
async fn callers_in_one_task_keep_their_order() {
    let locks = LockManager::in_memory();
    let served = Cell::new(0);
    let call = async |index: usize| {
        let body = async |_: &_| assert_eq!(served.replace(index + 1), index);
        let request = locks.lock("order:1", TTL).wait(TTL);
        request.run_with_lease(body).await.unwrap();
    };
    join_all((0..500).map(call)).await;
}

/// A call that yielded while it had the key would make the others `Busy`.
#[tokio::test]
async fn in_memory_calls_whose_bodies_never_suspend_are_never_busy() {
    let locks = LockManager::in_memory();
    let paths = paths! {
        "a function" => locked(&locks, "order:1").await.is_ok(),
        "release = background" => released_in_background(&locks, "order:1").await.is_ok(),
        "a dropped guard" => locks.lock("order:1", TTL).acquire(OnDrop::Release).await.is_ok(),
        "several keys" => locks.lock_all(["order:1", "order:2"], TTL).acquire(OnDrop::Release).await.is_ok(),
        "nested calls" => nesting(&locks, "order:1").await.is_ok(),
    };
    for (_, call) in paths {
        join_all((0..1_000).map(|_| call())).await;
    }
}
