//! Opens a connection: negotiates the protocol, checks the server's role, loads a script and
//! subscribes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join3;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionAddr, ErrorKind, ProtocolVersion,
    RedisConnectionInfo, RedisError, Value,
};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::health::Health;
use super::hello::{Hello, Role, ServerMode};
use super::pipeline::{CHANNEL_CAPACITY, Pipeliner};
use super::replicas::Replication;
use super::shard::ShardListener;
use super::tracking::{Pushes, Tracking};
use crate::backend::redis::client::config::dns::Resolver;
use crate::backend::redis::client::config::{
    ConnectConfig, Credentials, is_closed_by_peer, tls_hint,
};
use crate::backend::redis::client::connection::{Connection, Owned};
use crate::backend::redis::client::error::{self, ErrorClass};
use crate::backend::redis::client::hooks::{Hooks, ServerObserver};
use crate::backend::redis::client::router::spare::Urgency;
use crate::backend::redis::client::script::{NO_OP, Script};
use crate::backend::redis::client::script_access::{self, NativeSupport, ScriptAccess, Uploads};
use crate::types::error::{StoreError, StoreErrorKind};

/// The longest pause before a failed reauthentication is retried.
const REAUTH_RETRY: Duration = Duration::from_secs(1);
/// The minimum interval between reauthentications, however soon the credentials expire.
const MIN_REAUTH_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a subscription is retried after a temporary error.
const SUBSCRIBE_RETRY: Duration = Duration::from_millis(100);

/// The kind of server that the URL promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A primary outside a Cluster.
    Standalone,
    /// A Sentinel primary. It may have been replaced without knowing it yet.
    Watched,
    /// A Cluster node. Its role is not checked, because it redirects what it must not execute.
    ClusterNode,
}

impl Expected {
    /// Rejects another kind of server. Properties that the server does not report are not checked.
    fn check(self, hello: Hello) -> Result<(), StoreError> {
        let (kind, text) = match (self, hello) {
            (Self::ClusterNode, _) => return Ok(()),
            (
                _,
                Hello {
                    mode: Some(ServerMode::Cluster),
                    ..
                },
            ) => (
                StoreErrorKind::Configuration,
                "this server is a node of a cluster: write redis+cluster:// instead of redis://",
            ),
            (
                _,
                Hello {
                    mode: Some(ServerMode::Sentinel),
                    ..
                },
            ) => (
                StoreErrorKind::Configuration,
                "this server is a Sentinel, which stores no keys: write redis+sentinel://host:26379/NAME, where NAME is \
                 the primary's name in the Sentinel configuration",
            ),
            (
                _,
                Hello {
                    role: Some(Role::Replica),
                    ..
                },
            ) => (
                StoreErrorKind::Refused,
                "READONLY this server is a replica and cannot grant locks: connect to its primary, or write \
                 redis+sentinel://host:26379/NAME to find the primary through Sentinel",
            ),
            (Self::Standalone | Self::Watched, _) => return Ok(()),
        };
        Err(StoreError::new(kind, text))
    }
}

/// The state that all connections to one server share.
pub(crate) struct ServerState {
    pub(crate) observer: Option<Arc<dyn ServerObserver>>,
    pub(crate) preloaded_script: &'static Script,
    pub(crate) native: NativeSupport,
    pub(crate) scripts: ScriptAccess,
    pub(crate) urgency: Urgency,
}

impl ServerState {
    pub(crate) fn new(options: &ConnectConfig) -> Arc<Self> {
        Arc::new(Self {
            observer: options.hooks().map(Hooks::observe_server),
            preloaded_script: options.hooks().map_or(&NO_OP, Hooks::preloaded_script),
            native: NativeSupport::default(),
            scripts: ScriptAccess::default(),
            urgency: Urgency::default(),
        })
    }
}

/// Opens the connections of one lane of one server.
pub(crate) struct Handshake {
    pub(crate) options: Arc<ConnectConfig>,
    pub(crate) server: Arc<ServerState>,
    expected: Expected,
    replication: Option<Arc<Replication>>,
    resolver: Resolver,
}

impl Handshake {
    pub(crate) fn new(
        options: Arc<ConnectConfig>,
        expected: Expected,
        replication: Option<Arc<Replication>>,
        server: Arc<ServerState>,
    ) -> Self {
        Self {
            options,
            expected,
            replication,
            resolver: Resolver::default(),
            server,
        }
    }

    /// Opens a connection on this runtime.
    pub(crate) async fn open(
        self: &Arc<Self>,
        address: &ConnectionAddr,
        runtime: &Handle,
    ) -> Result<Connection, StoreError> {
        let Opened {
            mut connection,
            tracking,
            valid_for,
            ended,
            channels,
            subscribed,
            round_trip,
        } = self.negotiate(address, runtime).boxed().await?;
        if let Some(replication) = &self.replication {
            replication
                .check(&mut connection)
                .await
                .map_err(|error| error.at(address))?;
        }
        if self.options.tries_native_commands() {
            self.server.native.reset();
        }
        let health = Arc::new(Health::new(runtime.clone(), ended, tracking, round_trip));
        let pipeliner = Arc::new(Pipeliner::new(
            connection.clone(),
            Arc::clone(&health),
            self.replication.clone(),
        ));
        let mut tasks = vec![pipeliner.spawn(runtime)];
        tasks
            .extend(valid_for.map(|valid| self.spawn_reauth(&connection, valid, &health, runtime)));
        tasks.extend(
            self.shard_listener(address, channels.as_ref())
                .map(|shard| shard.spawn(runtime)),
        );
        let is_subscribed = Arc::new(AtomicBool::new(subscribed == Some(true)));
        if subscribed.is_none() {
            tasks.push(self.spawn_subscribe(channels, &is_subscribed, runtime));
        }
        Ok(Connection::owned(Owned {
            address: address.clone(),
            health,
            pipeliner,
            server: Arc::clone(&self.server),
            expected: self.expected,
            opened: Instant::now(),
            uploads: Uploads::default(),
            tasks,
            is_subscribed,
        }))
    }

    /// Opens a connection with as many features as the server supports. Every connection negotiates
    /// again, because the address may lead to a different server after a failover.
    async fn negotiate(
        &self,
        address: &ConnectionAddr,
        runtime: &Handle,
    ) -> Result<Opened, StoreError> {
        let mut opened = self.open_full(address, runtime).boxed().await;
        // twemproxy disconnects on `HELLO`, `CLIENT` and `SCRIPT`. A server that is restarting
        // disconnects too, so the restricted connection is used only if the full handshake fails
        // again after `PING` has succeeded.
        if self.expected == Expected::Standalone && matches!(opened, Err(HandshakeError::Closed(_)))
        {
            match self.open_restricted(address).await {
                Ok(restricted) => {
                    opened = self.open_full(address, runtime).boxed().await;
                    if matches!(opened, Err(HandshakeError::Closed(_))) {
                        self.options.set_restricted(true);
                        // Tells the subscriber that it gets no messages.
                        self.channels(&restricted.connection, None, runtime);
                        return Ok(restricted);
                    }
                }
                Err(failure) => opened = Err(failure),
            }
        }
        let opened = opened
            .map_err(|(HandshakeError::Closed(error) | HandshakeError::Other(error))| error)?;
        self.options.set_restricted(false);
        Ok(opened)
    }

    /// Connects, checks the server's role, loads a script and subscribes.
    async fn open_full(
        &self,
        address: &ConnectionAddr,
        runtime: &Handle,
    ) -> Result<Opened, HandshakeError> {
        let mut opened = self.connect(address).await?;
        let mut load = redis::pipe();
        // Without arguments, `HELLO` only describes the server, and every ACL user may send it.
        load.add_command(redis::cmd("HELLO"));
        if self.expected == Expected::ClusterNode {
            load.add_command(node_id());
        }
        load.add_command(self.server.preloaded_script.load());
        let probes_at = load.len();
        // A server that has paused writes does not reply to the probes. So a spare connection cannot
        // replace one that waits for the same pause.
        for by in script_access::PROBES {
            load.add_command(script_access::probe(&NO_OP, by));
        }
        opened.channels = self.channels(&opened.connection, opened.tracking.as_ref(), runtime);
        let began = Instant::now();
        let mut selecting = opened.connection.clone();
        let loaded = opened.connection.send_packed_commands(&load, 0, load.len());
        let selected = self.select_database(&mut selecting, address);
        let (loaded, selected, subscribed) =
            join3(loaded, selected, self.subscribe(opened.channels.as_mut())).await;
        let mut loaded = loaded.map_err(|error| self.failure(address, &error))?;
        let probed = loaded.split_off(probes_at.min(loaded.len()));
        let has_loaded = !matches!(loaded.last(), Some(Value::ServerError(_)));
        let mut loaded = loaded.into_iter();
        let hello = loaded
            .next()
            .map(|hello| Hello::parse(&hello))
            .unwrap_or_default();
        self.expected
            .check(hello)
            .map_err(|error| error.at(address))?;
        // A connection that waits for replicas does not subscribe, but its requests still publish.
        if let (Some(tracking), [Value::BulkString(id), ..]) = (&opened.tracking, loaded.as_slice())
            && self.expected == Expected::ClusterNode
        {
            tracking
                .node
                .set(format!("{} ", String::from_utf8_lossy(id)))
                .ok();
        }
        // Without a password no command works, so that fails now. After any other rejection (an ACL
        // without `SCRIPT`, a server that is still loading) commands may still work, because
        // scripts can be sent with `EVAL`.
        for reply in loaded {
            if let Err(error) = reply.extract_error()
                && (error.code() == Some("NOAUTH") || error::is_cluster_disabled(&error))
            {
                return Err(self.failure(address, &error));
            }
        }
        selected?;
        self.server.scripts.note_probes(&probed, has_loaded);
        Ok(Opened {
            subscribed,
            round_trip: began.elapsed(),
            ..opened
        })
    }

    /// Selects the database. The `redis` crate could do that, but it reports every error reply as
    /// `ERR`.
    async fn select_database(
        &self,
        connection: &mut MultiplexedConnection,
        address: &ConnectionAddr,
    ) -> Result<(), StoreError> {
        let database = self.options.database();
        if database == 0 {
            return Ok(());
        }
        let selected = redis::cmd("SELECT")
            .arg(database)
            .exec_async(connection)
            .await;
        selected.map_err(|error| {
            let hint = format!("database {database} could not be selected");
            self.failed(address, &error).with_hint(Some(hint))
        })
    }

    /// Connects with RESP2 and sends nothing but `AUTH`, `SELECT` and `PING`.
    async fn open_restricted(&self, address: &ConnectionAddr) -> Result<Opened, HandshakeError> {
        let failure = |error| self.failure(address, &error);
        let (client, valid_for) = self.options.client(address, None).await?;
        let info = client.get_connection_info();
        // The crate's own setup reports every error reply to `AUTH` as a wrong password, even from
        // a full server.
        let no_setup = RedisConnectionInfo::default().set_skip_set_lib_name();
        let client = Client::open(info.clone().set_redis_settings(no_setup)).map_err(failure)?;
        let mut connection = self
            .options
            .dial(client, self.config())
            .await
            .map_err(failure)?;
        let settings = info.redis_settings();
        if let Some(password) = settings.password() {
            let user = settings.username().filter(|user| *user != "default");
            redis::cmd("AUTH")
                .arg(user)
                .arg(password)
                .exec_async(&mut connection)
                .await
                .map_err(failure)?;
        }
        let selected = self.select_database(&mut connection, address).await;
        selected.map_err(|error| error.with_hint(Some("a proxy may support only database 0")))?;
        match redis::cmd("PING").exec_async(&mut connection).await {
            Err(error) if !error::is_forbidden(&error) => Err(failure(error)),
            _ => Ok(Opened::new(connection, valid_for)),
        }
    }

    /// Returns the subscriber's channels, or `None` if this connection does not subscribe.
    fn channels(
        &self,
        connection: &MultiplexedConnection,
        tracking: Option<&Arc<Tracking>>,
        runtime: &Handle,
    ) -> Option<Channels> {
        let subscriber = self
            .options
            .subscriber()
            .filter(|_| self.replication.is_none())?;
        let Some(tracking) = tracking else {
            subscriber.on_unavailable(StoreError::new(
                StoreErrorKind::Refused,
                "the connection does not use RESP3",
            ));
            return None;
        };
        let names = subscriber.channels(runtime);
        Some(Channels {
            connection: connection.clone(),
            tracking: Arc::clone(tracking),
            names,
        })
    }

    /// Returns the shard channel listener for a Cluster connection that subscribes.
    fn shard_listener(
        &self,
        address: &ConnectionAddr,
        channels: Option<&Channels>,
    ) -> Option<ShardListener> {
        let channels = channels.filter(|_| self.expected == Expected::ClusterNode)?;
        let options = Arc::clone(&self.options);
        let tracking = Arc::clone(&channels.tracking);
        let config = self.config();
        Some(ShardListener {
            options,
            address: address.clone(),
            config,
            tracking,
        })
    }

    /// Subscribes to the channels. Returns whether that succeeded, or `None` after a temporary
    /// error.
    async fn subscribe(&self, channels: Option<&mut Channels>) -> Option<bool> {
        let Some(Channels {
            connection,
            tracking,
            names,
        }) = channels
        else {
            return Some(false);
        };
        let subscribed = async {
            // First, because a subscriber that cannot parse its messages would still be counted by
            // the publisher.
            let node = if self.expected == Expected::ClusterNode {
                node_id().query_async::<String>(connection).await? + " "
            } else {
                String::new()
            };
            tracking.node.set(node).ok();
            connection.subscribe(&*names).await
        };
        let Err(error) = subscribed.await else {
            return Some(true);
        };
        if let Some(subscriber) = self
            .options
            .subscriber()
            .filter(|_| error.code().is_some() && error::classify(&error) == ErrorClass::Refused)
        {
            subscriber.on_unavailable(error::refused(&error));
        }
        (error::classify(&error) != ErrorClass::NotNow).then_some(false)
    }

    /// Retries the subscription until the server accepts or rejects it.
    fn spawn_subscribe(
        self: &Arc<Self>,
        mut channels: Option<Channels>,
        is_subscribed: &Arc<AtomicBool>,
        runtime: &Handle,
    ) -> AbortHandle {
        let handshake = Arc::clone(self);
        let is_subscribed = Arc::clone(is_subscribed);
        let task = async move {
            let subscribed = loop {
                sleep(SUBSCRIBE_RETRY).await;
                if let Some(subscribed) = handshake.subscribe(channels.as_mut()).await {
                    break subscribed;
                }
            };
            is_subscribed.store(subscribed, Ordering::Release);
        };
        runtime.spawn(task.boxed()).abort_handle()
    }

    fn config(&self) -> AsyncConnectionConfig {
        AsyncConnectionConfig::new()
            // The callers limit the whole exchange, including the connect.
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_dns_resolver(self.resolver.clone())
            .set_pipeline_buffer_size(CHANNEL_CAPACITY)
    }

    /// Connects with RESP3, which lets the server push key changes, unless the URL or the server
    /// rules it out.
    async fn connect(&self, address: &ConnectionAddr) -> Result<Opened, HandshakeError> {
        let mut rejection = None;
        if self.options.allows_resp3() {
            let (client, valid_for) = self
                .options
                .client(address, Some(ProtocolVersion::RESP3))
                .await?;
            let tracking = Arc::<Tracking>::default();
            let ended = Arc::<AtomicBool>::default();
            let options = Arc::clone(&self.options);
            let observer = self.server.observer.clone();
            let pushes = Pushes {
                tracking: Arc::clone(&tracking),
                ended: Arc::clone(&ended),
                options,
                observer,
            };
            let config = self.config().set_push_sender(pushes);
            match self.options.dial(client, config).await {
                Ok(connection) => {
                    return Ok(Opened {
                        tracking: Some(tracking),
                        ended,
                        ..Opened::new(connection, valid_for)
                    });
                }
                Err(error) if may_lack_resp3(&error) => rejection = Some(error),
                Err(error) => return Err(self.failure(address, &error)),
            }
        }
        let (client, valid_for) = self.options.client(address, None).await?;
        match (self.options.dial(client, self.config()).await, rejection) {
            (Ok(connection), _) => Ok(Opened::new(connection, valid_for)),
            // The crate hides the server's reply to `AUTH`, so the reply to `HELLO` may be the only
            // explanation.
            (Err(error), Some(rejection)) if error.kind() == ErrorKind::AuthenticationFailed => {
                Err(self
                    .failed(address, &rejection)
                    .with_hint(Some("authentication also failed with RESP2"))
                    .into())
            }
            (Err(error), _) => Err(self.failure(address, &error)),
        }
    }

    /// Reauthenticates the connection each time before its credentials expire.
    fn spawn_reauth(
        self: &Arc<Self>,
        connection: &MultiplexedConnection,
        valid_for: Duration,
        health: &Arc<Health>,
        runtime: &Handle,
    ) -> AbortHandle {
        let handshake = Arc::clone(self);
        let health = Arc::downgrade(health);
        let mut connection = connection.clone();
        let mut valid_for = valid_for;
        let task = async move {
            loop {
                sleep((valid_for * 3 / 4).max(MIN_REAUTH_INTERVAL)).await;
                loop {
                    // The timeout lets a provider that hangs once succeed on the next call.
                    let logged_in = handshake.reauthenticate(&mut connection, &health);
                    match timeout(handshake.options.connect_timeout(), logged_in).await {
                        Ok(Ok(Some(time))) => valid_for = time,
                        // The new credentials do not expire.
                        Ok(Ok(None)) => return,
                        Ok(Err(_)) | Err(_) => {
                            if health.upgrade().is_none_or(|health| !health.is_usable()) {
                                return;
                            }
                            sleep(REAUTH_RETRY.min(valid_for / 8).max(MIN_REAUTH_INTERVAL)).await;
                            continue;
                        }
                    }
                    break;
                }
            }
        };
        runtime.spawn(task.boxed()).abort_handle()
    }

    /// Sends `AUTH` with fresh credentials, and returns their lifetime.
    async fn reauthenticate(
        &self,
        connection: &mut MultiplexedConnection,
        health: &Weak<Health>,
    ) -> Result<Option<Duration>, StoreError> {
        let Some(Credentials {
            user,
            password,
            valid_for,
        }) = self.options.credentials().await?
        else {
            return Ok(None);
        };
        let mut auth = redis::cmd("AUTH");
        auth.arg(user).arg(password);
        let reply = connection
            .send_packed_command(&auth)
            .await
            .and_then(Value::extract_error);
        reply.map(|_| valid_for).map_err(|error| {
            if error.code().is_none()
                && let Some(health) = health.upgrade()
            {
                // The connection has closed. Without RESP3, nothing else reports that.
                health.close();
            }
            error::failed(&error)
        })
    }

    fn failure(&self, address: &ConnectionAddr, error: &RedisError) -> HandshakeError {
        let failed = self.failed(address, error);
        if is_closed_by_peer(error) {
            HandshakeError::Closed(failed)
        } else {
            HandshakeError::Other(failed)
        }
    }

    fn failed(&self, address: &ConnectionAddr, error: &RedisError) -> StoreError {
        if error::is_cluster_disabled(error) {
            let text = "this server is not a node of a cluster: write redis:// instead of redis+cluster://";
            return StoreError::new(StoreErrorKind::Configuration, text).at(address);
        }
        let is_rejection =
            error.code().is_some() || error.kind() == ErrorKind::AuthenticationFailed;
        let kind = if is_rejection {
            StoreErrorKind::Refused
        } else {
            StoreErrorKind::Connection
        };
        let mut text = error::reply_text(error);
        // Some servers quote the rejected command and truncate long arguments. `without_secrets`
        // would not recognize part of a password.
        if let Some((known, _)) = text.split_once(", with args beginning with") {
            text.truncate(known.len());
        }
        StoreError::new(kind, self.options.without_secrets(&text))
            .with_hint(tls_hint(address, error))
            .with_hint(self.options.login_hint(error))
            .temporary(error::is_temporary(error))
            .at(address)
    }
}

/// Builds `CLUSTER MYID`. It also exposes a standalone server at a node's address, which would
/// accept writes beside the slot's real owner.
fn node_id() -> Cmd {
    let mut command = redis::cmd("CLUSTER");
    command.arg("MYID");
    command
}

/// The subscriber's channels for one connection.
struct Channels {
    connection: MultiplexedConnection,
    tracking: Arc<Tracking>,
    names: Vec<String>,
}

struct Opened {
    connection: MultiplexedConnection,
    tracking: Option<Arc<Tracking>>,
    /// The lifetime of the credentials.
    valid_for: Option<Duration>,
    /// Set when a RESP3 connection closes.
    ended: Arc<AtomicBool>,
    channels: Option<Channels>,
    /// The result of [`Handshake::subscribe`].
    subscribed: Option<bool>,
    /// Zero if it was not measured.
    round_trip: Duration,
}

impl Opened {
    /// Wraps a connection that receives no push messages.
    fn new(connection: MultiplexedConnection, valid_for: Option<Duration>) -> Self {
        Self {
            connection,
            tracking: None,
            valid_for,
            ended: Arc::default(),
            channels: None,
            subscribed: Some(false),
            round_trip: Duration::ZERO,
        }
    }
}

/// Why a handshake failed.
enum HandshakeError {
    /// The peer accepted the connection and then closed it.
    Closed(StoreError),
    Other(StoreError),
}

impl From<StoreError> for HandshakeError {
    fn from(error: StoreError) -> Self {
        Self::Other(error)
    }
}

/// Returns `true` if RESP2 may work after this reply to `HELLO 3`. Proxies reject the command in
/// their own words, so that is every error reply except a wrong password and temporary conditions.
fn may_lack_resp3(error: &RedisError) -> bool {
    let is_temporary = error::classify(error) != ErrorClass::Refused
        || error.to_string().contains("max number of clients");
    error.kind() == ErrorKind::RESP3NotSupported
        || error
            .code()
            .is_some_and(|code| code != "WRONGPASS" && !is_temporary)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::backend::redis::tests::{error, options};

    #[test]
    fn client_certificate_is_suggested_only_after_an_unexplained_disconnect() {
        let options = Arc::new(options(1, 1, None));
        let handshake = Handshake::new(
            Arc::clone(&options),
            Expected::Standalone,
            None,
            ServerState::new(&options),
        );
        let tls = ConnectionAddr::TcpTls {
            host: "shop".to_owned(),
            port: 1,
            insecure: false,
            tls_params: None,
        };
        for (kind, text, is_suggested) in [
            (io::ErrorKind::ConnectionReset, "reset", true),
            (io::ErrorKind::ConnectionReset, "CertificateRequired", false),
            (io::ErrorKind::ConnectionRefused, "refused", false),
        ] {
            let error = handshake.failed(&tls, &io::Error::new(kind, text).into());
            assert_eq!(
                error.to_string().contains("may want a client certificate"),
                is_suggested,
                "{error}"
            );
        }
    }

    #[test]
    fn resp2_is_tried_only_if_resp3_is_unsupported() {
        assert!(may_lack_resp3(
            &(ErrorKind::RESP3NotSupported, "no HELLO").into()
        ));
        assert!(may_lack_resp3(&error(
            "NOPROTO unsupported protocol version"
        )));
        assert!(may_lack_resp3(&error("ERR Unknown command 'HELLO'")));
        assert!(!may_lack_resp3(&error("ERR max number of clients reached")));
    }
}
