//! Makes a loop around a call leave room for other work, even if the call ends without I/O.
//!
//! Such a loop would otherwise keep its thread, and could stall the holder that it waits for until
//! that holder's lease has expired. So a failure always yields, and a success uses tokio's
//! cooperative budget, which keeps it ready on its first poll unless it is repeated.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::task::coop::{consume_budget, has_budget_remaining};

/// The size of tokio's budget.
const SEPARATE_BUDGET: u8 = 128;

thread_local! {
    /// What is left of the [separate budget](with_separate_budget), or `None` outside one.
    static REMAINING: Cell<Option<u8>> = const { Cell::new(None) };
}

/// Runs one poll of a body, whose first successes do not use the task's budget. Otherwise a body that
/// never suspends by itself would yield while it holds its lock, only because other futures of its
/// task have used that budget up. Nested bodies share one budget, so a loop still yields.
pub(crate) fn with_separate_budget<T>(poll: impl FnOnce() -> T) -> T {
    let _end = REMAINING.get().is_none().then(|| {
        REMAINING.set(Some(SEPARATE_BUDGET));
        DropGuard::new((), |()| REMAINING.set(None))
    });
    poll()
}

/// Returns the result after [`on_success`] or [`on_failure`].
pub(crate) async fn cooperate<T, E>(result: Result<T, E>) -> Result<T, E> {
    match result {
        Ok(value) => {
            on_success().await;
            Ok(value)
        }
        Err(error) => Err(on_failure(error).await),
    }
}

/// Returns the error after other work has been polled. Outside a runtime, it returns immediately.
pub(crate) async fn on_failure<E>(error: E) -> E {
    if Handle::try_current().is_ok() {
        yield_once().await;
    }
    error
}

/// Yields if the task has used up its budget. A call that grants a lease awaits this before it checks
/// that lease, so that no delay comes between the check and the body.
pub(crate) async fn on_success() {
    if let Some(remaining @ 1..) = REMAINING.get() {
        return REMAINING.set(Some(remaining - 1));
    }
    if has_budget_remaining() {
        return consume_budget().await;
    }
    // Other futures of this task share the budget, as in `join_all`. So the loop leaves them a whole
    // poll, and skips one in which another loop has already used the budget up.
    yield_once().await;
    if !has_budget_remaining() {
        yield_once().await;
    }
    yield_once().await;
}

/// Yields once if the task has used up its budget. `Lease::lost` awaits this before it returns.
///
/// Work in the same `select!` should gain nothing from the delay, so this yields less than
/// [`on_success`]. The one poll that it skips has no budget, so tokio's I/O cannot proceed in it.
pub(crate) async fn on_signal() {
    if has_budget_remaining() {
        consume_budget().await;
    } else {
        yield_once().await;
    }
}

/// Unlike tokio's `yield_now`, this wakes itself. So it also completes in another executor's
/// `block_on`, which keeps the runtime from waking it.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
