//! Opening a connection: what is asked of a server before the first request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, ConnectionAddr, ErrorKind, ProtocolVersion, RedisError, Value};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, unconstrained};
use tokio::time::{sleep, timeout};

use super::acknowledged::Acknowledged;
use super::dial::{Credentials, Dial};
use super::health::{Forgotten, Health};
use super::hello::{Hello, Role, ServerMode};
use super::link::{Link, OwnLink};
use super::pipeline::{CONNECTION_QUEUE, Pipeliner};
use super::probe::ProbeDelay;
use super::pulse::Pulse;
use super::recent::RecentReleases;
use super::reply::{self, ErrorClass};
use super::resolver::Resolver;
use super::scripts;
use super::shard::ShardListener;
use super::tracking::{Pushes, Tracking};
use crate::error::{StoreError, StoreErrorKind};

/// New credentials that are refused are tried again after this time.
const LOG_IN_AGAIN: Duration = Duration::from_secs(1);
/// However soon credentials end, a connection logs in this often at most.
const LOG_IN_PAUSE: Duration = Duration::from_millis(100);
/// A server that could not let a connection listen at one moment is asked again after this time.
const LISTEN_AGAIN: Duration = Duration::from_millis(100);

/// What a server has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A primary that is no node of a cluster.
    Standalone,
    /// The same, which Sentinels watch: it may have been replaced, and not know that yet.
    Watched,
    /// A node of a cluster; what it must not be asked, it redirects.
    ClusterNode,
}

impl Expected {
    /// Refuses a server that is something else. What a server does not say is not checked.
    fn check(self, hello: Hello) -> Result<(), StoreError> {
        let (kind, text) = match (self, hello) {
            (Self::ClusterNode, _) => return Ok(()),
            (_, Hello { mode: Some(ServerMode::Cluster), .. }) => (
                StoreErrorKind::Configuration,
                "this server is a node of a cluster: write redis+cluster:// in place of redis://",
            ),
            (_, Hello { mode: Some(ServerMode::Sentinel), .. }) => (
                StoreErrorKind::Configuration,
                "this server is a Sentinel, which keeps no keys: write redis+sentinel://host:26379/NAME, where NAME is \
                 the name that it has for the primary",
            ),
            (_, Hello { role: Some(Role::Replica), .. }) => (
                StoreErrorKind::Refused,
                "READONLY this server is a replica, and grants nothing: name its primary, or write \
                 redis+sentinel://host:26379/NAME for the Sentinels that know it",
            ),
            (Self::Standalone | Self::Watched, _) => return Ok(()),
        };
        Err(StoreError::new(kind, text))
    }
}

/// Opens the connections to one server.
pub(super) struct Handshake {
    pub(super) dial: Arc<Dial>,
    /// What the server has released lately.
    pub(super) releases: Arc<RecentReleases>,
    expected: Expected,
    /// What its grants need besides the server's answer.
    acknowledged: Option<Arc<Acknowledged>>,
    resolver: Resolver,
    probe_delay: Arc<ProbeDelay>,
    forgotten: Arc<Forgotten>,
    /// The server, or a proxy before it, does not know RESP3.
    resp2: AtomicBool,
}

impl Handshake {
    pub(super) fn new(
        dial: Arc<Dial>,
        expected: Expected,
        acknowledged: Option<Arc<Acknowledged>>,
        forgotten: Arc<Forgotten>,
    ) -> Self {
        Self {
            releases: Arc::new(RecentReleases::new(dial.undone())),
            dial,
            expected,
            acknowledged,
            resolver: Resolver::default(),
            probe_delay: Arc::default(),
            forgotten,
            resp2: AtomicBool::new(false),
        }
    }

    /// A new connection to the server at this address, on this runtime.
    pub(super) async fn open(
        self: &Arc<Self>,
        address: &ConnectionAddr,
        runtime: &Handle,
    ) -> Result<Link, StoreError> {
        let ended = Arc::new(AtomicBool::new(false));
        let Opened { mut connection, tracking, valid_for } = self.connect(address, &ended).await?;
        let mut load = redis::pipe();
        // Without arguments, `HELLO` only says what the server is, and every account may send it.
        load.add_command(redis::cmd("HELLO"));
        if self.expected == Expected::ClusterNode {
            load.add_command(node_id());
        }
        for script in scripts::at_connect() {
            load.add_command(script.load());
        }
        let mut channels = self.channels(&connection, tracking.as_ref(), runtime);
        let loaded = connection.send_packed_commands(&load, 0, load.len());
        let (loaded, listens) = join(loaded, self.listen(channels.as_mut())).await;
        let mut loaded = loaded.map_err(|error| self.failed(address, &error))?.into_iter();
        let hello = loaded.next().map(|hello| Hello::parse(&hello)).unwrap_or_default();
        self.expected.check(hello).map_err(|error| error.at(address))?;
        // Without a password no command works, so this is an error now. After any other refusal (an ACL without
        // SCRIPT, a server that is still loading) locks may still work: scripts are then sent with EVAL.
        for answer in loaded {
            if let Err(error) = answer.extract_error()
                && (error.code() == Some("NOAUTH") || reply::is_no_node(&error))
            {
                return Err(self.failed(address, &error));
            }
        }
        if let Some(acknowledged) = &self.acknowledged {
            acknowledged.check(&mut connection).await.map_err(|error| error.at(address))?;
        }
        let health = Arc::new(Health::new(
            ended,
            tracking,
            Arc::clone(&self.probe_delay),
            Arc::clone(&self.forgotten),
        ));
        let pipeliner = Arc::new(Pipeliner::new(self.dial.response_timeout(), self.acknowledged.clone()));
        // The runtime drops this task when it ends, as it drops the task that drives the connection. Unconstrained: it
        // never runs for long, and tokio's budget must not make it leave a queued request for its next turn.
        let pipeline_task =
            runtime.spawn(unconstrained(pipeliner.run(connection.clone(), Arc::clone(&health))));
        let woken = Arc::clone(&pipeliner);
        let wake = runtime.spawn(async move { woken.woken().await });
        let pulse = Arc::<Pulse>::default();
        let (beating, response_timeout) = (Arc::clone(&pulse), self.dial.response_timeout());
        let beats = runtime.spawn(async move { beating.run(response_timeout).await });
        let mut tasks = vec![pipeline_task.abort_handle(), wake.abort_handle(), beats.abort_handle()];
        tasks.extend(valid_for.map(|valid| self.log_in_later(&connection, valid, &health, runtime)));
        tasks.extend(self.shard_listener(address, channels.as_ref()).map(|shard| shard.spawn(runtime)));
        let is_listening = Arc::new(AtomicBool::new(listens == Some(true)));
        if listens.is_none() {
            tasks.push(self.listen_later(channels, &is_listening, runtime));
        }
        let acknowledged = self.acknowledged.clone();
        Ok(Link::own(OwnLink {
            address: address.clone(),
            connection,
            health,
            pipeliner,
            pulse,
            acknowledged,
            may_be_replaced: self.expected != Expected::Standalone,
            tasks,
            listens: is_listening,
        }))
    }

    /// What the connection listens to so that processes can take turns; nothing where they do not.
    fn channels(
        &self,
        connection: &MultiplexedConnection,
        tracking: Option<&Arc<Tracking>>,
        runtime: &Handle,
    ) -> Option<Channels> {
        let turns = self.dial.turns().filter(|_| self.acknowledged.is_none())?;
        let Some(tracking) = tracking else {
            turns.note_refusal(StoreError::new(StoreErrorKind::Refused, "the server does not speak RESP3"));
            return None;
        };
        let names = [turns.notices(), turns.grants(runtime)];
        Some(Channels { connection: connection.clone(), tracking: Arc::clone(tracking), names })
    }

    /// What listens to shard channels for a connection that takes turns in a cluster.
    fn shard_listener(&self, address: &ConnectionAddr, channels: Option<&Channels>) -> Option<ShardListener> {
        let channels = channels.filter(|_| self.expected == Expected::ClusterNode)?;
        let Channels { tracking, names: [_, grants], .. } = channels;
        let (dial, tracking, config) = (Arc::clone(&self.dial), Arc::clone(tracking), self.config());
        Some(ShardListener { dial, address: address.clone(), config, tracking, grants: grants.clone() })
    }

    /// Listens to channels. Whether it can; none if the server cannot say that now.
    async fn listen(&self, channels: Option<&mut Channels>) -> Option<bool> {
        let Some(Channels { connection, tracking, names }) = channels else { return Some(false) };
        let listens = async {
            // First, because a listener that cannot read what it hears would be taken for one that can.
            let node = if self.expected == Expected::ClusterNode {
                node_id().query_async::<String>(connection).await? + " "
            } else {
                String::new()
            };
            tracking.node.set(node).ok();
            connection.subscribe(&*names).await
        };
        let Err(error) = listens.await else { return Some(true) };
        if let Some(turns) = self.dial.turns().filter(|_| reply::is_forbidden(&error)) {
            turns.note_refusal(reply::refused(&error));
        }
        (reply::classify(&error) != ErrorClass::NotNow).then_some(false)
    }

    /// A task that does so as soon as the server can.
    fn listen_later(
        self: &Arc<Self>,
        mut channels: Option<Channels>,
        is_listening: &Arc<AtomicBool>,
        runtime: &Handle,
    ) -> AbortHandle {
        let (handshake, is_listening) = (Arc::clone(self), Arc::clone(is_listening));
        let task = async move {
            let listens = loop {
                sleep(LISTEN_AGAIN).await;
                if let Some(listens) = handshake.listen(channels.as_mut()).await {
                    break listens;
                }
            };
            is_listening.store(listens, Ordering::Release);
        };
        runtime.spawn(task).abort_handle()
    }

    fn config(&self) -> AsyncConnectionConfig {
        AsyncConnectionConfig::new()
            // No time limits here: the callers limit the whole exchange, connecting included.
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_dns_resolver(self.resolver.clone())
            .set_pipeline_buffer_size(CONNECTION_QUEUE)
    }

    /// Connects, with RESP3 if the server knows it: then the server can push changes of keys.
    async fn connect(&self, address: &ConnectionAddr, ended: &Arc<AtomicBool>) -> Result<Opened, StoreError> {
        if !self.resp2.load(Ordering::Relaxed) {
            let (client, valid_for) = self.dial.client(address, Some(ProtocolVersion::RESP3)).await?;
            let tracking = Arc::<Tracking>::default();
            let (ended, dial) = (Arc::clone(ended), Arc::clone(&self.dial));
            let releases = Arc::clone(&self.releases);
            let pushes = Pushes { tracking: Arc::clone(&tracking), ended, dial, releases };
            let config = self.config().set_push_sender(pushes);
            match client.get_multiplexed_async_connection_with_config(&config).await {
                Ok(connection) => return Ok(Opened { connection, tracking: Some(tracking), valid_for }),
                Err(error) if knows_no_resp3(&error) => {}
                Err(error) => return Err(self.failed(address, &error)),
            }
        }
        let (client, valid_for) = self.dial.client(address, None).await?;
        let connection = client.get_multiplexed_async_connection_with_config(&self.config()).await;
        let connection = connection.map_err(|error| self.failed(address, &error))?;
        self.resp2.store(true, Ordering::Relaxed);
        Ok(Opened { connection, tracking: None, valid_for })
    }

    /// A task that logs in again each time before the credentials end.
    fn log_in_later(
        self: &Arc<Self>,
        connection: &MultiplexedConnection,
        valid_for: Duration,
        health: &Arc<Health>,
        runtime: &Handle,
    ) -> AbortHandle {
        let (handshake, health) = (Arc::clone(self), Arc::downgrade(health));
        let (mut connection, mut valid_for) = (connection.clone(), valid_for);
        let task = async move {
            loop {
                sleep((valid_for * 3 / 4).max(LOG_IN_PAUSE)).await;
                loop {
                    // Where they come from may hang once, and answer the next time.
                    let logged_in = handshake.log_in(&mut connection, &health);
                    match timeout(handshake.dial.connect_timeout(), logged_in).await {
                        Ok(Ok(Some(time))) => valid_for = time,
                        // From now on they are valid without an end.
                        Ok(Ok(None)) => return,
                        Ok(Err(_)) | Err(_) => {
                            if health.upgrade().is_none_or(|health| !health.is_usable()) {
                                return;
                            }
                            sleep(LOG_IN_AGAIN.min(valid_for / 8).max(LOG_IN_PAUSE)).await;
                            continue;
                        }
                    }
                    break;
                }
            }
        };
        runtime.spawn(task).abort_handle()
    }

    /// Logs in with the credentials of now; for how long they are valid.
    async fn log_in(
        &self,
        connection: &mut MultiplexedConnection,
        health: &Weak<Health>,
    ) -> Result<Option<Duration>, StoreError> {
        let Some(Credentials { user, password, valid_for }) = self.dial.credentials().await? else {
            return Ok(None);
        };
        let mut auth = redis::cmd("AUTH");
        auth.arg(user).arg(password);
        let answer = connection.send_packed_command(&auth).await.and_then(Value::extract_error);
        answer.map(|_| valid_for).map_err(|error| {
            if error.code().is_none()
                && let Some(health) = health.upgrade()
            {
                // It has ended. Without RESP3 nothing else tells.
                health.retire();
            }
            reply::failed(&error)
        })
    }

    fn failed(&self, address: &ConnectionAddr, error: &RedisError) -> StoreError {
        if reply::is_no_node(error) {
            let text = "this server is not a node of a cluster: write redis:// in place of redis+cluster://";
            return StoreError::new(StoreErrorKind::Configuration, text).at(address);
        }
        let kind = if error.code().is_some() { StoreErrorKind::Refused } else { StoreErrorKind::Connection };
        let mut text = reply::reply_text(error);
        // Some servers quote the refused command, with only the beginning of a long argument: a part of a password,
        // which the replacement below would not find.
        if let Some((known, _)) = text.split_once(", with args beginning with") {
            text.truncate(known.len());
        }
        // A server that misses the client's certificate says so and hangs up. What it said may be lost with the connection.
        if matches!(address, ConnectionAddr::TcpTls { .. })
            && error.is_connection_dropped()
            && !error.is_connection_refusal()
            && !text.contains("ertificate")
        {
            text.push_str("; the server may want a client certificate");
        }
        StoreError::new(kind, self.dial.without_secrets(&text)).at(address)
    }
}

/// Which node of a cluster it is. A server that is none says that, too: what does not know of the cluster would grant a lock
/// while the node that has taken over the slot does, too.
fn node_id() -> Cmd {
    let mut command = redis::cmd("CLUSTER");
    command.arg("MYID");
    command
}

/// The channels by which processes take turns, for one connection.
struct Channels {
    connection: MultiplexedConnection,
    tracking: Arc<Tracking>,
    names: [String; 2],
}

struct Opened {
    connection: MultiplexedConnection,
    tracking: Option<Arc<Tracking>>,
    /// For how long its credentials are valid.
    valid_for: Option<Duration>,
}

/// Whether the error means that the handshake was not understood, rather than refused.
fn knows_no_resp3(error: &RedisError) -> bool {
    // Not every `ERR`: "max number of clients reached" is one too, and is temporary.
    let unknown = || error.to_string().to_lowercase().contains("unknown command");
    error.kind() == ErrorKind::RESP3NotSupported || error.code() == Some("NOPROTO") || unknown()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::tests::{dial, error};
    use super::*;

    /// Promise 4.
    #[test]
    fn a_client_certificate_is_suggested_only_where_a_server_hangs_up_without_a_word_of_it() {
        let handshake =
            Handshake::new(Arc::new(dial(1, 1, None)), Expected::Standalone, None, Arc::default());
        let tls =
            ConnectionAddr::TcpTls { host: "shop".to_owned(), port: 1, insecure: false, tls_params: None };
        for (kind, text, is_suggested) in [
            (io::ErrorKind::ConnectionReset, "reset", true),
            (io::ErrorKind::ConnectionReset, "CertificateRequired", false),
            (io::ErrorKind::ConnectionRefused, "refused", false),
        ] {
            let error = handshake.failed(&tls, &io::Error::new(kind, text).into());
            assert_eq!(error.to_string().contains("may want a client certificate"), is_suggested, "{error}");
        }
    }

    /// Promise 9: servers and proxies say it in several ways. One that is only full is asked for RESP3 again.
    #[test]
    fn resp3_is_given_up_only_where_it_is_not_understood() {
        assert!(knows_no_resp3(&(ErrorKind::RESP3NotSupported, "no HELLO").into()));
        assert!(knows_no_resp3(&error("NOPROTO unsupported protocol version")));
        assert!(knows_no_resp3(&error("ERR Unknown command 'HELLO'")));
        assert!(!knows_no_resp3(&error("ERR max number of clients reached")));
    }
}
