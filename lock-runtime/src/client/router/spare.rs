//! Replaces an unresponsive connection, within a budget.
//!
//! A dead connection and a stalled server look the same, and only a *spare* connection tells them
//! apart. One task for each connection waits until it stops replying, and then opens a spare one.
//! The connection that replies first stays in service. If the spare one fails to open, renewals
//! [bypass](crate::client::connection::health) the silent one.
//!
//! A new connection costs a server as much as 30 commands. So each server has at most one spare
//! connection opening at a time, and the attempts become rarer as the silence lasts. An attempt
//! stays open until the next one is due, so that a stalled server can still reply to it. With
//! constant intervals, the handshakes keep an overloaded server from recovering.
//!
//! Behind a proxy, a spare connection need not prove that it reaches Redis, because a slow server and
//! a hung one look alike until the proxy's timeout. A probe with a random key fails calls beside a hung
//! shard, and misses a slow one. A probe with the oldest pending key saves some leases, but lets a hung
//! shard block healthy calls for twice as long. Delaying a second replacement still fails slow calls.

use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::{pending, select};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::cluster::Cluster;
use super::node::{ConnectionKey, Endpoint, Node};
use crate::client::connection::Connection;
use crate::client::connection::handshake::Handshake;
use crate::client::connection::health::Health;
use crate::client::timeout::Urgency;
use crate::util::backoff::{Backoff, Jitter};
use crate::util::mutex::lock;
use futures_util::future::BoxFuture;

/// The range of intervals between attempts to connect that get no reply. Jitter shortens each by up
/// to half.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
const LONGEST_INTERVAL: Duration = Duration::from_secs(4);

/// The growing intervals between attempts to connect that get no reply.
pub(super) struct ConnectIntervals(Backoff);

impl Default for ConnectIntervals {
    fn default() -> Self {
        Self(Backoff::new(FIRST_INTERVAL, LONGEST_INTERVAL))
    }
}

impl ConnectIntervals {
    pub(super) fn next(&mut self, urgency: &Urgency) -> Duration {
        Jitter::random()
            .shorten(self.0.pause())
            .min(longest_interval(urgency))
    }
}

/// A renewal is sent with two thirds of the ttl left, and must survive an outage of half the ttl.
/// That leaves a quarter of its time to reconnect.
fn longest_interval(urgency: &Urgency) -> Duration {
    let interval = |time: Duration| (time / 4).max(FIRST_INTERVAL / 2);
    urgency.shortest().map_or(LONGEST_INTERVAL, interval)
}

/// Limits the spare connections of one server, across all runtimes. It is not a lock, which a
/// blocked runtime could keep.
#[derive(Default)]
pub(super) struct SpareBudget(Mutex<Attempts>);

#[derive(Default)]
struct Attempts {
    next_at: Option<Instant>,
    /// When the attempt that is in progress must end.
    open_until: Option<Instant>,
    intervals: ConnectIntervals,
    /// The latest spare connection replied first.
    has_replaced: bool,
    /// When any spare connection last replied first. Later attempts leave this alone, because
    /// another runtime can begin one just before its connection is closed.
    replaced_at: Option<Instant>,
}

/// An attempt to open a spare connection, until it is dropped.
struct SpareAttempt<'a> {
    budget: &'a SpareBudget,
    ends_at: Instant,
}

impl Drop for SpareAttempt<'_> {
    fn drop(&mut self) {
        lock(&self.budget.0)
            .open_until
            .take_if(|until| *until == self.ends_at);
    }
}

impl SpareBudget {
    /// Waits until an attempt may start.
    async fn admit(&self, connect_timeout: Duration, urgency: &Urgency) -> SpareAttempt<'_> {
        loop {
            match self.try_admit(connect_timeout, urgency) {
                Ok(ends_at) => {
                    return SpareAttempt {
                        budget: self,
                        ends_at,
                    };
                }
                Err(retry_at) => sleep_until(retry_at).await,
            }
        }
    }

    /// Returns `true` while a spare connection is being opened.
    pub(super) fn has_attempt(&self) -> bool {
        lock(&self.0)
            .open_until
            .is_some_and(|until| Instant::now() < until)
    }

    fn try_admit(&self, connect_timeout: Duration, urgency: &Urgency) -> Result<Instant, Instant> {
        let now = Instant::now();
        let mut state = lock(&self.0);
        if let Some(next_at) = state.next_at.filter(|at| now < *at) {
            return Err(next_at);
        }
        if let Some(open_until) = state.open_until.filter(|at| now < *at) {
            // The attempt in progress may end before `open_until`, and its end wakes no task. So
            // check again after the shortest interval.
            return Err(open_until.min(now + FIRST_INTERVAL / 2));
        }
        let interval = state.intervals.next(urgency);
        let ends_at = now + interval.max(connect_timeout);
        state.next_at = Some(now + interval);
        state.open_until = Some(ends_at);
        state.has_replaced = false;
        Ok(ends_at)
    }

    /// Admits the next attempt immediately if the latest one was long ago, or if it replaced a dead
    /// connection. The second does not apply to a connection that `is_unproven`.
    fn begin_silence(&self, is_unproven: bool) {
        let mut state = lock(&self.0);
        let is_rested = state
            .next_at
            .max(state.open_until)
            .is_some_and(|at| Instant::now() >= at + LONGEST_INTERVAL);
        if is_rested || state.has_replaced && !is_unproven {
            let replaced_at = state.replaced_at;
            *state = Attempts::default();
            state.replaced_at = replaced_at;
        }
    }

    fn note_replaced(&self) {
        let mut state = lock(&self.0);
        state.has_replaced = true;
        state.replaced_at = Some(Instant::now());
    }

    /// Returns when a spare connection last replaced another one.
    pub(super) fn replaced_at(&self) -> Option<Instant> {
        lock(&self.0).replaced_at
    }
}

/// Watches one connection. It does not keep the node alive, because the node's connections close
/// with it.
pub(super) struct Supervisor {
    pub(super) node: Weak<Node>,
    pub(super) key: ConnectionKey,
    pub(super) endpoint: Endpoint,
    pub(super) handshake: Arc<Handshake>,
    pub(super) budget: Arc<SpareBudget>,
    pub(super) health: Arc<Health>,
}

impl Supervisor {
    /// The future's type is erased, because it is recursive: a spare connection gets a supervisor
    /// too.
    pub(super) fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                self.health.silence_started().await;
                // Boxed, so that an idle connection does not hold the state of a handshake.
                select(pin!(self.health.silence_ended()), Box::pin(self.replace())).await;
                self.health.set_bypassed(false);
            }
        })
    }

    /// Closes the connection as soon as its requests have somewhere else to go.
    async fn replace(&self) {
        select(pin!(self.open_spare()), pin!(self.node_removed())).await;
        self.health.close();
        pending::<()>().await;
    }

    async fn open_spare(&self) {
        // A paused server, or a proxy in front of a stalled one, completes every handshake. So only
        // a connection that has replied to a request shows that the server worked.
        let is_unproven = self.health.replies() == 0;
        self.budget.begin_silence(is_unproven);
        let spare = loop {
            let attempt = self
                .budget
                .admit(
                    self.handshake.options.connect_timeout(),
                    &self.handshake.server.urgency,
                )
                .await;
            let replies = self.replies_of_node();
            let open = self.endpoint.open(&self.handshake);
            let is_server_stalled = match timeout_at(attempt.ends_at, open).await {
                Ok(Ok(spare)) => break spare,
                Ok(Err(_)) => false,
                Err(_) => self.replies_of_node() == replies,
            };
            drop(attempt);
            // Renewals that are resent to a stalled server would only add to its backlog.
            if !is_server_stalled {
                self.bypass().await;
            }
        };
        self.budget.note_replaced();
        let Some(node) = self.node.upgrade() else {
            return;
        };
        // A firewall that has dropped one connection has probably dropped the others too. If each
        // needed its own spare connection, their requests would time out first.
        let others = if is_unproven {
            Vec::new()
        } else {
            node.connections()
        };
        node.install(self.key, &spare);
        others.iter().for_each(Connection::close);
    }

    /// Returns a number that changes when any connection to the server receives a reply.
    fn replies_of_node(&self) -> u64 {
        let connections = self
            .node
            .upgrade()
            .map_or_default(|node| node.connections());
        let healths = connections.iter().filter_map(Connection::health);
        healths.map(|health| health.replies()).sum()
    }

    /// Sends renewals to another runtime's connection, if there is one to borrow.
    async fn bypass(&self) {
        if let Some(node) = self.node.upgrade() {
            let patience = self.handshake.options.response_timeout() / 3;
            let other = node.borrow_responsive(self.key, patience).await;
            self.health.set_bypassed(other.is_some());
        }
    }

    /// Completes when a Cluster has given the node's slots to another node. For Sentinel, the
    /// failover event closes the connection.
    async fn node_removed(&self) {
        match &self.endpoint {
            Endpoint::InCluster(address, cluster) => {
                Cluster::removed(cluster, &self.node, address).await;
            }
            Endpoint::At(_) | Endpoint::SentinelPrimary(_) => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::client::timeout::Deadline;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the time until the next attempt is admitted.
    async fn delay(budget: &SpareBudget, is_unproven: bool) -> Duration {
        let began = Instant::now();
        budget.begin_silence(is_unproven);
        budget.admit(SECOND, &Urgency::default()).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_become_rarer_until_the_budget_has_rested() {
        let budget = SpareBudget::default();
        for _ in 0..2 {
            assert_eq!(delay(&budget, false).await, Duration::ZERO);
            assert!((SECOND..=SECOND * 2).contains(&delay(&budget, false).await));
            for _ in 0..5 {
                assert!((SECOND * 2..=SECOND * 4).contains(&delay(&budget, false).await));
            }
            sleep(LONGEST_INTERVAL * 2).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replacement_admits_the_next_attempt_unless_the_spare_never_replied() {
        let budget = SpareBudget::default();
        delay(&budget, false).await;
        budget.note_replaced();
        assert_eq!(delay(&budget, false).await, Duration::ZERO);
        budget.note_replaced();
        assert!(delay(&budget, true).await >= SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn short_lease_limits_the_interval_until_it_ends() {
        let urgency = Urgency::default();
        for (seconds, longest) in [(60, 15), (8, 2), (60, 2), (2, 1)] {
            urgency.note_renewal(Deadline::start(SECOND * seconds));
            assert_eq!(longest_interval(&urgency), SECOND * longest);
        }
        sleep(SECOND * 2).await;
        assert_eq!(longest_interval(&urgency), LONGEST_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_attempt_is_open_at_a_time() {
        let budget = SpareBudget::default();
        let _open = budget.admit(SECOND * 10, &Urgency::default()).await;
        assert_eq!(delay(&budget, false).await.as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn replacement_is_remembered_when_another_runtime_begins_an_attempt() {
        let budget = SpareBudget::default();
        budget.note_replaced();
        budget.begin_silence(false);
        let _attempt = budget.admit(SECOND, &Urgency::default()).await;
        assert_eq!(budget.replaced_at(), Some(Instant::now()));
    }
}
