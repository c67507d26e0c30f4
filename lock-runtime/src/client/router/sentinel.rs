//! Finds and follows the primary through Sentinel.
//!
//! A demoted primary keeps granting locks for up to ten seconds, without any error, until a
//! Sentinel reconfigures it. So this module subscribes to every Sentinel and closes the old
//! primary's connections at the first report of a failover. Sentinels report up to a second apart,
//! and [`epochs`](super::epochs) decides between them.
//!
//! Events are lost without a subscriber. So each Sentinel is queried right after subscribing, and
//! until [`Sentinels::follow`] runs, they are queried before every use of a connection.

use std::collections::HashMap;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::StreamExt as _;
use futures_util::future::{Either, join, join_all, select};
use futures_util::stream::FuturesUnordered;
use redis::{ConnectionAddr, PushKind, RedisError, Value};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::epochs::Views;
use crate::client::config::address::{LETTUCE_HINT, NOT_TLS_HINT};
use crate::client::config::{ConnectConfig, closed_port_hint, list_addresses, tls_hint};
use crate::client::connection::Connection;
use crate::client::connection::handshake::Handshake;
use crate::client::connection::login::{self, Greeting};
use crate::client::connection::pipeline::{Pipeliner, Setup};
use crate::client::connection::push::Listener;
use crate::client::encoded::command;
use crate::client::error::{Failure, is_wrong_password};
use crate::client::router::node::Node;
use crate::client::slots::Slot;
use crate::client::timeout::Deadline;
use crate::types::error::{Retry, StoreError, StoreErrorKind};
use crate::types::topology::{Server, ServerRole};
use crate::util::backoff::Backoff;

/// The interval for resubscribing, and for polling while there is no subscription.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for polling while the primary does not reply. An attempt to connect lasts longer.
const CONNECTING_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The keep-alive interval of a subscription, which a firewall might otherwise drop.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// After the first reply, the other Sentinels get as long again, plus this.
const STRAGGLER_GRACE: Duration = Duration::from_millis(20);
/// The range of pauses between queries while no primary is known.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

const LOGIN_HINT: &str = "Sentinels have their own credentials: pass them as ?sentinel_password=… and, for an ACL user, \
    &sentinel_user=…, with `%` written as `%25`";

const SWITCHED: &str = "+switch-master";
/// Published before [`SWITCHED`], by the Sentinel that leads the failover.
const PROMOTED: &str = "+promoted-slave";

/// The Sentinels of one primary.
#[allow(
    clippy::struct_field_names,
    reason = "`sentinels` is the clearest name for the list"
)]
pub(crate) struct Sentinels {
    sentinels: Vec<Sentinel>,
    name: String,
    /// The settings for connections to Sentinels.
    options: ConnectConfig,
    /// The settings for connections to data servers.
    data: Arc<ConnectConfig>,
    views: watch::Sender<Views>,
    /// A copy of [`Views::changes`] that every request can read without a lock.
    changes: AtomicUsize,
    /// Failovers are detected in the background.
    is_followed: AtomicBool,
}

/// Records when a connection was last known to lead to the primary.
#[derive(Clone, Copy)]
pub(crate) struct Confirmed {
    changes: usize,
    at: Instant,
}

struct Sentinel {
    address: ConnectionAddr,
    is_subscribed: AtomicBool,
}

impl Sentinels {
    pub(crate) fn new(
        addresses: Vec<ConnectionAddr>,
        name: String,
        options: ConnectConfig,
        data: Arc<ConnectConfig>,
    ) -> Self {
        let views = watch::Sender::new(Views::of(addresses.len()));
        let sentinels = addresses.into_iter();
        let sentinels = sentinels.map(|address| Sentinel {
            address,
            is_subscribed: AtomicBool::new(false),
        });
        Self {
            sentinels: sentinels.collect(),
            name,
            options,
            data,
            views,
            changes: AtomicUsize::new(0),
            is_followed: AtomicBool::new(false),
        }
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = Server> {
        self.sentinels.iter().map(
            |Sentinel {
                 address,
                 is_subscribed,
             }| {
                Server::new(
                    address.to_string(),
                    ServerRole::Sentinel,
                    is_subscribed.load(Ordering::Relaxed),
                )
            },
        )
    }

    fn any_subscribed(&self) -> bool {
        self.sentinels
            .iter()
            .any(|sentinel| sentinel.is_subscribed.load(Ordering::Relaxed))
    }

    fn changes(&self) -> usize {
        self.changes.load(Ordering::Acquire)
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.is_followed.load(Ordering::Acquire)
    }

    pub(crate) fn note_followed(&self) {
        self.is_followed.store(true, Ordering::Release);
    }

    fn views(&self) -> watch::Receiver<Views> {
        self.views.subscribe()
    }

    /// Returns `Some` if the connection leads to the current primary.
    pub(crate) fn confirm(&self, connection: &Connection) -> Option<Confirmed> {
        let views = self.views.borrow();
        let is_primary = views
            .candidates()
            .iter()
            .any(|primary| connection.address() == Some(primary));
        is_primary.then(|| Confirmed {
            changes: views.changes(),
            at: Instant::now(),
        })
    }

    /// Returns `true` if a confirmation is still valid. Unless failovers are followed, it must be
    /// no older than `since`.
    pub(crate) fn is_current(&self, confirmed: Option<Confirmed>, since: Option<Instant>) -> bool {
        confirmed.is_some_and(|Confirmed { changes, at }| {
            (self.is_followed() || since.is_some_and(|since| at >= since))
                && changes == self.changes()
        })
    }

    /// Connects to the server that the Sentinels name and that reports itself as a primary.
    pub(crate) async fn open_primary(
        &self,
        handshake: &Arc<Handshake>,
    ) -> Result<Connection, StoreError> {
        let began = Instant::now();
        // Distant Sentinels may need the connect timeout to reply. A search that keeps failing ends
        // before the deadline of a call, which has a less useful error.
        let replies_due = began + self.data.connect_timeout();
        let give_up = began
            + self
                .data
                .response_timeout()
                .min(self.data.connect_timeout())
                * 3
                / 4;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut views = self.views();
        let mut is_known = self.is_followed();
        let mut cause = None;
        'search: loop {
            if !is_known {
                let failure = self.query_all(replies_due).boxed().await.err();
                // An earlier error says more than the final timeout.
                if cause.is_none() || Instant::now() < replies_due {
                    cause = failure;
                }
            }
            let candidates = views.borrow_and_update().candidates();
            for candidate in candidates {
                // Abandons the attempt if the primary changes, because the old one may be
                // unresponsive.
                match select(
                    self.open(handshake, &candidate).boxed(),
                    pin!(views.changed()),
                )
                .await
                {
                    Either::Left((Ok(connection), _)) if self.confirm(&connection).is_some() => {
                        return Ok(connection);
                    }
                    Either::Left((Err(error), _)) => cause = Some(error),
                    Either::Left((Ok(_), _)) | Either::Right(_) => {
                        is_known = true;
                        continue 'search;
                    }
                }
            }
            let pause = backoff.pause();
            if Instant::now() + pause >= give_up {
                return Err(self.no_primary(cause));
            }
            is_known = timeout(pause, views.changed()).await.is_ok();
        }
    }

    /// Connects to a candidate, and polls the Sentinels while it does not reply. They publish no
    /// failover event when they are reset.
    async fn open(
        &self,
        handshake: &Arc<Handshake>,
        candidate: &ConnectionAddr,
    ) -> Result<Connection, StoreError> {
        let mut open = handshake.open(candidate).boxed();
        let opened = loop {
            if let Ok(opened) = timeout(CONNECTING_POLL_INTERVAL, &mut open).await {
                break opened;
            }
            self.note_reachable(false);
            let query = self.query_all(Instant::now() + self.options.connect_timeout());
            if let Either::Left((opened, _)) = select(&mut open, query.boxed()).await {
                break opened;
            }
        };
        self.note_reachable(opened.is_ok());
        opened
    }

    fn note_reachable(&self, is_reachable: bool) {
        self.views.send_if_modified(|views| {
            views.note_reachable(is_reachable);
            false
        });
    }

    fn no_primary(&self, cause: Option<StoreError>) -> StoreError {
        let retry = match cause.as_ref().map(|cause| (cause.kind(), cause.retry())) {
            Some((StoreErrorKind::Refused, Retry::Always)) => Retry::Always,
            _ => Retry::IfWaiting,
        };
        let cause = cause.map_or_default(|cause| format!(": {cause}"));
        let text = format!("no primary is known for {:?}{cause}", self.name);
        StoreError::new(StoreErrorKind::Connection, text).with_retry(retry)
    }

    /// Returns the error for a connection to the primary that was not open by its deadline.
    pub(crate) fn timed_out(&self, deadline: Deadline) -> StoreError {
        if self.changes() == 0 {
            return self.no_primary(Some(self.no_reply()));
        }
        let primaries = self.views.borrow().candidates();
        self.data.timed_out(deadline, &primaries)
    }

    fn no_reply(&self) -> StoreError {
        let addresses = self.sentinels.iter().map(|sentinel| &sentinel.address);
        StoreError::new(StoreErrorKind::Connection, "no Sentinel replied in time")
            .at(list_addresses(addresses))
            .with_hint(closed_port_hint())
            .with_hint(self.timeout_hint())
    }

    /// Follows failovers indefinitely: closes the node's stale connections, and tells its observer.
    pub(crate) async fn follow(&self, node: &Node) {
        let mut views = self.views();
        self.query_all(Instant::now() + self.data.response_timeout())
            .await
            .ok();
        let close_stale = async {
            loop {
                views.mark_unchanged();
                let connections = node.connections();
                connections
                    .iter()
                    .filter(|connection| self.confirm(connection).is_none())
                    .for_each(Connection::close);
                self.note_followed();
                if views.changed().await.is_err() {
                    return;
                }
                node.note_slots_moved(&[Slot(0)]);
            }
        };
        join(self.listen(), close_stale).await;
    }

    /// Queries all Sentinels until `until` at the latest. Fails if none of them names a primary.
    pub(crate) async fn query_all(&self, until: Instant) -> Result<(), StoreError> {
        let mut queries: FuturesUnordered<_> = (0..self.sentinels.len())
            .map(|index| self.query(index).boxed())
            .collect();
        let began = Instant::now();
        let mut until = until;
        let mut is_known = false;
        let mut failure = None;
        while let Ok(Some(reply)) = timeout_at(until, queries.next()).await {
            match reply {
                Ok(()) if is_known => {}
                Ok(()) => {
                    is_known = true;
                    until = until.min(Instant::now() + began.elapsed() + STRAGGLER_GRACE);
                }
                Err(error) => failure = Some(error),
            }
        }
        if is_known {
            return Ok(());
        }
        Err(failure.unwrap_or_else(|| self.no_reply()))
    }

    /// Returns advice for a timeout: a server without TLS does not reply to a TLS handshake.
    fn timeout_hint(&self) -> Option<&'static str> {
        matches!(
            self.sentinels.first()?.address,
            ConnectionAddr::TcpTls { .. }
        )
        .then_some(NOT_TLS_HINT)
    }

    async fn query(&self, index: usize) -> Result<(), StoreError> {
        let sentinel = &self.sentinels[index].address;
        let failed = |text: String| {
            StoreError::new(StoreErrorKind::Connection, text).at(format!("Sentinel {sentinel}"))
        };
        let broken = |error: RedisError| {
            let needs_login = error.code() == Some("NOAUTH") || is_wrong_password(&error);
            failed(self.options.without_secrets(&error.to_string()))
                .with_hint(tls_hint(sentinel, &error))
                .with_hint(
                    needs_login.then(|| self.options.placeholder_hint().unwrap_or(LOGIN_HINT)),
                )
        };
        let queries = async {
            let open = login::open(sentinel, &self.options, Greeting::Resp2, Setup::default());
            let (connection, _) = open.await.map_err(|failure| match failure {
                Failure::Reply(error) | Failure::Closed(error) => broken(error),
                Failure::Store(error) => error,
            })?;
            // The epoch is read first, because an address that is newer than its epoch is harmless.
            let queries = ["MASTER", "GET-MASTER-ADDR-BY-NAME"]
                .map(|name| command(&["SENTINEL", name, &self.name]));
            let mut replies = connection.query_all(queries.into()).await.map_err(broken)?;
            let address = replies.pop().unwrap_or(Ok(Value::Nil));
            // The ACL may deny `SENTINEL MASTER`.
            let epoch = replies
                .pop()
                .and_then(|primary| parse_epoch(&primary.ok()?));
            match address.and_then(|address| Ok(redis::from_redis_value(address)?)) {
                Ok(Some((host, port))) => {
                    self.observe(index, host, port, epoch);
                    Ok(())
                }
                Ok(None) => Err(failed(format!(
                    "it does not monitor a primary named {:?}",
                    self.name
                ))
                .with_hint(self.name.contains('#').then_some(LETTUCE_HINT))),
                Err(error) if error.to_string().to_lowercase().contains("unknown command") => {
                    Err(failed(
                        "it is a data server, not a Sentinel: list the Sentinels in the URL"
                            .to_owned(),
                    ))
                }
                Err(error) => Err(broken(error)),
            }
        };
        let within = self.options.connect_timeout();
        let late = || {
            failed(format!("no response within {} ms", within.as_millis()))
                .with_hint(closed_port_hint())
                .with_hint(self.timeout_hint())
        };
        timeout(within, queries)
            .await
            .unwrap_or_else(|_| Err(late()))
    }

    fn observe(&self, index: usize, host: String, port: u16, epoch: Option<u64>) {
        let primary = self.data.announced(host, port);
        self.views.send_if_modified(|views| {
            let has_changed = views.observe(index, primary, epoch);
            self.changes.store(views.changes(), Ordering::Release);
            has_changed
        });
    }

    /// Keeps a subscription to every Sentinel, and polls while there is none.
    async fn listen(&self) {
        let each = (0..self.sentinels.len()).map(|index| async move {
            loop {
                let began = Instant::now();
                self.listen_to(index).boxed().await;
                // Resubscribes immediately if the subscription lasted longer than the interval.
                sleep_until(began + POLL_INTERVAL).await;
            }
        });
        let query = async {
            loop {
                sleep(POLL_INTERVAL).await;
                if !self.any_subscribed() {
                    self.query_all(Instant::now() + self.options.connect_timeout())
                        .await
                        .ok();
                }
            }
        };
        join(join_all(each), query).await;
    }

    /// Listens to one Sentinel until the connection fails or stalls.
    async fn listen_to(&self, index: usize) {
        let within = self.options.connect_timeout();
        let Ok(Some((connection, mut events))) = timeout(within, self.subscribe(index)).await
        else {
            return;
        };
        let is_subscribed = &self.sentinels[index].is_subscribed;
        is_subscribed.store(true, Ordering::Relaxed);
        let _subscribed = DropGuard::new(is_subscribed, |it| it.store(false, Ordering::Relaxed));
        loop {
            // Catches up on failovers from before the subscription.
            self.query(index).boxed().await.ok();
            match timeout(PROBE_INTERVAL, events.recv()).await {
                Ok(Some(event)) => {
                    if let Some((host, port)) = self.new_primary(&event) {
                        self.observe(index, host, port, None);
                    }
                }
                // Subscribing again serves as a keep-alive.
                Err(_) => {
                    let probe = connection.subscribe("SUBSCRIBE", vec![SWITCHED.to_owned()]);
                    if !matches!(timeout(within, probe).await, Ok(Ok(()))) {
                        return;
                    }
                }
                Ok(None) => return,
            }
        }
    }

    async fn subscribe(
        &self,
        index: usize,
    ) -> Option<(Pipeliner, mpsc::UnboundedReceiver<String>)> {
        let (sender, events) = mpsc::unbounded_channel();
        let address = &self.sentinels[index].address;
        let setup = Setup {
            listener: Some(Box::new(Events(sender))),
            ..Setup::default()
        };
        let open = login::open(address, &self.options, Greeting::Resp2, setup);
        let (connection, _) = open.await.ok()?;
        let subscribe = |channel: &str| connection.subscribe("SUBSCRIBE", vec![channel.to_owned()]);
        subscribe(SWITCHED).await.ok()?;
        // The ACL may deny this channel. The failover is then reported a little later.
        subscribe(PROMOTED).await.ok();
        Some((connection, events))
    }

    /// Parses `NAME old-host old-port new-host new-port`.
    fn new_primary(&self, event: &str) -> Option<(String, u16)> {
        let rest = event.strip_prefix(self.name.as_str())?.strip_prefix(' ')?;
        let mut words = rest.split(' ').skip(2);
        let host = words.next()?.to_owned();
        Some((host, words.next()?.parse().ok()?))
    }
}

/// Passes on the text of each event.
struct Events(mpsc::UnboundedSender<String>);

impl Listener for Events {
    fn on_value(&mut self, value: &Value) {
        if let Value::Push { kind, data } = value
            && let (PushKind::Message, [_, event]) = (kind, &data[..])
        {
            let event = redis::from_redis_value_ref(event);
            self.0.send(event.unwrap_or_default()).ok();
        }
    }
}

/// Extracts the epoch from the reply to `SENTINEL MASTER`.
fn parse_epoch(reply: &Value) -> Option<u64> {
    let fields: HashMap<String, String> = redis::from_redis_value_ref(reply).ok()?;
    fields.get("config-epoch")?.parse().ok()
}

#[cfg(test)]
mod tests;
