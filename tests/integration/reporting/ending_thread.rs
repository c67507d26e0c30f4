//! A runtime in a `thread_local!` drops its tasks after the logger's thread-locals have been
//! destroyed. Their events are still logged, without a panic (guarantees 4 and 8).

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{panic, thread};

use lock_runtime::{Key, LockError, LockManager, redis_lock};
use tests::events::Recorder;
use tests::locks::hold;
use tests::managers::both;
use tests::process::ran_in_separate_process;
use tests::{PATIENCE, eventually};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tracing::Level;

use super::logger::{self, outcome};

const TTL: Duration = Duration::from_secs(1);

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().unwrap();
}

/// Outlives the ttl, and then waits to be dropped.
async fn overrun(is_lost: oneshot::Sender<()>) -> Result<(), LockError> {
    tracing::info!("this creates the logger's thread-local");
    tokio::time::sleep(TTL).await;
    is_lost.send(()).unwrap();
    pending().await
}

#[redis_lock(key = Key::verbatim(key), ttl = TTL, manager = locks)]
async fn import(locks: LockManager, key: &str, lost: oneshot::Sender<()>) -> Result<(), LockError> {
    overrun(lost).await
}

#[redis_lock(key = Key::verbatim(key), ttl = TTL, manager = locks, on_cancel = release)]
async fn read(locks: LockManager, key: &str, lost: oneshot::Sender<()>) -> Result<(), LockError> {
    overrun(lost).await
}

/// Runs a task in [`RUNTIME`] on a new thread, which ends when the task has lost its lock.
async fn end_thread_during<F>(task: impl FnOnce(oneshot::Sender<()>) -> F)
where
    F: Future<Output = Result<(), LockError>> + Send + 'static,
{
    let (sender, is_lost) = oneshot::channel();
    let task = task(sender);
    let thread = thread::spawn(|| {
        RUNTIME.with(|runtime| {
            runtime.spawn(task);
            runtime.block_on(is_lost).unwrap();
        });
    });
    spawn_blocking(|| thread.join()).await.unwrap().unwrap();
}

#[tokio::test]
async fn events_of_an_ending_thread_are_logged() {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    if ran_in_separate_process().await {
        return;
    }
    logger::install(Level::INFO);
    panic::set_hook(Box::new(|panic| {
        HAS_PANICKED.store(true, Ordering::SeqCst);
        eprintln!("{panic}");
    }));
    let (_server, [redis, memory]) = both().await;
    end_thread_during(|lost| import(redis.clone(), "redis", lost)).await;
    end_thread_during(|lost| read(redis.clone(), "released", lost)).await;
    end_thread_during(|lost| read(memory, "memory", lost)).await;
    let guard = hold(redis.lock("moved", TTL)).await;
    end_thread_during(async move |lost| {
        let _guard = guard;
        overrun(lost).await
    })
    .await;

    assert!(!HAS_PANICKED.load(Ordering::SeqCst));
    for (key, name) in [
        ("lock:redis", "deadline"),
        ("lock:redis", "body_cancelled"),
        ("lock:released", "deadline"),
        ("lock:memory", "expired"),
        ("lock:moved", "deadline"),
    ] {
        eventually(
            format!("{name} is logged for {key}"),
            PATIENCE,
            async || {
                let lines = logger::lines_with(&outcome(name));
                lines.iter().any(|line| line.contains(key))
            },
        )
        .await;
    }
}

#[tokio::test]
async fn running_thread_logs_an_overrun_with_its_own_subscriber_and_span() {
    let (events, _installed) = Recorder::install();
    let (_server, [locks, _]) = both().await;
    let guard = hold(locks.lock("import", TTL)).await;
    eventually("the lease expires", PATIENCE, async || guard.is_lost()).await;
    tracing::info_span!("job").in_scope(|| drop(guard));
    let event = events.events().pop().unwrap();
    assert_eq!(event.field("outcome"), "deadline");
    assert_eq!(event.span().unwrap().name, "job");
}
