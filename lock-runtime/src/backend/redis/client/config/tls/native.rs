//! TLS with the system's library. `rustls.rs` has the same interface.

use std::io;

use tokio::net::TcpStream;
use tokio_native_tls::TlsConnector;
use tokio_native_tls::native_tls::{self, Certificate, Identity};

use super::{BAD_CA, BAD_CLIENT, Tls, unusable};
use crate::backend::redis::client::config::address::configuration;
use crate::types::error::StoreError;

pub(crate) type Stream = tokio_native_tls::TlsStream<TcpStream>;

/// The start of the only private key format that the system's library accepts.
const PKCS8: &[u8] = b"-----BEGIN PRIVATE KEY-----";

/// An error, such as a key that does not match its certificate, is reported by each connection.
pub(super) struct Connector(Result<TlsConnector, String>);

impl Connector {
    pub(super) fn new(tls: &Tls) -> Result<Self, StoreError> {
        let mut builder = native_tls::TlsConnector::builder();
        builder
            .danger_accept_invalid_certs(tls.is_unverified)
            .danger_accept_invalid_hostnames(tls.is_unverified)
            .use_sni(!tls.is_unverified)
            .disable_built_in_roots(tls.ca.is_some());
        // `Certificate::from_pem` reads only one certificate of a bundle.
        let bundle = String::from_utf8_lossy(tls.ca.as_deref().unwrap_or_default());
        for block in bundle.split_inclusive("-----END CERTIFICATE-----") {
            if let Some(start) = block.find("-----BEGIN CERTIFICATE-----") {
                let root = Certificate::from_pem(&block.as_bytes()[start..]);
                builder.add_root_certificate(root.map_err(|_| unusable(BAD_CA))?);
            }
        }
        if let Some((chain, key)) = &tls.client {
            if !key.starts_with(PKCS8) {
                return Err(configuration(
                    "with the feature tls-native, the client's private key passed to .tls(…) must be PKCS#8 with nothing \
                     before it: convert it with `openssl pkcs8 -topk8 -nocrypt -in KEY`",
                ));
            }
            builder.identity(Identity::from_pkcs8(chain, key).map_err(|_| unusable(BAD_CLIENT))?);
        }
        let connector = builder.build().map_err(|error| error.to_string());
        Ok(Self(connector.map(TlsConnector::from)))
    }

    pub(super) async fn connect(&self, name: &str, socket: TcpStream) -> io::Result<Stream> {
        let connector = self.0.clone().map_err(io::Error::other)?;
        connector
            .connect(name, socket)
            .await
            .map_err(io::Error::other)
    }
}
