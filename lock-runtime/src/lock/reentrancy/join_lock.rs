//! The join lock, under which the nested calls of one body run one at a time.
//!
//! Unlike `tokio::sync::Mutex`, the join lock is never handed to a waiter. Unlocking wakes all
//! waiters, and one of them takes the lock while it is polled. A body can own futures that it is
//! not polling, such as the rest of a `FuturesUnordered` while it processes the first item. If such
//! a future received the lock, it would block the call that the body is awaiting.

use std::future::poll_fn;
use std::iter::successors;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Waker};

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

use super::fault::ReentryFault;
use crate::lock::lease::LeaseRef;
use crate::util::mutex::lock;

/// Serializes the nested calls of one frame. See the module documentation.
#[derive(Default)]
pub(super) struct JoinLock {
    state: Mutex<JoinState>,
    unlocked: Notify,
    /// How often the holder's body, or one nested in it, has been polled. Waiters use it to detect a
    /// stalled holder.
    polls: AtomicUsize,
    holder: AtomicWaker,
}

#[derive(Default)]
struct JoinState {
    is_locked: bool,
    /// A holder with `on_cancel = hold` was dropped midway.
    is_abandoned: bool,
    /// The join lock of the calls that are nested in the holder.
    nested: Weak<JoinLock>,
    /// The ids of the waiters, in order of arrival.
    waiters: Vec<u64>,
    next_id: u64,
}

impl JoinLock {
    /// Takes the lock. Waiters that are being polled get it in order of arrival.
    ///
    /// Fails if the lock was abandoned, if the lease is lost first, or if the holder is not polled
    /// even after it was woken. Detecting that takes between 1 and 1.5 ttls.
    pub(super) async fn lock(
        self: Arc<Self>,
        lease: &LeaseRef,
        parent: Option<Arc<JoinPermit>>,
    ) -> Result<JoinPermit, ReentryFault> {
        let waiter = JoinWaiter::new(&self);
        let mut polls = self.polls.load(Ordering::Acquire);
        let mut woke_holder = false;
        loop {
            // Created before the attempt, so that no unlock is missed.
            let unlocked = pin!(self.unlocked.notified());
            if waiter.try_lock().await {
                break;
            }
            let timeout = pin!(lease.expired_within(lease.target.ttl / 2));
            let timed_out = matches!(select(unlocked, timeout).await, Either::Right(_));
            let polls_before = std::mem::replace(&mut polls, self.polls.load(Ordering::Acquire));
            let is_idle = timed_out && polls == polls_before;
            if timed_out && lease.is_lost() {
                return Err(ReentryFault::Lost);
            }
            if is_idle && woke_holder {
                return Err(ReentryFault::NotPolled);
            }
            // An idle holder may just be waiting for I/O. In that case, waking it causes a poll.
            if is_idle {
                self.wake_holders();
            }
            woke_holder = is_idle;
        }
        drop(waiter);
        if let Some(parent) = &parent {
            lock(&parent.lock.state).nested = Arc::downgrade(&self);
        }
        let permit = JoinPermit { lock: self, parent };
        if lock(&permit.lock.state).is_abandoned {
            // Dropping the permit wakes the other waiters.
            return Err(ReentryFault::Abandoned);
        }
        Ok(permit)
    }

    /// Wakes the holder and each body nested in it, because any of them may have outlived the others.
    fn wake_holders(&self) {
        self.holder.wake();
        let nested = lock(&self.state).nested.upgrade();
        if let Some(nested) = nested {
            nested.wake_holders();
        }
    }
}

/// An entry in the wait list of a [`JoinLock`].
struct JoinWaiter<'a> {
    lock: &'a JoinLock,
    id: u64,
}

impl<'a> JoinWaiter<'a> {
    fn new(join_lock: &'a JoinLock) -> Self {
        let mut state = lock(&join_lock.state);
        let id = state.next_id;
        state.next_id += 1;
        state.waiters.push(id);
        Self {
            lock: join_lock,
            id,
        }
    }

    /// Takes the lock if it is free, after giving earlier waiters a chance.
    async fn try_lock(&self) -> bool {
        // Earlier waiters were woken too. After two yields, each has been polled in whatever order
        // `join!` uses, unless its owner is not polling it.
        for _ in 0..2 {
            if self.should_yield() {
                // `tokio::task::yield_now` would not wake a future under another executor.
                let mut yielded = false;
                poll_fn(|cx| {
                    cx.waker().wake_by_ref();
                    if std::mem::replace(&mut yielded, true) {
                        Poll::Ready(())
                    } else {
                        Poll::Pending
                    }
                })
                .await;
            }
        }
        !std::mem::replace(&mut lock(&self.lock.state).is_locked, true)
    }

    fn should_yield(&self) -> bool {
        let state = lock(&self.lock.state);
        !state.is_locked && state.waiters.first() != Some(&self.id)
    }
}

impl Drop for JoinWaiter<'_> {
    fn drop(&mut self) {
        lock(&self.lock.state).waiters.retain(|id| *id != self.id);
    }
}

/// Holds a [`JoinLock`] until a nested call, and every call nested in it, has ended.
pub(super) struct JoinPermit {
    lock: Arc<JoinLock>,
    parent: Option<Arc<JoinPermit>>,
}

impl JoinPermit {
    pub(super) fn on_poll(&self, waker: &Waker) {
        // Register first, so that a waiter that has seen the count can wake the holder.
        self.lock.holder.register(waker);
        for join_lock in self.locks() {
            join_lock.polls.fetch_add(1, Ordering::Release);
        }
    }

    /// Makes every later call for one of these join locks fail.
    pub(super) fn abandon(&self) {
        for join_lock in self.locks() {
            lock(&join_lock.state).is_abandoned = true;
        }
    }

    /// Returns the join locks that this call and its nested callers hold.
    fn locks(&self) -> impl Iterator<Item = &JoinLock> {
        successors(Some(self), |permit| permit.parent.as_deref()).map(|permit| &*permit.lock)
    }
}

impl Drop for JoinPermit {
    fn drop(&mut self) {
        drop(self.lock.holder.take());
        lock(&self.lock.state).is_locked = false;
        self.lock.unlocked.notify_waiters();
    }
}
