//! TLS settings, and the names that a server's certificate may have.

#[cfg(not(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc")))]
mod native;
mod rustls;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use redis::aio::AsyncStream;
use tokio::net::TcpStream;

#[cfg(not(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc")))]
use self::native::{Connector, is_unknown_issuer};
#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
use self::rustls::{Connector, is_unknown_issuer};
use super::address::{Address, configuration, host_of};
use crate::types::error::StoreError;
use crate::util::mutex::lock;

type Stream = Box<dyn AsyncStream + Send + Unpin>;

const BAD_CA: &str = "the CA certificate";
const BAD_CLIENT: &str = "the client certificate or its private key";

/// TLS settings for a private CA or a client certificate. Certificates and host names are verified
/// by default.
///
/// # Examples
///
/// ```no_run
/// use lock_runtime::{LockManager, Tls};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let tls = Tls::new()
///     .ca_pem(std::fs::read("ca.pem")?)
///     .client_pem(std::fs::read("client.pem")?, std::fs::read("client.key")?);
/// let locks = LockManager::builder().tls(tls).connect("rediss://redis.internal:6379").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct Tls {
    ca: Option<Vec<u8>>,
    /// The certificates and the private key.
    client: Option<(Vec<u8>, Vec<u8>)>,
    is_unverified: bool,
}

impl Tls {
    /// Creates settings that trust the system's CA certificates and send no client certificate.
    /// With rustls, `SSL_CERT_FILE` and `SSL_CERT_DIR` replace the system's certificates, and
    /// some builds [also trust Mozilla's roots](crate::manual::tls#trusted-roots).
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the CA certificates in this PEM text instead of the system's and Mozilla's.
    #[must_use]
    pub fn ca_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Sets the client certificate, followed by any intermediate certificates, and its private key,
    /// both in PEM format. Unless the manager uses rustls, the key must be PKCS#8
    /// (`BEGIN PRIVATE KEY`).
    ///
    /// The manager keeps this certificate, so restart the process after renewing it.
    #[must_use]
    pub fn client_pem(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.client = Some((certificate.into(), key.into()));
        self
    }

    /// Disables the verification of server certificates and host names, and logs a warning when a
    /// manager connects. This also disables SNI, which some proxies need to route the connection.
    ///
    /// **Anyone who can intercept the connection can then read the password and grant or delete
    /// locks.** Use this only for a host that does not publish its CA certificate, such as Heroku.
    /// Otherwise use [`ca_pem`](Self::ca_pem).
    #[must_use]
    pub fn danger_accept_invalid_certs(mut self) -> Self {
        self.is_unverified = true;
        self
    }

    /// Checks that each PEM text has a block of its kind. Without one, it would be read as an empty
    /// list.
    fn check(&self) -> Result<(), StoreError> {
        let (chain, key) = self
            .client
            .as_ref()
            .map(|(chain, key)| (chain, key))
            .unzip();
        for (pem, kind, part) in [
            (self.ca.as_ref(), "CERTIFICATE", BAD_CA),
            (chain, "CERTIFICATE", "the client certificate"),
            (key, "PRIVATE KEY", "the client's private key"),
        ] {
            let is_start = |line: &str| line.starts_with("-----BEGIN ") && line.contains(kind);
            if pem.is_some_and(|pem| !String::from_utf8_lossy(pem).lines().any(is_start)) {
                return Err(unusable(part));
            }
        }
        Ok(())
    }
}

fn unusable(part: &str) -> StoreError {
    configuration(&format!("{part} passed to .tls(…) is not valid PEM"))
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("own_ca", &self.ca.is_some())
            .field("client_certificate", &self.client.is_some())
            .field("accepts_invalid_certs", &self.is_unverified)
            .finish()
    }
}

/// The TLS state of one manager. `no_tls.rs` has the same interface.
#[derive(Clone, Default)]
pub(crate) struct Transport {
    tls: Option<Tls>,
    /// `None` unless the URL uses TLS.
    trust: Option<Arc<Trust>>,
}

/// What the servers of one manager are verified against.
struct Trust {
    tls: Tls,
    /// Shared by all connections, because building it reads the system's certificates.
    connector: Mutex<Arc<Connector>>,
    url_hosts: Vec<String>,
    /// The name in the certificate of the latest server that was announced by its IP address.
    latest_name: Mutex<String>,
}

impl Trust {
    /// Makes a handshake. If the system's certificates lack the server's issuer, reads them again
    /// and repeats it, because they may have been updated.
    async fn handshake<F: Future<Output = io::Result<TcpStream>>>(
        &self,
        name: &str,
        connect: impl Fn() -> F,
    ) -> io::Result<Stream> {
        let used = Arc::clone(&lock(&self.connector));
        match used.connect(name, connect().await?).await {
            Err(error) if self.tls.ca.is_none() && is_unknown_issuer(&error) => {}
            result => return result,
        }
        let fresh = {
            let mut current = lock(&self.connector);
            // Concurrent handshakes share one read.
            if Arc::ptr_eq(&current, &used) {
                *current = Arc::new(Connector::new(&self.tls).map_err(io::Error::other)?);
            }
            Arc::clone(&current)
        };
        match fresh.connect(name, connect().await?).await {
            Err(error) if is_unknown_issuer(&error) => {
                let advice =
                    "if the server uses a private CA, pass its certificate to `Tls::ca_pem`";
                Err(io::Error::new(error.kind(), format!("{error}; {advice}")))
            }
            result => result,
        }
    }
}

impl From<Tls> for Transport {
    fn from(tls: Tls) -> Self {
        Self {
            tls: Some(tls),
            trust: None,
        }
    }
}

impl Transport {
    /// Returns the transport for the servers of one URL.
    pub(crate) fn for_address(&self, address: &Address) -> Result<Self, StoreError> {
        let mut transport = self.clone();
        if address.has_tls() {
            let tls = self.tls.clone().unwrap_or_default();
            tls.check()?;
            let servers = address.servers().iter();
            transport.trust = Some(Arc::new(Trust {
                connector: Mutex::new(Arc::new(Connector::new(&tls)?)),
                tls,
                url_hosts: servers.map(|server| host_of(server.addr())).collect(),
                latest_name: Mutex::default(),
            }));
        } else if self.tls.is_some() {
            let text = ".tls(…) was set, but the Redis URL does not use TLS: write rediss://";
            return Err(configuration(text));
        }
        Ok(transport)
    }

    pub(crate) fn is_unverified(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_unverified)
    }

    /// Makes a TLS handshake on a socket from `connect`.
    ///
    /// Sentinels and Cluster nodes often announce IP addresses, while their certificate has only
    /// the name in the URL. The handshake is then repeated with that name, on a new socket. Later
    /// connections start with the name that worked.
    pub(crate) async fn secure<F: Future<Output = io::Result<TcpStream>>>(
        &self,
        host: &str,
        connect: impl Fn() -> F,
    ) -> io::Result<Stream> {
        let trust = self.trust.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let is_ip = |host: &str| host.parse::<IpAddr>().is_ok();
        if !is_ip(host) || trust.url_hosts.iter().any(|listed| listed == host) {
            return trust.handshake(host, &connect).await;
        }
        let mut names = vec![host];
        names.extend(
            trust
                .url_hosts
                .iter()
                .map(String::as_str)
                .filter(|name| !is_ip(name)),
        );
        names.sort_by_cached_key(|name| *lock(&trust.latest_name) != *name);
        let mut mismatch = io::ErrorKind::InvalidData.into();
        for name in names {
            match trust.handshake(name, &connect).await {
                Err(error) if is_wrong_name(&error) && name == host => mismatch = error,
                Err(error) if is_wrong_name(&error) => {}
                result => {
                    name.clone_into(&mut lock(&trust.latest_name));
                    return result;
                }
            }
        }
        Err(mismatch)
    }
}

/// Recognizes the wordings of rustls, of OpenSSL and macOS, and of Windows.
fn is_wrong_name(error: &io::Error) -> bool {
    let text = error.to_string();
    [
        "not valid for name",
        "NotValidForName",
        "mismatch",
        "name does not match",
    ]
    .iter()
    .any(|words| text.contains(words))
}
