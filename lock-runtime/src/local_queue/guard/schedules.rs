//! Tests of the local queue under randomized scheduling. See [`crate::util::sync`].

use std::ops::Range;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use shuttle::future::{JoinHandle, block_on, spawn, yield_now};
use shuttle::rand::{Rng as _, thread_rng};

use super::*;
use crate::backend::tests::schedules::{lease, request};
use crate::util::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::util::sync::tests::play;
use crate::util::sync::{Mutex, lock};

struct ContestedKeys {
    queue: Arc<LocalQueue<Handoff>>,
    names: [Arc<str>; 3],
    /// Whether a caller has the guard of each key.
    taken: [AtomicBool; 3],
}

impl ContestedKeys {
    fn new() -> Arc<Self> {
        let queue = Arc::new(LocalQueue::new(Duration::from_secs(1), false));
        Arc::new(Self {
            queue,
            names: ["a".into(), "b".into(), "c".into()],
            taken: Default::default(),
        })
    }

    /// Waits for the guards of `keys`, and asserts that no other caller has them.
    async fn enter(&self, keys: &[usize]) -> QueueGuard<Handoff> {
        let names: Vec<_> = keys
            .iter()
            .map(|key| Arc::clone(&self.names[*key]))
            .collect();
        let (request, watch) = (&request(names), &|_| -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        });
        let arrival = Arrival {
            kind: QueueKind::Ordinary,
            request,
            wait: Wait::Until(None),
            saved: None,
            watch,
        };
        let Ok(guard) = QueueGuard::enter(&self.queue, arrival).await else {
            panic!("rejected")
        };
        for key in keys {
            assert!(
                !self.taken[*key].swap(true, Ordering::AcqRel),
                "two callers have the guard"
            );
        }
        guard
    }

    /// Like `enter` for the first key, but one caller in three cancels if it has to wait too long.
    async fn enter_or_cancel(&self) -> Option<QueueGuard<Handoff>> {
        if thread_rng().gen_ratio(2, 3) {
            return Some(self.enter(&[0]).await);
        }
        match select(pin!(self.enter(&[0])), pin!(pause(0..6))).await {
            Either::Left((guard, _)) => Some(guard),
            Either::Right(_) => None,
        }
    }

    fn mark_free(&self, keys: &[usize]) {
        for key in keys {
            self.taken[*key].store(false, Ordering::Release);
        }
    }
}

async fn pause(yields: Range<usize>) {
    for _ in 0..thread_rng().gen_range(yields) {
        yield_now().await;
    }
}

fn join_all(tasks: Vec<JoinHandle<()>>) {
    block_on(async {
        for task in tasks {
            task.await.unwrap();
        }
    });
}

/// Counts the live hand-offs. Dropping a hand-off rolls it back.
struct Handoff(Arc<AtomicUsize>);

impl Drop for Handoff {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Three callers enter the queue of one key twice each. Some cancel while they wait, some hold the
/// lock, and some hand it off when they release. `give_up` disposes of a guard.
fn one_key(give_up: fn(QueueGuard<Handoff>)) {
    let keys = ContestedKeys::new();
    // Keep the slot alive, so that waiter ids keep increasing.
    let _slot = keys.queue.slot(QueueKind::Ordinary, &keys.names[0]);
    let last = Arc::new(Mutex::new(None));
    let handoffs = Arc::new(AtomicUsize::new(0));
    let call = |keys: Arc<ContestedKeys>,
                last: Arc<Mutex<Option<WaiterId>>>,
                handoffs: Arc<AtomicUsize>| async move {
        for _ in 0..2 {
            let Some(mut guard) = keys.enter_or_cancel().await else {
                continue;
            };
            let Access::Head(id) = guard.first.access else {
                panic!("an exclusive caller must be the head")
            };
            assert!(
                lock(&last).replace(id) < Some(id),
                "a later caller was admitted first"
            );
            let handoff = guard.take_handoff();
            assert_eq!(
                handoffs.load(Ordering::Acquire),
                usize::from(handoff.is_some()),
                "an unclaimed hand-off was not dropped"
            );
            drop(handoff);
            let lease = lease();
            if thread_rng().r#gen() {
                guard = guard.on_grant(&lease).unwrap();
                pause(0..3).await;
                guard.on_release(Instant::now());
                let next = guard.next_request(true);
                keys.mark_free(&[0]);
                if let Some((next, ..)) = next {
                    handoffs.fetch_add(1, Ordering::AcqRel);
                    guard.hand_off(next, Handoff(Arc::clone(&handoffs)));
                }
            } else {
                keys.mark_free(&[0]);
            }
            give_up(guard);
        }
    };
    join_all(
        (0..3)
            .map(|_| {
                spawn(call(
                    Arc::clone(&keys),
                    Arc::clone(&last),
                    Arc::clone(&handoffs),
                ))
            })
            .collect(),
    );
    assert_eq!(handoffs.load(Ordering::Acquire), 0);
}

/// Only one caller has the guard at a time, and no waiter sleeps while the guard is free, even if
/// other waiters cancel.
#[test]
fn every_waiter_gets_the_guard_exclusively_in_fifo_order() {
    play(|| one_key(drop));
}

/// Negative control.
#[test]
#[should_panic(expected = "deadlock")]
fn a_leaked_guard_is_detected_as_a_deadlock() {
    play(|| one_key(std::mem::forget));
}

/// Negative control.
#[test]
#[should_panic(expected = "deadlock")]
fn a_lost_wake_up_is_detected_as_a_deadlock() {
    play(|| {
        one_key(|guard| {
            let KeyGuard { slot, access, .. } = &guard.first;
            let _not_woken = slot.with(|queue| queue.release_guard(*access, Instant::now));
        });
    });
}

/// Runs single-key and multi-key callers. Each caller enters the queues of its keys in the given
/// order.
fn several_keys(keys_by_caller: &[&'static [usize]]) {
    let keys = ContestedKeys::new();
    let call = |keys: Arc<ContestedKeys>, wanted: &'static [usize]| async move {
        let guard = keys.enter(wanted).await;
        yield_now().await;
        keys.mark_free(wanted);
        drop(guard);
    };
    join_all(
        keys_by_caller
            .iter()
            .map(|&wanted| spawn(call(Arc::clone(&keys), wanted)))
            .collect(),
    );
    assert_eq!(keys.queue.len(), 0);
}

/// A key has only one queue, even if a caller arrives while the last caller leaves.
#[test]
fn multi_key_callers_get_their_guards_without_deadlock() {
    play(|| several_keys(&[&[0, 1], &[0], &[1], &[0, 1]]));
}

/// Several callers lose an earlier key, so they read and copy each other's marks concurrently.
#[test]
fn overlapping_callers_hold_back_without_deadlock() {
    play(|| several_keys(&[&[0, 1], &[1, 2], &[0, 2], &[0, 1, 2], &[0], &[1], &[2]]));
}
