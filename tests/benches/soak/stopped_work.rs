//! The tasks of `--stopped-work`, which drop default calls and guards with `OnDrop::Hold` midway.
//!
//! Each body sends a write that outlives it, so its critical section lasts until its local deadline.
//! The history therefore shows an overlap if anybody enters before the key expires. After each drop,
//! the task waits for that key, and the run fails unless it is served.

use std::task::Poll;
use std::time::Duration;

use lock_runtime::{Key, Lease, LockError, LockErrorKind, LockManager, OnDrop, redis_lock};
use tests::history::{Mode, Section};
use tests::poll;
use tests::random::Random;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::calls::HAND_OFF_WAIT;
use crate::child::{Lock, Worker};
use crate::fleet::LONGEST_OUTAGE;
use crate::workload::{Body, STEP, kind_of, with_timeout};

pub(crate) const STOPPED: &str = "stopped";
pub(crate) const SERVED: &str = "served after a stop";

const TASKS: u64 = 4;
/// All tasks share these few keys, so that others wait for a key while its work is stopped.
const KEYS: u64 = 8;

type Outcome = Result<(), LockError>;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Plain,
    Renewed,
    Several,
    Shared,
    Guard,
    /// A caller drops a call that has re-entered its lock, and returns.
    Reentered,
    /// The negative control.
    Releasing,
}

impl Kind {
    fn random(worker: &mut Worker) -> Self {
        let kinds = [
            Self::Plain,
            Self::Renewed,
            Self::Several,
            Self::Shared,
            Self::Guard,
            Self::Reentered,
        ];
        match kinds[worker.random.index(kinds.len())] {
            Self::Several if !worker.topology.supports_multi_key() => Self::Plain,
            kind => kind,
        }
    }
}

pub(crate) fn spawn(tasks: &mut JoinSet<()>, spare: &Worker, locks: &LockManager, lock: Lock) {
    let seed = spare.clone().random.below(u64::MAX);
    for task in 0..TASKS {
        let mut worker = spare.clone();
        worker.random = Random::new(seed, task);
        tasks.spawn(work(worker, locks.clone(), lock));
    }
}

async fn work(mut worker: Worker, locks: LockManager, lock: Lock) {
    while !worker.is_stopping() {
        let kind = match lock {
            Lock::Product => Kind::random(&mut worker),
            Lock::Control => Kind::Releasing,
        };
        stop_one_call(&mut worker, &locks, kind).await;
        sleep(STEP).await;
    }
}

async fn stop_one_call(worker: &mut Worker, locks: &LockManager, kind: Kind) {
    let first = worker.random.below(KEYS);
    let keys: Vec<_> = (0..=u64::from(kind == Kind::Several))
        .map(|offset| format!("stopped:{}", (first + offset) % KEYS))
        .collect();
    let mut body = Body::any(worker);
    if kind == Kind::Shared {
        body.mode = Mode::Shared;
    }
    let record = body.log(&worker.calls, &keys);
    let write = Write {
        body,
        sections: SetOnce::new(),
    };
    let call = Box::pin(write.call(kind, &keys, locks));
    // One call in four is dropped at one of its first awaits instead, which may precede its body.
    let outcome = if kind != Kind::Reentered && worker.random.one_in(4) {
        poll::drop_after(call, worker.random.index(8)).await
    } else {
        Poll::Ready(call.await)
    };
    worker.tally.add("calls");
    worker.tally.add(match outcome {
        Poll::Ready(Err(error)) => {
            record.failed(&error);
            // A stalled process can lose the lease before it re-enters.
            match error.kind() {
                LockErrorKind::Reentrant => "lost",
                _ => kind_of(&error),
            }
        }
        Poll::Ready(Ok(())) | Poll::Pending => "dropped",
    });
    if !write.sections.initialized() {
        return;
    }
    worker.tally.add(STOPPED);
    // The call stays in the log of the bystander checks for as long as its key can block others.
    let in_flight = async move {
        sleep(write.body.ttl).await;
        drop((write, record));
    };
    let waiter = with_timeout("a waiter", LONGEST_OUTAGE * 2, wait_for(worker, &keys));
    tokio::join!(in_flight, waiter);
    worker.tally.add(SERVED);
}

/// Acquires each key, which also ensures that the process leaves no token behind at its exit.
async fn wait_for(worker: &mut Worker, keys: &[String]) {
    for key in keys {
        loop {
            let mut body = Body {
                wait: HAND_OFF_WAIT,
                length: Duration::ZERO,
                ..Body::any(worker)
            };
            let record = body.log(&worker.calls, std::slice::from_ref(key));
            worker.tally.add("calls");
            let Err(error) = complete(key, body).await else {
                break;
            };
            record.failed(&error);
            drop(record);
            worker.tally.add(kind_of(&error));
            sleep(STEP).await;
        }
        worker.tally.add("ran");
    }
}

/// The work of a call that never ends by itself.
struct Write {
    body: Body,
    /// Set when the body starts.
    sections: SetOnce<Vec<Section>>,
}

impl Write {
    /// Makes a call of this kind, and stops its body.
    async fn call(&self, kind: Kind, keys: &[String], locks: &LockManager) -> Outcome {
        let lock = locks
            .lock_all(keys.iter().map(Key::verbatim), self.body.ttl)
            .wait(self.body.wait);
        match kind {
            Kind::Plain | Kind::Several => self.stop(exclusive(keys, self)).await,
            Kind::Renewed => self.stop(renewed(keys, self)).await,
            Kind::Shared => self.stop(shared(keys, self)).await,
            Kind::Releasing => self.stop(releasing(keys, self)).await,
            Kind::Reentered => lock.run(self.stop(reentered(keys, self))).await,
            Kind::Guard => {
                let guarded = async {
                    let guard = lock.acquire(OnDrop::Hold).await?;
                    self.send(&guard).await
                };
                self.stop(guarded).await
            }
        }
    }

    async fn send(&self, lease: &Lease) -> Outcome {
        let sections = self.body.enter(lease).outlive_body();
        assert!(self.sections.set(sections).is_ok(), "a body runs once");
        loop {
            sleep(STEP).await;
        }
    }

    /// Drops `call` once its body has run for a random time.
    async fn stop(&self, call: impl Future<Output = Outcome>) -> Outcome {
        let elapsed = async {
            self.sections.wait().await;
            sleep(self.body.length).await;
        };
        tokio::select! {
            outcome = call => outcome,
            () = elapsed => Ok(()),
        }
    }
}

/// Defines a locked function that sends the write.
macro_rules! writer {
    ($name:ident, $write:ident, $($option:tt)*) => {
        #[redis_lock(key = "<key>", for key in keys, verbatim, wait = $write.body.wait, lease = lock, $($option)*)]
        async fn $name(keys: &[String], $write: &Write) -> Outcome {
            $write.send(lock).await
        }
    };
}

writer!(exclusive, write, ttl = write.body.ttl);
writer!(renewed, write, ttl = write.body.ttl, renew);
writer!(shared, write, ttl = write.body.ttl, shared);
writer!(releasing, write, ttl = write.body.ttl, on_cancel = release);
// Its ttl is so short that it rarely has to extend its caller's lease.
writer!(reentered, write, ttl = "10ms");

#[redis_lock(key = Key::verbatim(key), ttl = body.ttl, wait = body.wait, lease = lock)]
async fn complete(key: &str, body: Body) -> Outcome {
    body.run(lock).await;
    Ok(())
}
