//! The connections to one server.
//!
//! A connection is driven by the runtime that opened it, and stalls or closes with that runtime. A node therefore keeps one
//! connection for each runtime and [`Lane`], opens it on demand, and replaces it when it closes or stalls.
//!
//! A Sentinel primary is one node too. Its address is looked up for every new connection.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use redis::ConnectionAddr;
use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, sleep_until};

use super::config::ConnectConfig;
use super::connection::{Connection, Health};
use super::handshake::{Expected, Handshake};
use super::replay::ReleaseLog;
use super::replicas::{self, Lane, Replication};
use super::router::sentinel::{Confirmed, Sentinels};
use super::timeout::{Deadline, await_until};
use crate::types::error::{StoreError, StoreErrorKind, not_connected};
use crate::types::topology::{Server, ServerRole};
use crate::types::util::lock;

/// The pause after a new connection was rejected, or led to the wrong server again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// How a node finds its server.
#[derive(Clone)]
pub(crate) enum Endpoint {
    At(ConnectionAddr),
    /// The primary that these Sentinels monitor.
    Watched(Arc<Sentinels>),
}

pub(crate) struct Node {
    endpoint: Endpoint,
    /// Index 0 is the plain lane. The others exist only with `.replicas(n)`.
    lanes: Vec<Arc<Handshake>>,
    entries: Entries,
    /// Round-robin counters for the replicated lanes. Connecting has its own, so that no lane is skipped.
    next: AtomicUsize,
    next_to_connect: AtomicUsize,
    /// When reconnecting last led to the wrong server again.
    failed_switch: Mutex<Option<Instant>>,
    latest_address: Mutex<Option<ConnectionAddr>>,
}

/// A runtime and a lane index.
type Key = (Id, usize);

// Every request locks this. The alignment keeps its neighbours out of the contended cache line.
#[derive(Default)]
#[repr(align(128))]
struct Entries(Mutex<Vec<Entry>>);

struct Entry {
    key: Key,
    connection: Option<Connection>,
    /// Set only for a Sentinel primary.
    confirmed: Option<Confirmed>,
    /// The start and the error of the last failed attempt to connect.
    failure: Option<(Instant, StoreError)>,
    /// Held while connecting, so that concurrent callers open only one connection.
    connecting: Arc<tokio::sync::Mutex<()>>,
}

impl Entry {
    fn usable(&self) -> Option<&Connection> {
        self.connection.as_ref().filter(|connection| connection.is_usable())
    }
}

impl Entries {
    fn with<T>(&self, key: Key, access: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        lock(&self.0).iter_mut().find(|entry| entry.key == key).map(access)
    }

    /// Returns the mutex that is held while connecting, and creates the entry if necessary.
    fn connecting(&self, key: Key) -> Arc<tokio::sync::Mutex<()>> {
        let mut entries = lock(&self.0);
        if let Some(entry) = entries.iter().find(|entry| entry.key == key) {
            return Arc::clone(&entry.connecting);
        }
        // New entries are rare, so this is the time to remove those of runtimes that have shut down.
        entries.retain(|entry| {
            entry.key.0 == key.0 || Arc::strong_count(&entry.connecting) > 1 || entry.usable().is_some()
        });
        let connecting = Arc::default();
        entries.push(Entry {
            key,
            connection: None,
            confirmed: None,
            failure: None,
            connecting: Arc::clone(&connecting),
        });
        connecting
    }
}

impl Node {
    pub(crate) fn new(endpoint: &Endpoint, options: &Arc<ConnectConfig>, expected: Expected) -> Self {
        let health = Arc::default();
        let lane = |replication| {
            Arc::new(Handshake::new(Arc::clone(options), expected, replication, Arc::clone(&health)))
        };
        let mut lanes = vec![lane(None)];
        if let Some((wanted, within)) = options.replicas() {
            let replication = Arc::new(Replication::new(wanted, within));
            lanes.extend((0..replicas::CONNECTIONS).map(|_| lane(Some(Arc::clone(&replication)))));
        }
        Self {
            endpoint: endpoint.clone(),
            lanes,
            entries: Entries::default(),
            next: AtomicUsize::new(0),
            next_to_connect: AtomicUsize::new(0),
            failed_switch: Mutex::default(),
            latest_address: Mutex::default(),
        }
    }

    fn lane_index(&self, lane: Lane, counter: &AtomicUsize) -> usize {
        match (lane, self.lanes.len() - 1) {
            (Lane::Plain, _) | (_, 0) => 0,
            (Lane::Renewal, _) => 1,
            (Lane::Replicated, count) => 1 + counter.fetch_add(1, Ordering::Relaxed) % count,
        }
    }

    /// Returns this runtime's connection if it can be used immediately.
    pub(crate) fn usable(&self, lane: Lane, runtime: Id) -> Option<Connection> {
        self.usable_since((runtime, self.lane_index(lane, &self.next)), None)
    }

    /// See [`Sentinels::is_current`] for `since`.
    fn usable_since(&self, key: Key, since: Option<Instant>) -> Option<Connection> {
        self.entries.with(key, |entry| {
            let is_current =
                self.sentinels().is_none_or(|sentinels| sentinels.is_current(entry.confirmed, since));
            if is_current { entry.usable().cloned() } else { None }
        })?
    }

    /// Returns this runtime's connection, and opens one if there is none or only the `stalled` one.
    pub(crate) async fn connection(
        self: &Arc<Self>,
        lane: Lane,
        deadline: Deadline,
        runtime: &Handle,
        stalled: Option<&Connection>,
    ) -> Result<Connection, StoreError> {
        // A stalled connection is replaced in its own lane, because the other lanes may have stalled too.
        let stalled_lane = stalled.and_then(|stalled| {
            stalled.health()?.set_replacing(true);
            let is_stalled =
                |entry: &&Entry| entry.connection.as_ref().is_some_and(|other| other.is_same(stalled));
            lock(&self.entries.0).iter().find(is_stalled).map(|entry| entry.key.1)
        });
        let lane = stalled_lane.unwrap_or_else(|| self.lane_index(lane, &self.next_to_connect));
        let connect = Arc::clone(self).connect(lane, runtime.clone(), stalled.cloned()).boxed();
        await_until(deadline.at(), pin!(connect)).await.unwrap_or_else(|| Err(deadline.error()))
    }

    async fn connect(
        self: Arc<Self>,
        lane: usize,
        runtime: Handle,
        stalled: Option<Connection>,
    ) -> Result<Connection, StoreError> {
        let (key, requested) = ((runtime.id(), lane), Instant::now());
        let guard = self.entries.connecting(key).lock_owned().await;
        if let Some(connection) = self.usable_since(key, Some(requested))
            && stalled.as_ref().is_none_or(|stalled| !connection.is_same(stalled))
        {
            return Ok(connection);
        }
        // Callers that waited for an attempt share its error. Otherwise each would wait for a connect timeout in turn.
        let failure = self.entries.with(key, |entry| entry.failure.clone()).flatten();
        if let Some((_, error)) = failure.clone().filter(|(began, _)| *began >= requested) {
            return Err(error);
        }
        // Spawned, so that a slow connect still succeeds for the next caller after this one has timed out.
        let task = runtime.clone().spawn(async move {
            let _guard = guard;
            if let Some((began, _)) = failure.filter(|(_, error)| error.kind() == StoreErrorKind::Refused) {
                sleep_until(began + RECONNECT_PAUSE).await;
            }
            let began = Instant::now();
            let existing = if stalled.is_none() { self.revalidate(key).boxed().await } else { None };
            let result = match existing {
                Some(connection) => Ok(connection),
                None => self.open_hedged(lane, &runtime).boxed().await,
            };
            match &result {
                Ok(connection) => self.install(key, connection, stalled.as_ref()),
                Err(error) => {
                    self.entries.with(key, |entry| entry.failure = Some((began, error.clone())));
                }
            }
            result
        });
        task.await.unwrap_or_else(|error| Err(not_connected(error)))
    }

    fn install(&self, key: Key, connection: &Connection, stalled: Option<&Connection>) {
        if let (Some(stalled), Some(health)) = (stalled, connection.health()) {
            health.note_replaces();
            // The stalled connection has replied in the meantime, so it stays in service.
            if stalled.is_usable() && !stalled.health().is_some_and(Health::is_being_replaced) {
                return;
            }
        }
        let confirmed = self.sentinels().and_then(|sentinels| sentinels.confirm(connection));
        self.entries
            .with(key, |entry| (entry.connection, entry.confirmed) = (Some(connection.clone()), confirmed));
    }

    /// Returns the existing connection to a Sentinel primary, unless the Sentinels now name another server.
    async fn revalidate(&self, key: Key) -> Option<Connection> {
        let sentinels = self.sentinels()?;
        let connection = self.entries.with(key, |entry| entry.usable().cloned())??;
        if !sentinels.is_followed() {
            sentinels.query_all(Instant::now() + self.options().response_timeout() / 4).await.ok();
        }
        if sentinels.confirm(&connection).is_none() {
            connection.close();
            return None;
        }
        Some(connection)
    }

    /// Opens a connection within the connect timeout, which includes the handshake. Races a second attempt if the first stalls.
    async fn open_hedged(&self, lane: usize, runtime: &Handle) -> Result<Connection, StoreError> {
        let deadline = Deadline::start(self.options().connect_timeout());
        let mut first = self.open(lane, runtime).boxed();
        let stall_at = Instant::now() + deadline.timeout().min(self.options().response_timeout()) / 3;
        if let Some(result) = await_until(stall_at, pin!(&mut first)).await {
            return result;
        }
        let race = async {
            match select(first, self.open(lane, runtime).boxed()).await {
                Either::Left((Err(_), other)) | Either::Right((Err(_), other)) => other.await,
                Either::Left((result, _)) | Either::Right((result, _)) => result,
            }
        };
        await_until(deadline.at(), pin!(race)).await.unwrap_or_else(|| Err(deadline.error()))
    }

    async fn open(&self, lane: usize, runtime: &Handle) -> Result<Connection, StoreError> {
        let connection = match &self.endpoint {
            Endpoint::At(address) => self.lanes[lane].open(address, runtime).await?,
            Endpoint::Watched(sentinels) => sentinels.open_primary(&self.lanes[lane], runtime).await?,
        };
        *lock(&self.latest_address) = connection.address().cloned();
        Ok(connection)
    }

    /// Returns the connections of all runtimes and lanes.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        lock(&self.entries.0).iter().filter_map(|entry| entry.connection.clone()).collect()
    }

    /// Closes every connection, because they lead to the wrong server. Returns `false` if that has just failed to help.
    pub(crate) fn close_wrong_server(&self, wrong: &Connection) -> bool {
        if lock(&self.failed_switch).is_some_and(|at| at.elapsed() < RECONNECT_PAUSE) {
            return false;
        }
        // If another caller has already closed `wrong`, the current connections are new and may be correct.
        if wrong.is_usable() {
            self.connections().iter().for_each(Connection::close);
        }
        wrong.close();
        true
    }

    pub(crate) fn note_failed_switch(&self) {
        *lock(&self.failed_switch) = Some(Instant::now());
    }

    pub(crate) fn options(&self) -> &ConnectConfig {
        &self.lanes[0].options
    }

    pub(crate) fn releases(&self) -> &Arc<ReleaseLog> {
        &self.lanes[0].releases
    }

    pub(crate) fn sentinels(&self) -> Option<&Arc<Sentinels>> {
        if let Endpoint::Watched(sentinels) = &self.endpoint { Some(sentinels) } else { None }
    }

    /// Returns the server's address, or `None` if no Sentinel primary has been found yet.
    pub(crate) fn address(&self) -> Option<ConnectionAddr> {
        match &self.endpoint {
            Endpoint::At(address) => Some(address.clone()),
            Endpoint::Watched(_) => lock(&self.latest_address).clone(),
        }
    }

    /// Returns the address for error messages.
    pub(crate) fn name(&self) -> String {
        self.address().map(|address| address.to_string()).unwrap_or_default()
    }

    pub(crate) fn state(&self, role: ServerRole) -> Option<Server> {
        let is_connected = self.connections().iter().any(Connection::is_usable);
        Some(Server::new(self.address()?.to_string(), role, is_connected))
    }
}

#[cfg(test)]
mod tests;
