//! A connection: sends commands, records them as in doubt, watches keys and tracks its own health.
//!
//! A connection is either *owned* (opened by this crate, with a FIFO [`pipeline`](super::pipeline)) or
//! [*external*](super::external) (supplied by the application).
//!
//! # Invariants
//!
//! - A command is recorded in [`InDoubt`] before it can reach the server. The record is removed only by a successful reply, or
//!   by an error reply that proves that nothing was changed.
//! - Closing a connection only takes it out of service. The socket stays open while cleanup holds a record, so that the
//!   release can be sent behind the request in doubt.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use redis::{Cmd, ConnectionAddr, RedisError, Value};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::command::{By, Request};
use super::error::{self, ErrorClass, Failure};
use super::external::External;
use super::native::NativeSupport;
use super::pipeline::{Framing, Pipeliner};
use super::reply;
use super::timeout::await_until;
use super::tracking::{Changes, Tracking};
use super::unawaited::Unawaited;
use crate::backend::{BoxFuture, Claim, DetachedOutcome, InDoubt, SentRequest, Settled, request_id};
use crate::types::util::lock;

/// The delay before `CLIENT TRACKING` is retried after a temporary failure.
const TRACKING_RETRY: Duration = Duration::from_millis(100);
/// A server that has been loading its data for this long may have been replaced.
const LOADING_TOO_LONG: Duration = Duration::from_secs(1);
/// How long hedging is delayed after a server turned out to be slow, so that it is not flooded with new connections.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// A handle to a connection. The socket is closed when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Kind>);

// Keeps the fields out of the cache line of the reference count, which every request changes.
#[repr(align(128))]
enum Kind {
    Owned(Owned),
    External(External),
}

pub(crate) struct Owned {
    pub(crate) address: ConnectionAddr,
    pub(crate) health: Arc<Health>,
    pub(crate) pipeliner: Arc<Pipeliner>,
    /// The server may keep replying after another one has replaced it.
    pub(crate) may_fail_over: bool,
    /// Aborted when the connection is dropped.
    pub(crate) tasks: Vec<AbortHandle>,
    /// The connection is subscribed to the wait queue's channels.
    pub(crate) is_subscribed: Arc<AtomicBool>,
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.health.close();
    }
}

impl Connection {
    pub(crate) fn owned(owned: Owned) -> Self {
        Self(Arc::new(Kind::Owned(owned)))
    }

    pub(crate) fn external(external: External) -> Self {
        Self(Arc::new(Kind::External(external)))
    }

    fn as_owned(&self) -> Option<&Owned> {
        if let Kind::Owned(owned) = &*self.0 { Some(owned) } else { None }
    }

    pub(crate) fn as_external(&self) -> Option<&External> {
        if let Kind::External(external) = &*self.0 { Some(external) } else { None }
    }

    /// Sends one command and waits for its reply, without a time limit.
    pub(crate) async fn send(
        &self,
        command: Cmd,
        framing: Framing,
        in_doubt: &InDoubt,
    ) -> Result<Value, Failure> {
        let (result, id) = match &*self.0 {
            Kind::Owned(Owned { pipeliner, .. }) => {
                let breaker = pipeliner.replication.as_ref().filter(|_| framing.is_gated);
                let _trial = breaker.map(|breaker| breaker.admit()).transpose()?;
                in_doubt.sent(Arc::<Kind>::clone(&self.0))?;
                (pipeliner.request(command, framing).await, request_id(&self.0))
            }
            Kind::External(external) => external.request(command, in_doubt).boxed().await?,
        };
        let is_resolved = match &result {
            Ok(_) => true,
            Err(Failure::Reply(error)) => {
                if let Some(health) = self.health() {
                    health.note_error(error);
                }
                // If the connection resends by itself, another server may have executed an earlier copy.
                let covers_all_copies = !self.may_resend() || error::classify(error) == ErrorClass::Refused;
                covers_all_copies && error::has_changed_nothing(error)
            }
            Err(_) => false,
        };
        if is_resolved {
            in_doubt.answered(id);
        }
        result
    }

    /// Queues a release that no caller awaits.
    pub(crate) fn send_unawaited(&self, command: Cmd, release: Unawaited) {
        match self.as_owned() {
            Some(owned) => owned.pipeliner.send_unawaited(command, release),
            None => release.finish(DetachedOutcome::Unsent),
        }
    }

    /// Watches keys that later commands read.
    ///
    /// Returns `None` if changes cannot be pushed: on an external connection, without RESP3, or without `CLIENT TRACKING`.
    pub(crate) async fn watch(&self, keys: &[Arc<str>], give_up: Instant) -> Option<Changes> {
        let tracking = self.tracking()?;
        match self.enable_tracking(tracking, give_up).await {
            Some(accepted) => accepted.then(|| tracking.watch(keys)),
            None => Some(Changes::AssumedAt(Instant::now() + TRACKING_RETRY)),
        }
    }

    /// Returns `true` if the server pushes key changes. Enables tracking if necessary.
    pub(crate) async fn gets_pushes(&self, give_up: Instant) -> bool {
        let Some(tracking) = self.tracking() else { return false };
        self.enable_tracking(tracking, give_up).await == Some(true)
    }

    /// Returns whether the server accepts `CLIENT TRACKING`, or `None` after a temporary failure.
    async fn enable_tracking(&self, tracking: &Tracking, give_up: Instant) -> Option<bool> {
        if let Some(accepted) = tracking.accepted.get() {
            return Some(*accepted);
        }
        let enable = async || {
            let (mut command, in_doubt) = (redis::cmd("CLIENT"), InDoubt::default());
            command.arg("TRACKING").arg("ON");
            match await_until(give_up, pin!(self.send(command, Framing::default(), &in_doubt))).await {
                Some(Ok(_)) => Ok(true),
                Some(Err(Failure::Reply(error))) if error::classify(&error) == ErrorClass::Refused => {
                    Ok(false)
                }
                _ => Err(()),
            }
        };
        tracking.accepted.get_or_try_init(enable).boxed().await.ok().copied()
    }

    fn tracking(&self) -> Option<&Arc<Tracking>> {
        self.health()?.tracking.as_ref()
    }

    /// Returns `false` if the connection is known not to receive wait queue messages.
    pub(crate) fn supports_queue(&self) -> bool {
        self.as_owned().is_some_and(|owned| owned.is_subscribed.load(Ordering::Acquire))
            && self.tracking().is_some_and(|tracking| tracking.accepted.get() != Some(&false))
    }

    /// Returns `true` if the server remembers the keys that this connection reads.
    pub(crate) fn is_tracked(&self) -> bool {
        self.tracking().is_some_and(|tracking| tracking.accepted.get() == Some(&true))
    }

    /// In a Cluster, subscribes to the key's shard channel. Until then, notifications arrive on the ordinary channel.
    pub(crate) fn listen_for(&self, key: &Arc<str>) {
        if let Some(queued) = self.tracking().and_then(|tracking| tracking.queued.get()) {
            queued.try_send(Arc::clone(key)).ok();
        }
    }

    /// Returns the prefix of this Cluster node's wait queue messages. It is empty for other servers.
    pub(crate) fn node(&self) -> &str {
        self.tracking().and_then(|tracking| tracking.node.get()).map_or("", |node| node)
    }

    /// Takes an owned connection out of service. Only the application can replace an external one.
    pub(crate) fn close(&self) {
        if let Some(health) = self.health() {
            health.close();
        }
    }

    pub(crate) fn is_usable(&self) -> bool {
        let Some(Owned { health, pipeliner, .. }) = self.as_owned() else { return true };
        if health.is_usable() && health.is_suspect(pipeliner.is_idle()) {
            health.close();
        }
        health.is_usable()
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn address(&self) -> Option<&ConnectionAddr> {
        self.as_owned().map(|owned| &owned.address)
    }

    /// Returns when a request without any progress counts as stalled.
    pub(crate) fn stall_at(&self, began: Instant, give_up: Instant) -> Instant {
        let Some(Owned { health, pipeliner, .. }) = self.as_owned() else { return give_up };
        let time = give_up.saturating_duration_since(began);
        // A connection that is blocked in `WAIT` replies to nothing else, and looks stalled too.
        let is_slow = pipeliner.replication.is_some()
            || lock(&health.server.slow_until).is_some_and(|until| began < until);
        began + if is_slow { time * 3 / 4 } else { time / 3 }
    }

    /// Records that a connection that looked stalled has replied after all.
    pub(crate) fn note_slow(&self) {
        if let Some(Owned { health, pipeliner, .. }) = self.as_owned() {
            health.set_replacing(false);
            if pipeliner.replication.is_none() {
                *lock(&health.server.slow_until) = Some(Instant::now() + SLOW_FOR);
            }
        }
    }

    /// Returns a counter that grows whenever an owned connection receives replies.
    pub(crate) fn replies(&self) -> u64 {
        self.health().map_or(0, |health| health.replies.load(Ordering::Relaxed))
    }

    /// Returns `true` if the connection may resend a command by itself.
    pub(crate) fn may_resend(&self) -> bool {
        self.as_external().is_some_and(External::may_resend)
    }

    pub(crate) fn native(&self) -> Option<&NativeSupport> {
        self.health().map(|health| &health.server.native)
    }

    pub(crate) fn health(&self) -> Option<&Health> {
        self.as_owned().map(|owned| &*owned.health)
    }
}

/// Cleans up by queuing a release behind the request. Its reply proves that the request can no longer be executed.
impl SentRequest for Kind {
    fn settle<'a>(&'a self, claim: &'a Claim, keep: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(async move {
            // Requests on an external connection have records of their own.
            let Self::Owned(Owned { pipeliner, may_fail_over, .. }) = self else {
                return Settled::ConnectionEnded;
            };
            // Sent as text, because `NOSCRIPT` would need a second request.
            let release = Request::release(claim, keep).command(By::Text);
            let reply = pipeliner.send(release, Framing::default()).await;
            if matches!(reply, Err(Failure::Closed(_))) {
                return Settled::ConnectionEnded;
            }
            // After a failover, the new primary may have the request but not the release.
            if !may_fail_over && reply::parse_undo(reply, claim.keys.len()).is_ok() {
                Settled::Undone
            } else {
                Settled::Answered
            }
        })
    }
}

/// The state that all connections to one server share.
#[derive(Default)]
pub(crate) struct ServerHealth {
    /// How many connections were closed because they had stalled. A firewall that has dropped one connection has probably
    /// dropped the idle ones too.
    stalls: AtomicUsize,
    slow_until: Mutex<Option<Instant>>,
    pub(crate) native: NativeSupport,
}

/// The state of an owned connection, shared with its tasks.
pub(crate) struct Health {
    /// Shared with the push handler, which sets it on a disconnection.
    is_closed: Arc<AtomicBool>,
    replies: AtomicU64,
    /// The connection has stalled, and a replacement is being opened.
    is_replacing: AtomicBool,
    /// The first and the latest of an unbroken series of `LOADING` replies.
    loading: Mutex<Option<(Instant, Instant)>>,
    /// `None` without RESP3.
    tracking: Option<Arc<Tracking>>,
    server: Arc<ServerHealth>,
    /// [`ServerHealth::stalls`] when this connection was last known to be in use.
    stalls_seen: AtomicUsize,
}

impl Health {
    pub(crate) fn new(
        is_closed: Arc<AtomicBool>,
        tracking: Option<Arc<Tracking>>,
        server: Arc<ServerHealth>,
    ) -> Self {
        Self {
            is_closed,
            replies: AtomicU64::new(0),
            is_replacing: AtomicBool::new(false),
            loading: Mutex::default(),
            tracking,
            stalls_seen: AtomicUsize::new(server.stalls.load(Ordering::Relaxed)),
            server,
        }
    }

    pub(crate) fn note_reply(&self) {
        self.replies.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn is_usable(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn close(&self) {
        if !self.is_closed.swap(true, Ordering::AcqRel) && self.is_being_replaced() {
            self.server.stalls.fetch_add(1, Ordering::Relaxed);
        }
        // Waiters can no longer rely on pushes, so they must retry.
        if let Some(tracking) = &self.tracking {
            tracking.notify_all();
        }
    }

    /// Exempts this connection from the stall of the one that it replaces.
    pub(crate) fn note_replaces(&self) {
        self.stalls_seen.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns `true` if this connection is idle and another one has stalled. A busy connection detects its own stall.
    fn is_suspect(&self, is_idle: bool) -> bool {
        let stalls = self.server.stalls.load(Ordering::Relaxed);
        if self.stalls_seen.load(Ordering::Relaxed) >= stalls {
            return false;
        }
        if !is_idle {
            self.stalls_seen.store(stalls, Ordering::Relaxed);
        }
        is_idle
    }

    pub(crate) fn set_replacing(&self, is_replacing: bool) {
        self.is_replacing.store(is_replacing, Ordering::Release);
    }

    pub(crate) fn is_being_replaced(&self) -> bool {
        self.is_replacing.load(Ordering::Acquire)
    }

    fn note_error(&self, error: &RedisError) {
        if error::is_loading(error) {
            let (now, mut loading) = (Instant::now(), lock(&self.loading));
            let first =
                loading.filter(|(_, last)| now - *last < LOADING_TOO_LONG).map_or(now, |(first, _)| first);
            *loading = Some((first, now));
        }
    }

    /// Returns `true` if the server has kept replying `LOADING` for [`LOADING_TOO_LONG`].
    pub(crate) fn has_been_loading(&self) -> bool {
        lock(&self.loading).is_some_and(|(first, last)| last - first >= LOADING_TOO_LONG)
    }
}

#[cfg(test)]
mod tests;
