//! Builds a backend from a parsed URL, and opens its first connections.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redis::ConnectionInfo;
use tokio::time::sleep;

use crate::backend::quorum::Quorum;
use crate::backend::redis::{Deployment, LockHooks, OnLogin, RedisBackend};
use crate::backend::{Backend, ConfigWarning, ConfigWarningKind, StoreFuture};
use crate::client::config::address::{Address, NOT_TLS_HINT, SentinelAddress, configuration};
use crate::client::config::{ConnectConfig, ConnectSettings};
use crate::client::connection::server::Expected;
use crate::client::router::Router;
use crate::client::router::cluster::Cluster;
use crate::client::router::node::{Endpoint, Node};
use crate::client::router::sentinel::Sentinels;
use crate::observe;
use crate::types::error::{Retry, StoreError, StoreErrorKind, needs_runtime};
use crate::util::backoff::Backoff;

/// The range of pauses between attempts while the servers are unavailable.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The servers of one manager. A majority of them must be available.
pub(crate) struct Servers {
    /// Each backend with its address, which is empty unless it is part of a quorum.
    backends: Vec<(String, Arc<RedisBackend>)>,
    used: Deployment,
    within: Duration,
    has_tls: bool,
}

/// Creates the backend for this address, without connecting.
pub(crate) fn prepare(
    address: Address,
    settings: &ConnectSettings,
) -> Result<(Arc<dyn Backend>, Servers), StoreError> {
    if settings.transport.is_unverified() {
        observe::unverified_tls();
    }
    let settings = &ConnectSettings {
        transport: settings.transport.for_address(&address)?,
        ..settings.clone()
    };
    let has_tls = address.has_tls();
    let to_probe = |backends, used| Servers {
        backends,
        used,
        within: settings.connect_timeout,
        has_tls,
    };
    let on_login: OnLogin = Arc::new(observe::refresh_failures());
    let hooks = Arc::new(LockHooks::with_server_queue().reporting_logins(&on_login));
    let router: Router = match address {
        Address::Quorum(servers) => {
            let backends = quorum(servers, settings, &on_login)?;
            let members = backends
                .iter()
                .map(|(_, backend)| Arc::clone(backend) as Arc<dyn Backend>)
                .collect();
            let quorum = Arc::new(Quorum::new(members, settings.response_timeout));
            return Ok((quorum, to_probe(backends, Deployment::QuorumMember)));
        }
        Address::Single(server) => standalone(server, settings, &hooks).into(),
        Address::Cluster(seeds) => {
            let Some(first) = seeds.first() else {
                return Err(StoreError::no_servers());
            };
            let config = connect_config(first.clone(), settings, &hooks);
            let seeds = seeds.iter().map(|seed| seed.addr().clone()).collect();
            Cluster::new(seeds, config).into()
        }
        Address::Sentinel(SentinelAddress {
            sentinels,
            name,
            data,
        }) => {
            let Some(first) = sentinels.first() else {
                return Err(StoreError::no_servers());
            };
            // Sentinels have their own credentials.
            let of_sentinels = ConnectSettings {
                credentials: None,
                replicas: 0,
                ..settings.clone()
            };
            let of_sentinels = ConnectConfig::new(first.clone(), of_sentinels);
            let config = connect_config(data, settings, &hooks);
            let addresses = sentinels
                .iter()
                .map(|sentinel| sentinel.addr().clone())
                .collect();
            let sentinels = Sentinels::new(addresses, name, of_sentinels, Arc::clone(&config));
            let endpoint = Endpoint::SentinelPrimary(Arc::new(sentinels));
            Node::new(&endpoint, &config, Expected::SentinelPrimary).into()
        }
    };
    let used = Deployment::Primary {
        replicated: settings.replicas > 0,
    };
    let backend = Arc::new(RedisBackend::new(router, hooks, settings.response_timeout));
    let servers = to_probe(vec![(String::new(), Arc::clone(&backend))], used);
    Ok((backend, servers))
}

/// Creates a backend for each server of a quorum.
fn quorum(
    servers: Vec<ConnectionInfo>,
    settings: &ConnectSettings,
    on_login: &OnLogin,
) -> Result<Vec<(String, Arc<RedisBackend>)>, StoreError> {
    if settings.replicas > 0 {
        let text = ".replicas(…) requires a primary with replicas, but the servers of a quorum are independent: remove it";
        return Err(configuration(text));
    }
    let member = |server: ConnectionInfo| {
        let address = server.addr().to_string();
        let hooks = Arc::new(LockHooks::default().reporting_logins(on_login));
        let node = standalone(server, settings, &hooks);
        let backend = RedisBackend::new(node, hooks, settings.response_timeout);
        (address, Arc::new(backend))
    };
    Ok(servers.into_iter().map(member).collect())
}

impl Servers {
    /// Opens the first connections and returns the unsafe server settings. Fails if any server is
    /// misconfigured, or if no majority is reachable.
    ///
    /// The future's type is erased, so that the connection code is not compiled again in the
    /// application's crate.
    pub(crate) fn probe(&self) -> StoreFuture<'_, Vec<ConfigWarning>> {
        Box::pin(self.probe_all())
    }

    async fn probe_all(&self) -> Result<Vec<ConfigWarning>, StoreError> {
        needs_runtime()?;
        let probes = self.backends.iter().map(|(_, backend)| async move {
            let warnings = backend.connect(self.within, self.used).await?;
            let identity = if self.used == Deployment::QuorumMember {
                backend.identity(self.within).await
            } else {
                None
            };
            Ok::<_, StoreError>((warnings, identity))
        });
        let mut warnings = Vec::new();
        let mut failures = Vec::new();
        let mut identities = Vec::new();
        for ((server, backend), probed) in self
            .backends
            .iter()
            .zip(join_all(probes.map(FutureExt::boxed)).await)
        {
            match probed {
                Ok((found, identity)) => {
                    if let Some((other, _)) = identities
                        .iter()
                        .find(|(_, other)| Some(other) == identity.as_ref())
                    {
                        return Err(configuration(&format!(
                            "{other} and {server} are the same server: a quorum needs independent servers"
                        )));
                    }
                    identities.extend(identity.map(|identity| (server, identity)));
                    warnings.extend(found);
                }
                Err(error) => {
                    // A server without TLS does not reply to a TLS handshake.
                    let may_lack_tls = self.has_tls
                        && error.kind() == StoreErrorKind::Timeout
                        && !backend.awaits_provider();
                    failures.push((
                        server,
                        error.with_hint(may_lack_tls.then_some(NOT_TLS_HINT)),
                    ));
                }
            }
        }
        let failed = failures.len();
        let all = self.backends.len();
        // A misconfiguration does not heal. If it were tolerated, it would surface only when
        // another server fails.
        let worst = failures.iter().position(|(_, error)| is_mistake(error));
        if worst.is_some() || failed > all / 2 {
            let (server, error) = failures.swap_remove(worst.unwrap_or(0));
            if all == 1 {
                return Err(error);
            }
            let error = if error.to_string().contains(server) {
                error
            } else {
                error.at(server)
            };
            return Err(error.at(format_args!(
                "{failed} of {all} servers of the quorum cannot be used; for example"
            )));
        }
        let missing = |(server, error): (&String, StoreError)| ConfigWarning {
            server: server.clone(),
            kind: ConfigWarningKind::Missing(error.to_string()),
        };
        warnings.extend(failures.into_iter().map(missing));
        Ok(warnings)
    }

    /// Retries [`probe`](Self::probe) until it succeeds. Logs the first failure, and finally the
    /// unsafe settings.
    pub(crate) async fn await_them(self) {
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut is_news = true;
        loop {
            match self.probe().await {
                Ok(warnings) => return warnings.iter().for_each(observe::config_warning),
                Err(error) => {
                    if std::mem::take(&mut is_news) {
                        observe::not_reached(&error);
                    }
                    sleep(backoff.pause()).await;
                }
            }
        }
    }
}

/// Returns `true` for a misconfiguration, as opposed to a server that is down or busy.
fn is_mistake(error: &StoreError) -> bool {
    match error.kind() {
        StoreErrorKind::Configuration => true,
        StoreErrorKind::Refused => error.retry() != Retry::Always,
        _ => false,
    }
}

fn connect_config(
    server: ConnectionInfo,
    settings: &ConnectSettings,
    hooks: &Arc<LockHooks>,
) -> Arc<ConnectConfig> {
    let config = ConnectConfig::new(server, settings.clone());
    Arc::new(config.with_hooks(Arc::<LockHooks>::clone(hooks)))
}

fn standalone(server: ConnectionInfo, settings: &ConnectSettings, hooks: &Arc<LockHooks>) -> Node {
    let endpoint = Endpoint::At(server.addr().clone());
    let config = connect_config(server, settings, hooks);
    Node::new(&endpoint, &config, Expected::Standalone)
}
