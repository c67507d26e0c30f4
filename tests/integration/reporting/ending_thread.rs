//! A runtime in a `thread_local!` drops its tasks after the logger's thread-locals have been
//! destroyed. Their events are still logged, without a panic (guarantees 4 and 8).

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{panic, thread};

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::Recorder;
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

#[redis_lock(key = "import", ttl = TTL, manager = locks)]
async fn overrun(locks: LockManager, is_lost: oneshot::Sender<()>) -> Result<(), LockError> {
    tracing::info!("this creates the logger's thread-local");
    tokio::time::sleep(TTL).await;
    is_lost.send(()).unwrap();
    pending().await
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
    let (_server, managers) = both().await;
    for (locks, loss) in managers.into_iter().zip(["deadline", "expired"]) {
        let thread = thread::spawn(|| {
            let (sender, is_lost) = oneshot::channel();
            RUNTIME.with(|runtime| {
                runtime.spawn(overrun(locks, sender));
                runtime.block_on(is_lost).unwrap();
            });
        });
        spawn_blocking(|| thread.join()).await.unwrap().unwrap();
        assert!(!HAS_PANICKED.load(Ordering::SeqCst), "{loss}");
        logger::wait_for(&outcome(loss)).await;
    }
    logger::wait_for(&outcome("body_cancelled")).await;
}

#[tokio::test]
async fn running_thread_logs_an_overrun_with_its_own_subscriber_and_span() {
    let (events, _installed) = Recorder::install();
    let (_server, [locks, _]) = both().await;
    let guard = locks.lock("import", TTL).await.unwrap();
    eventually("the lease expires", PATIENCE, async || guard.is_lost()).await;
    tracing::info_span!("job").in_scope(|| drop(guard));
    let event = events.events().pop().unwrap();
    assert_eq!(event.field("outcome"), "deadline");
    assert_eq!(event.span().unwrap().name, "job");
}
