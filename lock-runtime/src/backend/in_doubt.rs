//! The requests of one token that have no reply, and the cleanup after them.
//!
//! A request without a reply is *in doubt*: the server may have executed it, or may execute it later. So each request is
//! recorded before it can reach a server, and removed when its reply arrives.
//!
//! # Cleanup
//!
//! 1. Each request is first *settled* on its own connection. The server executes a connection's commands in order, so an undo
//!    that is sent there runs after the request and is final.
//! 2. If that takes too long or the connection closes, the undo is repeated on any connection, with backoff.
//! 3. A request on a closed connection can still reach the server, so finding no key is not final. The undo is repeated until
//!    one ttl after the connection closed.
//! 4. Cleanup stops early if it deletes the key and only one request can have set it.
//!
//! A quorum has one record for each server, and runs this cleanup for each of them.
//!
//! # Invariant
//!
//! An undo changes a key only while the key holds the token, and a token that is being cleaned up is never used again. An undo
//! can therefore be repeated or delayed without affecting any holder.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::quorum::Acquisition;
use super::ticket::Ticket;
use super::{Backend, BoxFuture, Claim};
use crate::types::error::StoreError;
use crate::types::util::{Backoff, caught_or, lock};

/// After this many successful undos, a request that is still in doubt has almost certainly never reached the server.
const SUFFICIENT_UNDOS: u32 = 2;

/// A request whose reply has not arrived.
pub(crate) trait SentRequest: Send + Sync {
    /// Waits, without a time limit, until the request can no longer be executed. If the connection preserves order,
    /// this also sends an undo on it, which the server executes after the request.
    fn settle<'a>(&'a self, claim: &'a Claim, keep: Duration) -> BoxFuture<'a, Settled>;

    /// Returns `true` if a lower layer may have retried the request and may retry it again. Only a reply rules that
    /// out.
    fn may_be_resent(&self) -> bool {
        false
    }
}

/// A queue position can still turn into a grant.
impl SentRequest for Ticket {
    fn settle<'a>(&'a self, _: &'a Claim, _: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(async move {
            self.taken_over().await;
            Settled::Answered
        })
    }
}

/// How a request without a reply was settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settled {
    /// The request was executed or rejected, and then undone.
    Undone,
    /// The request was executed or rejected, and still needs an undo.
    Answered,
    /// The connection closed first. The request may still reach the server for some time.
    ConnectionEnded,
}

/// Returns an id that is unique while the request is alive.
pub(crate) fn request_id<T: ?Sized>(request: &Arc<T>) -> usize {
    Arc::as_ptr(request).cast::<()>().addr()
}

/// The requests of one token whose replies have not arrived. There is at most one unless a request was retried.
#[derive(Default)]
pub(crate) struct InDoubt(Mutex<State>);

#[derive(Default)]
struct State {
    /// Separate from `earlier`, so that the common case does not allocate.
    latest: Option<Arc<dyn SentRequest>>,
    earlier: Vec<Arc<dyn SentRequest>>,
    ticket: Option<Arc<Ticket>>,
    quorum: Option<Arc<Acquisition>>,
    is_closed: bool,
}

impl InDoubt {
    /// Records a request that may reach the server from now on. After an error, the request must not be sent.
    pub(crate) fn sent(&self, request: Arc<dyn SentRequest>) -> Result<(), StoreError> {
        let mut state = lock(&self.0);
        if state.is_closed {
            return Err(StoreError::unasked("the acquisition was released or cancelled"));
        }
        if let Some(earlier) = state.latest.replace(request) {
            state.earlier.push(earlier);
        }
        Ok(())
    }

    /// Removes the request with this [`request_id`], because its reply has arrived.
    pub(crate) fn answered(&self, request: usize) {
        let is = |other: &Arc<dyn SentRequest>| request_id(other) == request;
        let mut state = lock(&self.0);
        if state.latest.as_ref().is_some_and(is) {
            state.latest = None;
        } else if let Some(index) = state.earlier.iter().rposition(is) {
            state.earlier.remove(index);
        }
    }

    /// Rejects all further requests, so that a task that is still running cannot send one that the cleanup does not know.
    pub(crate) fn close(&self) {
        lock(&self.0).is_closed = true;
    }

    /// Moves the contents to a new record.
    pub(crate) fn take(&self) -> Self {
        Self(Mutex::new(std::mem::take(&mut lock(&self.0))))
    }

    /// Returns the ticket for the backend's queue, if there is one.
    pub(crate) fn ticket(&self) -> Option<Arc<Ticket>> {
        lock(&self.0).ticket.clone()
    }

    /// Returns the ticket for the backend's queue, creating it if needed. All attempts of a claim share one ticket.
    pub(crate) fn ticket_for(&self, claim: &Claim) -> Arc<Ticket> {
        Arc::clone(lock(&self.0).ticket.get_or_insert_with(|| Arc::new(Ticket::new(&claim.token))))
    }

    /// Returns the token's state on the servers of a quorum, if the backend is one.
    pub(crate) fn quorum(&self) -> Option<Arc<Acquisition>> {
        lock(&self.0).quorum.clone()
    }

    /// Like [`quorum`](Self::quorum), but creates the state if needed.
    pub(crate) fn quorum_or(&self, new: impl FnOnce() -> Acquisition) -> Arc<Acquisition> {
        Arc::clone(lock(&self.0).quorum.get_or_insert_with(|| Arc::new(new())))
    }

    /// Returns `true` if a request has no reply yet and may have been executed.
    pub(crate) fn has_requests(&self) -> bool {
        let state = lock(&self.0);
        state.latest.is_some() || !state.earlier.is_empty()
    }

    /// Returns `true` if nothing is in doubt.
    pub(crate) fn is_empty(&self) -> bool {
        let state = lock(&self.0);
        state.latest.is_none()
            && state.earlier.is_empty()
            && state.ticket.as_ref().is_none_or(|ticket| ticket.is_over())
            && state.quorum.as_ref().is_none_or(|quorum| quorum.is_over())
    }

    /// Returns the requests, oldest first.
    pub(crate) fn requests(&self) -> Vec<Arc<dyn SentRequest>> {
        let state = lock(&self.0);
        let ticket = state.ticket.clone().filter(|ticket| !ticket.is_over());
        let ticket = ticket.map(|ticket| ticket as Arc<dyn SentRequest>);
        ticket.into_iter().chain(state.earlier.iter().chain(&state.latest).cloned()).collect()
    }

    /// Returns the number of [`requests`](Self::requests).
    pub(crate) fn count(&self) -> usize {
        self.requests().len()
    }

    /// Cleans up after the requests, or undoes a known grant if there are none. Returns when no key can remain.
    pub(crate) async fn clean_up(&self, cleanup: Cleanup<'_>) {
        let Cleanup { claim, keep, mut until, .. } = cleanup;
        // An undo on a request's own connection does not leave the server's queue.
        let (requests, was_queued) = (self.requests(), self.ticket().is_some());
        let has_one_source = requests.len() + usize::from(cleanup.was_granted) <= 1;
        let settle = requests.iter().map(|request| async move { request.settle(claim, keep()).await });
        let mut unsettled: FuturesUnordered<_> =
            settle.map(|settled| caught_or(settled, || Settled::ConnectionEnded)).collect();
        let mut backoff = Backoff::for_store().or_up_to(claim.ttl / 32);
        let (mut needs_undo, mut has_closed, mut undos, mut retry_at) = (requests.is_empty(), false, 0, None);
        loop {
            let wait = retry_at.unwrap_or_else(|| Instant::now() + cleanup.response_timeout / 3);
            while let Ok(Some(settled)) = timeout_at(wait, unsettled.next()).await {
                needs_undo |= settled != Settled::Undone || was_queued;
                if settled == Settled::ConnectionEnded {
                    (has_closed, until) = (true, until.max(Instant::now() + claim.ttl));
                }
            }
            if !needs_undo && !has_closed && unsettled.is_empty() {
                return;
            }
            if let Some(retry_at) = retry_at {
                sleep_until(retry_at).await;
            }
            // Read this before the undo: a request that is resent and completes during the undo can set the key again.
            let may_be_resent = requests.iter().any(|request| request.may_be_resent());
            if let Some(found) = cleanup.undo().await {
                (needs_undo, undos) = (false, undos + 1);
                if undos == SUFFICIENT_UNDOS {
                    (cleanup.on_sufficient)();
                }
                // Each request is executed at most once, so nothing can set the key again.
                if found && has_one_source && !may_be_resent {
                    return;
                }
            }
            let (now, pause) = (Instant::now(), backoff.pause());
            if now >= until && (unsettled.is_empty() || !may_be_resent) {
                return;
            }
            retry_at = Some(if now < until { until.min(now + pause) } else { now + pause });
        }
    }
}

/// The parameters of the cleanup of one token on one server.
#[derive(Clone, Copy)]
pub(crate) struct Cleanup<'a> {
    pub(crate) backend: &'a dyn Backend,
    /// Limits the number of concurrent undos.
    pub(crate) throttle: &'a Semaphore,
    pub(crate) response_timeout: Duration,
    pub(crate) claim: &'a Claim,
    /// Returns how much longer the keys must be retained.
    pub(crate) keep: &'a (dyn Fn() -> Duration + Sync),
    /// A request other than those in doubt may have set keys that still exist.
    pub(crate) was_granted: bool,
    /// When to stop. This is postponed if a connection closes later.
    pub(crate) until: Instant,
    /// Called when a shutdown no longer needs to wait for the rest of the cleanup.
    pub(crate) on_sufficient: &'a (dyn Fn() + Sync),
}

impl Cleanup<'_> {
    /// Sends an undo. Returns whether a key held the token, or `None` if that is unknown.
    async fn undo(&self) -> Option<bool> {
        let _permit = self.throttle.acquire().await;
        let undo = async { self.backend.undo(self.claim, (self.keep)(), &InDoubt::default()).await.ok() };
        // A user-supplied connection may panic.
        caught_or(undo, || None).await
    }
}

#[cfg(test)]
mod tests;
