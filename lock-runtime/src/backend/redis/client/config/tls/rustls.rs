//! TLS with rustls. `native.rs` has the same interface.

use std::sync::Arc;
use std::{env, io};

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{BAD_CA, BAD_CLIENT, Tls, unusable};
use crate::types::error::StoreError;

pub(crate) type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// An error, such as a key that does not match its certificate, is reported by each connection.
pub(super) struct Connector(Result<TlsConnector, Error>);

impl Connector {
    pub(super) fn new(tls: &Tls) -> Result<Self, StoreError> {
        let certificates = |pem| CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let mut roots = RootCertStore::empty();
        if let Some(pem) = &tls.ca {
            for certificate in certificates(pem).map_err(|_| unusable(BAD_CA))? {
                roots.add(certificate).map_err(|_| unusable(BAD_CA))?;
            }
        } else if !tls.is_unverified {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            let are_chosen = ["SSL_CERT_FILE", "SSL_CERT_DIR"].map(env::var_os) != [None, None];
            add_bundled_roots(&mut roots, are_chosen);
        }
        let client = tls.client.as_ref().map(|(chain, key)| {
            let parsed = certificates(chain)
                .ok()
                .zip(PrivateKeyDer::from_pem_slice(key).ok());
            parsed.ok_or_else(|| unusable(BAD_CLIENT))
        });
        Ok(Self(connector(
            roots,
            client.transpose()?,
            tls.is_unverified,
        )))
    }

    pub(super) async fn connect(&self, name: &str, socket: TcpStream) -> io::Result<Stream> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let connector = self.0.clone().map_err(io::Error::other)?;
        connector.connect(name, socket).await
    }
}

/// Adds Mozilla's roots, unless the operator has chosen others. An application may rely on getting
/// them from the `redis` crate's feature `tls-rustls-webpki-roots`, which this crate cannot detect.
fn add_bundled_roots(roots: &mut RootCertStore, are_chosen: bool) {
    if !are_chosen || roots.is_empty() {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
}

fn connector(
    roots: RootCertStore,
    client: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    is_unverified: bool,
) -> Result<TlsConnector, Error> {
    let provider = provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match client {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    // Sessions are stored by host name, which several servers may share.
    config.resumption = Resumption::disabled();
    if is_unverified {
        config.enable_sni = false;
        let verifier = Arc::new(AcceptAny(provider));
        config.dangerous().set_certificate_verifier(verifier);
    }
    Ok(Arc::new(config).into())
}

/// Returns the process's provider, and installs one unless the application has. The `redis` crate
/// needs it too, for the connections that the application opens.
fn provider() -> Arc<CryptoProvider> {
    #[cfg(feature = "tls-rustls-ring")]
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring for lacking post-quantum algorithms, but this feature selects it"
    )]
    let own = rustls::crypto::ring::default_provider();
    #[cfg(not(feature = "tls-rustls-ring"))]
    let own = rustls::crypto::aws_lc_rs::default_provider();
    own.clone().install_default().ok();
    CryptoProvider::get_default().map_or_else(|| Arc::new(own), Arc::clone)
}

/// Accepts every certificate and signature.
#[derive(Debug)]
struct AcceptAny(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAny {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_system_store_gets_the_bundled_roots_unless_it_was_chosen() {
        let [installed, missing, ..] = webpki_roots::TLS_SERVER_ROOTS else {
            panic!("the bundle has several roots");
        };
        for are_chosen in [false, true] {
            let mut store = RootCertStore::from_iter([installed.clone()]);
            add_bundled_roots(&mut store, are_chosen);
            assert_eq!(store.roots.contains(missing), !are_chosen);
        }
    }
}
