//! A call that has ended does not affect other callers while its event is being logged
//! (guarantees 4 and 8).

use std::fmt::Debug;
use std::pin::pin;
use std::sync::{Mutex, mpsc};
use std::thread::{self, JoinHandle};

use lock_runtime::{LockManager, OnDrop};
use tests::events::enable_callsites;
use tests::locks::{backends, expect_busy, freeze_clock, lock_shared};
use tests::managers::patient_behind_a_proxy;
use tests::poll::poll_once;
use tests::proxy::{Fault, Flow};
use tests::{PATIENCE, clock, eventually};
use tokio::sync::{oneshot, watch};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::{TTL, take};

const KEY: &str = "lock:order:1";

struct BlockingLayer {
    outcome: &'static str,
    is_blocked: watch::Sender<bool>,
    resumed: Mutex<mpsc::Receiver<()>>,
}

impl<S: Subscriber> Layer<S> for BlockingLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "outcome" && format!("{value:?}").contains(self.outcome) {
                self.is_blocked.send_replace(true);
                self.resumed.lock().unwrap().recv().ok();
            }
        });
    }
}

/// A call on a separate thread, whose logger blocks at the event with one outcome.
struct LoggedCall {
    is_blocked: watch::Receiver<bool>,
    resume: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl LoggedCall {
    fn start(
        outcome: &'static str,
        locks: &LockManager,
        call: impl AsyncFnOnce(&LockManager) + Send + 'static,
    ) -> Self {
        enable_callsites();
        let (resume, resumed) = mpsc::channel();
        let layer = BlockingLayer {
            outcome,
            is_blocked: watch::Sender::new(false),
            resumed: Mutex::new(resumed),
        };
        let (is_blocked, locks) = (layer.is_blocked.subscribe(), locks.clone());
        let thread = thread::spawn(move || {
            let subscriber = tracing_subscriber::registry().with(layer);
            let _default = tracing::subscriber::set_default(subscriber);
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build().unwrap().block_on(call(&locks));
        });
        Self {
            is_blocked,
            resume,
            thread,
        }
    }

    async fn blocked(&mut self) {
        let blocked = clock::timeout(PATIENCE, self.is_blocked.wait_for(|is| *is)).await;
        blocked.expect("the event is logged").unwrap();
    }

    fn finish(self) {
        drop(self.resume);
        self.thread.join().unwrap();
    }
}

/// Awaits a call while no timer can fire, so that it cannot succeed by preempting the logged one.
async fn without_timers<F: Future>(call: F) -> F::Output {
    let _clock = freeze_clock();
    let output = clock::timeout(PATIENCE, call).await;
    tokio::time::resume();
    output.expect("the call waits for the logger")
}

#[tokio::test]
async fn callers_are_served_while_a_rejected_writer_is_logged() {
    for backend in backends().await {
        let locks = &backend.locks;
        let holder = lock_shared(&backend.other_process, "order:1").await;
        let mut writer = LoggedCall::start("busy", locks, async |locks| {
            expect_busy(take(locks).await);
        });
        writer.blocked().await;

        let reader = without_timers(lock_shared(locks, "order:1")).await;
        reader.unwrap().release().await;
        holder.unwrap().release().await;
        without_timers(take(locks)).await.unwrap().release().await;
        writer.finish();
    }
}

/// The request that timed out has set the key, so the next caller must also know its token.
#[tokio::test]
async fn caller_is_served_while_a_timeout_is_logged() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.every("SET", Fault::HoldReply);
    let (time_out, is_due) = oneshot::channel();
    let mut failed = LoggedCall::start("unavailable", &locks, async |locks| {
        let _clock = freeze_clock();
        let (result, ()) = tokio::join!(take(locks), async {
            is_due.await.unwrap();
            // In small steps, because a timer that fires late gives the reply extra time.
            for _ in 0..=1_000 {
                tokio::time::advance(PATIENCE / 1_000).await;
            }
        });
        assert!(result.unwrap_err().is_unavailable());
    });
    eventually("the key is set", PATIENCE, async || {
        server.exists(KEY).await
    })
    .await;
    // Keeps a spare connection from repeating the request.
    proxy.replies(Flow::Hold);
    time_out.send(()).unwrap();
    failed.blocked().await;
    proxy.pass();

    without_timers(take(&locks)).await.unwrap().release().await;
    failed.finish();
}

/// The caller's request overtakes the release, so the caller waits for that release's reply.
#[tokio::test]
async fn caller_is_served_while_a_background_release_is_logged() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.every_where(|command| command.is_script_on(KEY), Fault::HoldRequest);
    let mut holder = LoggedCall::start("released", &locks, async |locks| {
        drop(take(locks).await.unwrap());
        // Writes the release, and keeps the runtime driven for its reply.
        let other = locks.lock("order:2", TTL).acquire(OnDrop::Release).await;
        other.unwrap().release().await;
    });
    proxy
        .wait_for_where(|command| command.is_script_on(KEY))
        .await;
    let mut call = pin!(take(&locks));
    assert!(poll_once(call.as_mut()).is_pending());
    // Replies arrive in order, so the call has been rejected when this one returns.
    locks.inspect("another").await.unwrap();
    proxy.pass();
    holder.blocked().await;

    without_timers(call).await.unwrap().release().await;
    holder.finish();
}
