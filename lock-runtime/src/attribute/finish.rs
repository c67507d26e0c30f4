//! `on_cancel = finish`: moves a call to a spawned task if its caller drops it.
//!
//! The body runs inside its caller for as long as there is one. So a call that is not cancelled
//! spawns nothing, and panics and task-local values work as they do without the option.
//!
//! The task has only the call's own lease. A caller that has given up on the call may still be
//! running, so the task must not re-enter that caller's other locks.

use std::future::{Future, poll_fn};
use std::pin::Pin;

use tokio::runtime::Handle;

use super::call::Call;
use super::run::{Cancellable, Run};
use crate::api::manager::LockManager;
use crate::observe::Section;

/// A body that can outlive its caller. The name is advice, because the compiler's error for a
/// future that is not `Send` cannot be reworded.
pub trait UnlessBodyIsSendWriteOnCancelHold: Future + Send + 'static {}

impl<F: Future + Send + 'static> UnlessBodyIsSendWriteOnCancelHold for F {}

/// Owns the body of a call, and spawns both if it is dropped while the body is suspended.
pub struct Finish<'a, F: Future> {
    body: Pin<Box<Option<F>>>,
    call: &'a mut Call,
    succeeded: Option<fn(&F::Output) -> bool>,
    /// `None` outside a runtime, where the call behaves as with `on_cancel = hold`.
    caller: Option<Caller>,
    /// Keeps the bounds of [`new`](Self::new) off the type, so that they are reported only once.
    spawn: fn(Task<F>),
}

/// The context that the body keeps when it leaves its caller.
struct Caller {
    runtime: Handle,
    manager: Option<LockManager>,
    span: Section,
}

impl<'a, F: Future> Finish<'a, F> {
    /// Attaches the body.
    pub fn new(call: &'a mut Call, body: F) -> Self
    where
        F: UnlessBodyIsSendWriteOnCancelHold,
    {
        let caller = Handle::try_current().ok().map(|runtime| Caller {
            runtime,
            manager: LockManager::current(),
            span: Section::current(),
        });
        Self {
            body: Box::pin(Some(body)),
            call,
            succeeded: None,
            caller,
            spawn: Task::spawn,
        }
    }

    /// Sets the success test for `hold_after_ok`.
    #[must_use]
    pub fn success_if(mut self, succeeded: fn(&F::Output) -> bool) -> Self {
        self.succeeded = Some(succeeded);
        self
    }

    /// Returns the call and its body, for the caller to await.
    pub fn run(&mut self) -> Run<'_, Option<F>, F::Output, Cancellable> {
        let mut run = self.call.run(self.body.as_mut(), Cancellable);
        run.succeeded = self.succeeded;
        run
    }
}

impl<F: Future> Drop for Finish<'_, F> {
    fn drop(&mut self) {
        if let Some(caller) = self.caller.take()
            && let Some(call) = self.call.take_if_suspended()
        {
            (self.spawn)(Task {
                body: std::mem::replace(&mut self.body, Box::pin(None)),
                call,
                succeeded: self.succeeded,
                caller,
            });
        }
    }
}

/// A call without a caller. If the runtime shuts down, the fields are dropped in order, so the body
/// ends before its lock does.
struct Task<F: Future> {
    body: Pin<Box<Option<F>>>,
    call: Call,
    succeeded: Option<fn(&F::Output) -> bool>,
    caller: Caller,
}

impl<F: Future + Send + 'static> Task<F> {
    fn spawn(mut self) {
        let runtime = self.caller.runtime.clone();
        runtime.spawn(async move {
            match self.caller.manager.take() {
                Some(manager) => manager.scope(self.finish()).await,
                None => self.finish().await,
            }
        });
    }

    /// Runs the body to its end, discards its output and releases the lock.
    async fn finish(mut self) {
        let span = &self.caller.span;
        let mut run = self.call.run(self.body.as_mut(), Cancellable);
        run.succeeded = self.succeeded;
        // The only possible error is that of `on_lost = cancel`, which has been logged.
        poll_fn(|cx| span.within(|| run.poll_body(&mut None, cx).map(drop))).await;
        poll_fn(|cx| self.call.poll_release(cx)).await;
    }
}
