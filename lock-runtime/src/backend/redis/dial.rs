//! How the servers of one manager are dialled: all of a connection but its address.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{Client, ConnectionAddr, ConnectionInfo, ProtocolVersion};

use super::recent::Undone;
use super::reply;
use super::turns::Turns;
use crate::backend::BoxFuture;
use crate::error::{StoreError, StoreErrorKind};
use crate::util::{caught_or, lock};

/// A user and a password for a Redis server, for as long as they are valid.
///
/// Given by what is set with [`LockManagerBuilder::credentials`](crate::LockManagerBuilder::credentials).
#[derive(Clone)]
pub struct Credentials {
    pub(super) user: Option<String>,
    pub(super) password: String,
    pub(super) valid_for: Option<Duration>,
}

impl Credentials {
    /// A user and its password, valid without an end.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: Some(user.into()), password: password.into(), valid_for: None }
    }

    /// A password of the user in the address, or of `default` if it names none; valid without an end.
    pub fn password(password: impl Into<String>) -> Self {
        Self { user: None, password: password.into(), valid_for: None }
    }

    /// From now on they are valid for this time. New ones are asked for when three quarters of it are over.
    #[must_use]
    pub fn valid_for(mut self, time: Duration) -> Self {
        self.valid_for = Some(time);
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .field("valid_for", &self.valid_for)
            .finish_non_exhaustive()
    }
}

/// Asks the application for credentials.
pub(crate) type AskForCredentials =
    Arc<dyn Fn() -> BoxFuture<'static, Result<Credentials, StoreError>> + Send + Sync>;

/// Where a server is reached that is announced as this host and port.
pub(crate) type AddressMap = Arc<dyn Fn(&str, u16) -> (String, u16) + Send + Sync>;

/// What an application sets for the connections of a manager.
#[derive(Clone, Default)]
pub(crate) struct DialSettings {
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) credentials: Option<AskForCredentials>,
    pub(crate) address_map: Option<AddressMap>,
    /// How many replicas have to acknowledge a lock, and in what time. `None` if that is no replica.
    pub(crate) replicas: Option<(u32, Duration)>,
}

/// What all connections of one manager have in common.
pub(crate) struct Dial {
    /// User, password, database and TLS. Its address is that of one server, and not used for another.
    info: ConnectionInfo,
    settings: DialSettings,
    /// The password that was used last.
    password: Mutex<Option<String>>,
    /// What processes need to take turns; none where they do not.
    turns: Option<Turns>,
    undone: Arc<Undone>,
}

impl Dial {
    pub(crate) fn new(info: ConnectionInfo, settings: DialSettings) -> Self {
        let password = info.redis_settings().password().map(str::to_owned);
        Self { info, settings, password: Mutex::new(password), turns: None, undone: Arc::default() }
    }

    /// The same, for a server at which processes take turns. Not where replicas have to acknowledge what it grants.
    pub(crate) fn with_turns(mut self) -> Self {
        self.turns = if self.settings.replicas.is_some() { None } else { Turns::new() };
        self
    }

    pub(super) fn turns(&self) -> Option<&Turns> {
        self.turns.as_ref()
    }

    /// Releases that a failover has undone.
    pub(super) fn undone(&self) -> &Arc<Undone> {
        &self.undone
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.settings.connect_timeout
    }

    pub(super) fn replicas(&self) -> Option<(u32, Duration)> {
        self.settings.replicas
    }

    pub(super) fn response_timeout(&self) -> Duration {
        self.settings.response_timeout
    }

    /// A client of the server at this address, which does not connect yet; with the time for which its credentials are
    /// valid.
    pub(super) async fn client(
        &self,
        address: &ConnectionAddr,
        protocol: Option<ProtocolVersion>,
    ) -> Result<(Client, Option<Duration>), StoreError> {
        let mut settings = self.info.redis_settings().clone();
        if let Some(protocol) = protocol {
            settings = settings.set_protocol(protocol);
        }
        let credentials = self.credentials().await?;
        let valid_for = credentials.as_ref().and_then(|credentials| credentials.valid_for);
        if let Some(Credentials { user, password, .. }) = credentials {
            settings = settings.set_password(password);
            if let Some(user) = user {
                settings = settings.set_username(user);
            }
        }
        let info = self.info.clone().set_addr(address.clone()).set_redis_settings(settings);
        let client = Client::open(info).map_err(|error| {
            StoreError::new(StoreErrorKind::Configuration, self.without_secrets(&reply::reply_text(&error)))
        })?;
        Ok((client, valid_for))
    }

    /// Asks the application for the credentials of now, if it gives them.
    pub(super) async fn credentials(&self) -> Result<Option<Credentials>, StoreError> {
        let Some(ask) = &self.settings.credentials else { return Ok(None) };
        let panicked =
            || Err(StoreError::new(StoreErrorKind::Connection, "the provider of credentials panicked"));
        let mut credentials = caught_or(async { ask().await }, panicked).await?;
        credentials.user =
            credentials.user.or_else(|| self.info.redis_settings().username().map(str::to_owned));
        *lock(&self.password) = Some(credentials.password.clone());
        Ok(Some(credentials))
    }

    /// The address of a server that another one has announced: reached in the same way.
    pub(super) fn announced(&self, host: String, port: u16) -> ConnectionAddr {
        let map = self.settings.address_map.as_ref();
        // A panic of the application's code must not end the task that follows failovers.
        let mapped = map.map(|map| catch_unwind(AssertUnwindSafe(|| map(&host, port))));
        let (host, port) = match mapped {
            None => (host, port),
            Some(Ok(mapped)) => mapped,
            // No server listens there. At the address itself there may be another server.
            Some(Err(_)) => (host, 0),
        };
        match self.info.addr() {
            ConnectionAddr::TcpTls { insecure, tls_params, .. } => {
                ConnectionAddr::TcpTls { host, port, insecure: *insecure, tls_params: tls_params.clone() }
            }
            _ => ConnectionAddr::Tcp(host, port),
        }
    }

    /// A text without the password, which a server may quote in an error.
    pub(super) fn without_secrets(&self, text: &str) -> String {
        match lock(&self.password).as_deref().filter(|password| !password.is_empty()) {
            Some(password) => text.replace(password, "…"),
            None => text.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Promise 8.
    #[test]
    fn credentials_show_their_user_and_not_their_password() {
        let shown = format!("{:?}", Credentials::new("shop", "secret"));
        assert!(shown.contains("shop") && !shown.contains("secret"), "{shown}");
    }
}
