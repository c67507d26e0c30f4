//! Trusts Mozilla's roots only if the application has enabled `tls-rustls-webpki-roots` in the
//! `redis` crate.
//!
//! Programs rely on that feature where the system lacks the server's root. Always trusting these
//! roots would override an operator who has removed a CA or set `SSL_CERT_FILE`. Neither Cargo nor
//! the `redis` crate reveals the feature, except by accepting a certificate.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::try_join;
use redis::{AsyncConnectionConfig, Client, RedisResult};
use rustls::client::verify_server_cert_signed_by_trust_anchor as verify;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The start of an Ed25519 key in PKCS#8. Any 32 bytes complete it.
const KEY_HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Checks the chain of a handshake that accepted both the system's roots and Mozilla's. It passes
/// if the system or the `redis` crate trusts it.
///
/// A rejected server has seen the client certificate by then, but no password or command.
pub(super) async fn check(
    chain: &[CertificateDer<'static>],
    system_roots: &RootCertStore,
    provider: &CryptoProvider,
) -> io::Result<()> {
    let (own, issuers) = chain.split_first().ok_or(io::ErrorKind::InvalidData)?;
    let own = own.try_into().map_err(io::Error::other)?;
    let algorithms = provider.signature_verification_algorithms.all;
    let Err(rejection) = verify(&own, system_roots, issuers, UnixTime::now(), algorithms) else {
        return Ok(());
    };
    // rustls checks the name only after it has accepted the issuer.
    match show_to_redis(chain, provider).await {
        Err(error) if error.to_string().contains("not valid for name") => Ok(()),
        _ => Err(io::Error::other(rejection)),
    }
}

/// Presents the chain to the `redis` crate on a loopback port. The handshake cannot succeed,
/// because the certificate has another name and another key.
///
/// A connection to the real server would prove nothing, because it may get another chain.
async fn show_to_redis(
    chain: &[CertificateDer<'static>],
    provider: &CryptoProvider,
) -> RedisResult<()> {
    let key = PrivateKeyDer::Pkcs8([KEY_HEADER, &[0; 32]].concat().into());
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(io::Error::other)?;
    let resolver = SingleCertAndKey::from(CertifiedKey::new(chain.to_vec(), key));
    let config = ServerConfig::builder().with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_cert_resolver(Arc::new(resolver))));
    let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let listener = TcpListener::bind(&loopback.map(|ip| SocketAddr::new(ip, 0))[..]).await?;
    let client = Client::open(format!("rediss://{}", listener.local_addr()?))?;
    let serving = async {
        let (socket, _) = listener.accept().await?;
        drop(acceptor.accept(socket).await);
        Ok(())
    };
    // The manager's connect timeout applies.
    let options = AsyncConnectionConfig::new().set_connection_timeout(None);
    let connecting = client.get_multiplexed_async_connection_with_config(&options);
    try_join(connecting, serving).await.map(drop)
}
