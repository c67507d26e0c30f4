//! The effect of the TLS features that an application enables in the `redis` crate. `.ci/long tls`
//! builds these tests with several sets of features, and names the set in `TLS_FEATURES`.

use std::{env, fs};

use lock_runtime::redis::{Client, ErrorKind};
use tests::managers::patient_config;

use super::trust::{lock_and_release, ran_with_its_own_roots, set_system_root};
use super::*;

fn is_enabled(feature: &str) -> bool {
    env::var("TLS_FEATURES").is_ok_and(|set| set.split(',').any(|name| name == feature))
}

fn uses_rustls() -> bool {
    !is_enabled("tls-native") || is_enabled("redis/tokio-rustls-comp")
}

/// Converts a P-256 key from PKCS#8 to the format that `openssl ecparam -genkey` writes.
fn to_sec1(key: &str) -> String {
    const PKCS8_HEADER_LEN: usize = 29;
    let pkcs8 = pem::parse(key).unwrap();
    let sec1 = &pkcs8.contents()[PKCS8_HEADER_LEN..];
    pem::encode(&pem::Pem::new("EC PRIVATE KEY", sec1))
}

#[tokio::test]
async fn client_key_must_be_pkcs8_only_without_rustls() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, &NAMES, false).await;
    let client = authority.certificate(&["client"]);
    for key in [
        to_sec1(&client.key),
        format!("Bag Attributes\n{}", client.key),
    ] {
        let tls = certificates(&authority).client_pem(client.pem.as_str(), key);
        let connected = patient().tls(tls).connect(&server.url()).await;
        if uses_rustls() {
            lock_and_release(&connected.unwrap(), "a").await;
        } else {
            assert_mentions(&connected.unwrap_err(), &["must be PKCS#8"]);
        }
    }
}

/// The features of this crate do not weaken the application's own client. With native TLS, `redis`
/// always accepts the fragment.
#[tokio::test]
async fn insecure_fragment_does_not_disable_verification_in_the_redis_crate() {
    if !uses_rustls() {
        return;
    }
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    secure.server.config_set("tls-auth-clients", "no").await;
    // The manager installs the crypto provider.
    let builder = patient().tls(Tls::new().danger_accept_invalid_certs());
    lock_and_release(&builder.connect(&secure.url()).await.unwrap(), "a").await;

    let client = Client::open(format!("{}/#insecure", secure.url())).unwrap();
    let config = patient_config();
    let connecting = client.get_multiplexed_async_connection_with_config(&config);
    let error = connecting.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidClientConfig, "{error}");
}

/// OpenSSL 3.0's `x509 -req` has made this certificate. rustls rejects its version before it compares
/// the key, so the test needs no matching one. Native TLS accepts that version (guarantee 4).
#[tokio::test]
async fn error_names_an_unusable_client_certificate() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, &NAMES, false).await;
    let [client, other] = [(); 2].map(|()| authority.certificate(&["client"]));
    for (certificate, cause) in [
        (include_str!("version_1_client.pem"), "CertVersion"),
        (&other.pem, "KeyMismatch"),
    ] {
        let tls = certificates(&authority).client_pem(certificate, client.key.as_str());
        let error = patient().tls(tls).connect(&server.url()).await.unwrap_err();
        if uses_rustls() {
            assert_mentions(&error, &["the client certificate"]);
            assert_mentions(&error, &[cause]);
        } else {
            assert_mentions(&error, &["key values mismatch"]);
        }
    }
}

#[tokio::test]
#[ignore = ".ci/long tls runs it with a replacement for webpki-roots"]
async fn bundled_roots_are_trusted_only_if_the_application_may_have_enabled_them() {
    if ran_with_its_own_roots().await {
        return;
    }
    let [public, private, unknown] = [(); 3].map(|()| Authority::new());
    fs::write(env::var("BUNDLED_ROOT_FILE").unwrap(), public.pem()).unwrap();
    let connect = async |authority: &Authority, name, tls: Tls| {
        let server = TlsServer::start(authority, &[name], false).await;
        let client = authority.certificate(&["client"]);
        let builder = patient().tls(tls.client_pem(client.pem, client.key));
        let url = format!("rediss://localhost:{}", server.port);
        lock_and_release(&builder.connect(&url).await?, "a").await;
        Ok::<_, lock_runtime::LockError>(())
    };

    for has_system_root in [false, true] {
        if has_system_root {
            set_system_root(&private);
            connect(&private, "localhost", Tls::new()).await.unwrap();
        }
        let connected = connect(&public, "localhost", Tls::new()).await;
        // Native TLS in `redis` hides its feature for bundled roots, so rustls always trusts them.
        let is_trusted = if is_enabled("tls-native") {
            is_enabled("redis/tokio-rustls-comp")
        } else {
            is_enabled("redis/tls-rustls-webpki-roots")
        };
        if is_trusted {
            connected.unwrap();
        } else {
            assert_mentions(&connected.unwrap_err(), UNKNOWN_CA);
        }
    }

    let error = connect(&public, "redis.example", Tls::new()).await;
    assert_mentions(&error.unwrap_err(), &[WRONG_NAME, UNKNOWN_CA].concat());
    let error = connect(&unknown, "localhost", Tls::new()).await;
    assert_mentions(&error.unwrap_err(), UNKNOWN_CA);
    let error = connect(&public, "localhost", Tls::new().ca_pem(private.pem())).await;
    assert_mentions(&error.unwrap_err(), UNKNOWN_CA);
}

#[tokio::test]
#[ignore = ".ci/long tls runs it in a build that has no provider"]
async fn rustls_without_a_provider_names_the_features_that_add_one() {
    let authority = Authority::new();
    let server = TlsServer::start(&authority, &NAMES, false).await;
    let builder = patient().tls(certificates(&authority));
    let error = builder.connect(&server.url()).await.unwrap_err();
    assert_mentions(&error, &["tls-rustls-ring"]);
}
