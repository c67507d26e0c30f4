//! TLS and credentials: private certificate authorities, client certificates, password rotation and
//! their error messages.

mod redis_features;
mod trust;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use lock_runtime::{
    Credentials, Key, LockError, LockErrorKind, OnDrop, ReleaseOutcome, StoreErrorKind, Tls,
};
use tests::cluster::ClusterSet;
use tests::locks::hold;
use tests::managers::patient;
use tests::poll::poll_once;
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Proxy};
use tests::sentinels::{ScriptedSentinel, SentinelSet, url_of_scripted};
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tests::{PATIENCE, eventually, free_port};

const TTL: Duration = Duration::from_secs(30);
const NAMES: [&str; 2] = ["127.0.0.1", "localhost"];

/// The wordings of rustls and of OpenSSL.
const UNKNOWN_CA: &[&str] = &["UnknownIssuer", "local issuer", "self-signed"];
const WRONG_NAME: &[&str] = &["not valid for", "mismatch"];

#[track_caller]
fn assert_mentions(error: &impl ToString, wordings: &[&str]) {
    let text = error.to_string().to_lowercase();
    let is_mentioned = |words: &&str| text.contains(&words.to_lowercase());
    assert!(wordings.iter().any(is_mentioned), "{text}");
}

/// A TLS server, with its certificate files and port.
struct TlsServer {
    server: RedisServer,
    _files: TlsFiles,
    port: u16,
}

impl TlsServer {
    async fn start(authority: &Authority, names: &[&str], expired: bool) -> Self {
        let certificate = if expired {
            authority.expired(names)
        } else {
            authority.certificate(names)
        };
        let files = TlsFiles::new(&certificate, authority);
        let port = free_port();
        let args = files.args(port);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        Self {
            server: RedisServer::start_with(&args).await,
            _files: files,
            port,
        }
    }

    fn url(&self) -> String {
        format!("rediss://127.0.0.1:{}", self.port)
    }
}

/// Returns client settings that the servers of this authority accept.
fn certificates(authority: &Authority) -> Tls {
    let client = authority.certificate(&["client"]);
    Tls::new()
        .ca_pem(authority.pem())
        .client_pem(client.pem, client.key)
}

/// Connects with a private CA and a client certificate, in a process that has not installed a
/// crypto provider (guarantee 4).
#[tokio::test]
async fn private_ca_and_client_certificate_work() {
    if ran_in_separate_process().await {
        return;
    }
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    let locks = patient()
        .tls(certificates(&authority))
        .connect(&secure.url())
        .await
        .unwrap();
    let guard = hold(locks.lock("order:1", TTL).renew()).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn server_may_offer_only_one_tls_version() {
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    for version in ["TLSv1.2", "TLSv1.3"] {
        secure.server.config_set("tls-protocols", version).await;
        let builder = patient().tls(certificates(&authority));
        let locks = builder.connect(&secure.url()).await.expect(version);
        let guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

#[tokio::test]
async fn every_certificate_of_a_ca_bundle_is_trusted() {
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    let bundle = format!("{}# A comment\n{}", Authority::new().pem(), authority.pem());
    let builder = patient().tls(certificates(&authority).ca_pem(bundle));
    builder.connect(&secure.url()).await.unwrap();
}

#[tokio::test]
async fn key_of_another_certificate_fails_each_connection() {
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    let [client, other] = [(); 2].map(|()| authority.certificate(&["client"]));
    let tls = certificates(&authority).client_pem(client.pem, other.key);
    let locks = patient().tls(tls).connect_lazy(&secure.url()).unwrap();
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    let kind = error.store_error().unwrap().kind();
    assert_eq!(kind, StoreErrorKind::Connection, "{error}");
}

/// The requests fill the buffers of the socket and of the TLS library while the server is stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_that_exceeds_the_socket_buffer_is_written_completely() {
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &NAMES, false).await;
    let builder = patient().response_timeout(PATIENCE * 6);
    let builder = builder.tls(certificates(&authority));
    let locks = builder.connect(&secure.url()).await.unwrap();
    secure.server.pause();
    let padding = "x".repeat(1_000);
    let acquire = |n| {
        locks
            .lock(Key::verbatim(format!("{n}:{padding}")), TTL * 10)
            .acquire(OnDrop::Release)
    };
    let mut calls: Vec<_> = (0..6_000).map(|n| Box::pin(acquire(n))).collect();
    for call in &mut calls {
        assert!(poll_once(call.as_mut()).is_pending());
    }
    secure.server.resume();
    let _guards = try_join_all(calls).await.unwrap();
    assert_eq!(secure.server.call::<u64>(&["DBSIZE"]).await, 6_000);
}

/// Verification can be disabled because some hosting providers use certificates from an authority
/// that they do not publish.
#[tokio::test]
async fn disabling_certificate_verification_must_be_explicit_and_logs_a_warning() {
    let (events, _installed) = tests::events::Recorder::install();
    let warnings = || {
        events
            .events()
            .iter()
            .filter(|event| event.field("outcome") == "unverified_tls")
            .count()
    };
    let authority = Authority::new();
    let secure = TlsServer::start(&authority, &["redis.example"], false).await;
    let client = authority.certificate(&["client"]);
    let tls = Tls::new().client_pem(client.pem, client.key);
    patient()
        .tls(tls.clone())
        .connect(&secure.url())
        .await
        .unwrap_err();
    // The `redis` crate's URL fragment must not disable verification without a warning.
    patient()
        .tls(tls.clone())
        .connect(&format!("{}/#insecure", secure.url()))
        .await
        .unwrap_err();
    assert_eq!(warnings(), 0);

    let locks = patient()
        .tls(tls.danger_accept_invalid_certs())
        .connect(&secure.url())
        .await
        .unwrap();
    assert_eq!(warnings(), 1);
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Each TLS misconfiguration has a distinct message that shows no certificate or key. The TLS
/// handshake fails before the manager learns what kind of server it has reached, so one server can
/// stand in for every topology (guarantee 4).
#[tokio::test]
async fn each_tls_misconfiguration_has_a_distinct_message() {
    tokio::join!(
        assert_distinct_errors("", ""),
        assert_distinct_errors("+sentinel", "/locks"),
        assert_distinct_errors("+cluster", "")
    );
}

async fn assert_distinct_errors(topology: &str, path: &str) {
    let authority = Authority::new();
    let other = Authority::new();
    let good = TlsServer::start(&authority, &NAMES, false).await;
    let expired = TlsServer::start(&authority, &NAMES, true).await;
    let wrong_host = TlsServer::start(&authority, &["redis.example"], false).await;
    let no_client_certificate = Tls::new().ca_pem(authority.pem());
    let client = other.certificate(&["client"]);
    let unknown = Tls::new()
        .ca_pem(other.pem())
        .client_pem(client.pem, client.key);
    let message = async |what: &str, tls, server: &TlsServer| {
        let url = format!("rediss{topology}://127.0.0.1:{}{path}", server.port);
        // OpenSSL blocks this runtime while it loads the system's roots for each of the other
        // managers, which can take longer than `PATIENCE` on a busy machine.
        let builder = patient().connect_timeout(PATIENCE * 12);
        let error = builder.tls(tls).connect(&url).await.err();
        let error = error.unwrap_or_else(|| panic!("{what} was accepted"));
        assert_eq!(error.kind(), LockErrorKind::Connect, "{what}");
        error.to_string().replace(&server.port.to_string(), "PORT")
    };
    // Run the four cases concurrently, because with a Sentinel URL each failing `connect` retries
    // for most of the response timeout.
    let mut messages = join_all([
        message("no client certificate", no_client_certificate, &good),
        message("an unknown authority", unknown, &good),
        message("an expired certificate", certificates(&authority), &expired),
        message(
            "a certificate for another host",
            certificates(&authority),
            &wrong_host,
        ),
    ])
    .await;
    let expected = [&["certificate"][..], UNKNOWN_CA, &["expired"], WRONG_NAME];
    for (message, wordings) in messages.iter().zip(expected) {
        assert_mentions(message, wordings);
    }
    let url = format!("redis{topology}://127.0.0.1:1{path}");
    let plain = patient()
        .tls(certificates(&authority))
        .connect(&url)
        .await
        .unwrap_err();
    messages.push(plain.to_string());
    for (index, message) in messages.iter().enumerate() {
        println!("{message}");
        assert!(
            !message.contains("panicked") && !message.contains("runtime has"),
            "{message}"
        );
        assert!(!message.contains("-----BEGIN"), "{message}");
        assert!(!messages[..index].contains(message), "{message}");
    }
}

/// A manager that is given certificates never connects in plain text (guarantee 4).
#[tokio::test]
async fn certificates_require_a_tls_url() {
    let authority = Authority::new();
    for url in [
        "redis://127.0.0.1:1",
        "redis+sentinel://127.0.0.1:1/locks",
        "redis+cluster://127.0.0.1:1",
        "redis+quorum://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3",
    ] {
        let error = patient()
            .tls(certificates(&authority))
            .connect(url)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("write rediss://"),
            "{url}: {error}"
        );
    }
}

/// The error names the invalid PEM input without showing its contents (guarantee 4).
#[tokio::test]
async fn error_names_the_invalid_pem_input_without_showing_its_contents() {
    let authority = Authority::new();
    let client = authority.certificate(&["client"]);
    let broken = "-----BEGIN PRIVATE KEY-----\nsecret!\n-----END PRIVATE KEY-----\n";
    for (tls, part) in [
        (Tls::new().ca_pem(client.key.as_str()), "the CA certificate"),
        (
            Tls::new().client_pem(client.pem.as_str(), broken),
            "the client certificate or its private key",
        ),
        (Tls::new().ca_pem("secret"), "the CA certificate"),
        (
            Tls::new().client_pem("secret", client.key.as_str()),
            "the client certificate",
        ),
        (
            Tls::new().client_pem(client.pem.as_str(), "secret"),
            "the client's private key",
        ),
    ] {
        assert!(!format!("{tls:?}").contains("secret"));
        let error = patient()
            .tls(tls)
            .connect("rediss://127.0.0.1:1")
            .await
            .unwrap_err();
        assert_eq!(
            error.store_error().unwrap().kind(),
            StoreErrorKind::Configuration,
            "{error}"
        );
        assert!(
            error.to_string().contains(part) && !error.to_string().contains("secret"),
            "{error}"
        );
    }
}

/// The announced nodes of a cluster, and the servers of a quorum, are reached over TLS
/// (guarantee 4).
#[tokio::test]
async fn clusters_and_quorums_are_reached_over_tls() {
    let authority = Authority::new();
    let files = TlsFiles::new(&authority.certificate(&NAMES), &authority);
    let mut args = Vec::new();
    let ports = [free_port(), free_port(), free_port()];
    args.extend(files.args(0));
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let cluster = ClusterSet::start_with(false, &args).await;
    let mut seeds = Vec::new();
    for (node, port) in cluster.nodes().iter().zip(ports) {
        node.config_set("tls-port", &port.to_string()).await;
        seeds.push(format!("127.0.0.1:{port}"));
    }
    // The nodes announce their plain ports, so map those to the TLS ports.
    let plain: Vec<_> = cluster.nodes().iter().map(RedisServer::port).collect();
    let map = move |host: &str, port: u16| {
        let node = plain.iter().position(|other| *other == port);
        (host.to_owned(), node.map_or(port, |node| ports[node]))
    };
    let url = format!("rediss+cluster://{}", seeds.join(","));
    let with = || patient().tls(certificates(&authority));
    let locks = with().address_map(map).connect(&url).await.unwrap();
    for n in 0..20 {
        let guard = hold(locks.lock(Key::verbatim(format!("n:{n}")), TTL)).await;
        assert_eq!(
            cluster.get(guard.key()).await.as_deref(),
            Some(guard.token())
        );
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    let mut servers = Vec::new();
    for _ in 0..3 {
        servers.push(TlsServer::start(&authority, &NAMES, false).await);
    }
    let locks = with()
        .connect_quorum(servers.iter().map(TlsServer::url))
        .await
        .unwrap();
    assert_eq!(
        hold(locks.lock("order:1", TTL)).await.release().await,
        ReleaseOutcome::Released
    );
}

/// The primary is reached over TLS, and so are the Sentinels unless the URL disables that. The
/// announced port differs from the TLS port, before and after a failover (guarantee 4,
/// guarantee 11).
#[tokio::test]
async fn sentinels_and_their_primary_are_reached_over_tls() {
    let authority = Authority::new();
    let files = TlsFiles::new(&authority.certificate(&NAMES), &authority);
    let set = SentinelSet::start_secure(&files).await;
    set.tolerate_stalls().await;
    let ports = set.tls_ports().clone();
    let map = move |host: &str, port: u16| (host.to_owned(), ports[&port]);
    let plain = set.url().replacen("redis", "rediss", 1);
    let secure = set
        .tls_ports()
        .iter()
        .fold(plain.clone(), |url, (port, tls)| {
            url.replace(&port.to_string(), &tls.to_string())
        });
    let mut managers = Vec::new();
    for url in [secure, format!("{plain}?sentinel_tls=false")] {
        let builder = patient().tls(certificates(&authority));
        let locks = builder
            .address_map(map.clone())
            .connect(&url)
            .await
            .unwrap();
        let guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(
            set.servers()[0].get(guard.key()).await.as_deref(),
            Some(guard.token())
        );
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        eventually("all Sentinels are connected", PATIENCE, async || {
            locks
                .topology()
                .servers
                .iter()
                .all(|server| server.is_connected)
        })
        .await;
        managers.push(locks);
    }
    // Use a short response timeout, because the failing `connect` retries the Sentinels for most of
    // it.
    let impatient = patient().response_timeout(Duration::from_secs(1));
    let error = impatient
        .tls(certificates(&authority))
        .connect(&plain)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("Sentinel"), "{error}");
    set.fail_over().await;
    let (new, _) = set.promoted(&set.servers()[0]).await;
    for locks in managers {
        eventually("the new primary grants the lock", PATIENCE, async || {
            let guard = hold(locks.lock("order:1", TTL)).await;
            let is_on_new = new.get(guard.key()).await.as_deref() == Some(guard.token());
            guard.release().await;
            is_on_new
        })
        .await;
    }
}

mod credentials {
    use lock_runtime::OnDrop;

    use super::*;

    async fn set_user_password(server: &RedisServer, password: &str) {
        let rule = format!(">{password}");
        server
            .call::<()>(&[
                "ACL", "SETUSER", "app", "reset", "on", &rule, "~*", "&*", "+@all",
            ])
            .await;
    }

    /// No call fails while the password is rotated (guarantee 5).
    #[tokio::test]
    async fn no_call_fails_during_password_rotation() {
        let server = RedisServer::start().await;
        set_user_password(&server, "secret-0").await;
        let provider_calls = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&provider_calls);
        let provider = move || {
            let now = count.fetch_add(1, Ordering::SeqCst);
            async move {
                let credentials = Credentials::new("app", format!("secret-{now}"));
                assert!(!format!("{credentials:?}").contains("secret"));
                Ok::<_, !>(credentials.valid_for(Duration::from_millis(600)))
            }
        };
        let locks = patient()
            .credentials(provider)
            .connect(&server.url())
            .await
            .unwrap();
        for n in 1..5 {
            // Replaces the old password with the next one.
            let connected = provider_calls.load(Ordering::SeqCst);
            set_user_password(&server, &format!("secret-{connected}")).await;
            for _ in 0..20 {
                let guard = hold(locks.lock("order:1", TTL)).await;
                assert_eq!(guard.release().await, ReleaseOutcome::Released, "{n}");
            }
            eventually("the provider is called again", PATIENCE, async || {
                provider_calls.load(Ordering::SeqCst) > connected
            })
            .await;
        }
    }

    /// Credentials without a user name apply to the user in the URL, including at reauthentication
    /// (guarantee 5).
    #[tokio::test]
    async fn reauthentication_uses_the_user_from_the_url() {
        let server = RedisServer::start().await;
        set_user_password(&server, "secret").await;
        let proxy = Proxy::start(server.port());
        let password = || async {
            Ok::<_, &str>(Credentials::password("secret").valid_for(Duration::from_millis(200)))
        };
        let url = format!("redis://app@127.0.0.1:{}", proxy.port());
        let _locks = patient().credentials(password).connect(&url).await.unwrap();
        assert_eq!(
            proxy.wait_for("AUTH").await.words(),
            ["AUTH", "app", "secret"]
        );
    }

    /// A server without ACL users, such as a proxy, accepts `AUTH` only with one argument.
    #[tokio::test]
    async fn user_name_is_omitted_if_the_server_has_no_users() {
        let server = RedisServer::start().await;
        server.config_set("requirepass", "secret").await;
        let proxy = Proxy::start(server.port());
        proxy.every("HELLO", Fault::error("ERR unknown command 'HELLO'"));
        proxy.every_where(
            |command| command.is("AUTH") && command.args.len() == 3,
            Fault::error("ERR wrong number of arguments for 'auth' command"),
        );
        let url = format!("redis://app:secret@127.0.0.1:{}", proxy.port());
        let locks = patient().connect(&url).await.unwrap();
        let guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        assert_eq!(
            proxy.wait_for("CLIENT").await.words(),
            ["CLIENT", "SETINFO", "LIB-NAME", "lock-runtime"]
        );
    }

    /// If the server rejects refreshed credentials because it does not know them yet, the manager
    /// retries `AUTH` and keeps using the connection meanwhile (guarantee 9).
    #[tokio::test]
    async fn rejected_credentials_are_retried() {
        let server = RedisServer::start().await;
        set_user_password(&server, "secret").await;
        let proxy = Proxy::start(server.port());
        proxy.every(
            "AUTH",
            Fault::error("WRONGPASS invalid username-password pair or user is disabled."),
        );
        let credentials = Credentials::new("app", "secret").valid_for(Duration::from_millis(200));
        let provider = move || std::future::ready(Ok::<_, &str>(credentials.clone()));
        let locks = patient()
            .credentials(provider)
            .connect(&proxy.url())
            .await
            .unwrap();
        let tries = || {
            proxy
                .commands()
                .iter()
                .filter(|command| command.is("AUTH"))
                .count()
        };
        eventually("AUTH is retried", PATIENCE, async || tries() >= 3).await;
        let _guard = hold(locks.lock("order:1", TTL)).await;
        assert_eq!(
            proxy.wait_for("SET").await.connection,
            proxy.wait_for("AUTH").await.connection
        );
    }

    /// A provider that fails after the credentials have expired is called at most 10 times per
    /// second (guarantee 5).
    #[tokio::test]
    async fn failing_credentials_provider_is_retried_with_pauses() {
        let server = RedisServer::start().await;
        set_user_password(&server, "secret").await;
        let provider_calls = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&provider_calls);
        let provider = move || {
            let is_first = count.fetch_add(1, Ordering::SeqCst) < 1;
            async move {
                let credentials =
                    Credentials::new("app", "secret").valid_for(Duration::from_millis(1));
                if is_first {
                    Ok(credentials)
                } else {
                    Err("the cloud is down")
                }
            }
        };
        let locks = patient()
            .credentials(provider)
            .connect(&server.url())
            .await
            .unwrap();
        let began = Instant::now();
        let before = provider_calls.load(Ordering::SeqCst);
        eventually("the provider is called repeatedly", PATIENCE, async || {
            provider_calls.load(Ordering::SeqCst) >= before + 5
        })
        .await;
        assert!(
            began.elapsed() >= Duration::from_millis(400),
            "after {:?}",
            began.elapsed()
        );
        assert!(
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .is_ok(),
            "the connection is still authenticated"
        );
    }

    /// Sentinels have their own ACL users, so the manager must not send them the credentials for
    /// the data servers (guarantee 8).
    #[tokio::test]
    async fn credentials_are_not_sent_to_sentinels() {
        let server = RedisServer::start().await;
        set_user_password(&server, "secret").await;
        let sentinels = [ScriptedSentinel::start(server.port()).await];
        let provider = || async { Ok::<_, &str>(Credentials::new("app", "secret")) };
        patient()
            .credentials(provider)
            .connect(&url_of_scripted(&sentinels))
            .await
            .unwrap();
        for command in sentinels[0].proxy().commands() {
            assert!(
                !command.words().concat().contains("secret"),
                "{:?}",
                command.words()
            );
        }
    }

    /// Guarantee 4: a timeout in the provider is not blamed on Redis or on TLS.
    #[tokio::test]
    async fn timeout_in_the_provider_names_it_and_the_setting_to_raise() {
        const TIMEOUT: Duration = Duration::from_secs(3);
        let server = RedisServer::start().await;
        let sentinels = [ScriptedSentinel::start(server.port()).await];
        let builder = || patient().credentials(std::future::pending::<Result<Credentials, &str>>);
        let assert_names = |error: LockError, setting: &str| {
            assert_eq!(error.store_error().unwrap().kind(), StoreErrorKind::Timeout);
            let text = error.to_string();
            assert!(text.contains("the credentials provider"), "{text}");
            assert!(text.contains(&format!("raise `{setting}`")), "{text}");
            assert!(!text.contains("TLS"), "{text}");
        };
        let urls = [
            server.url(),
            server.url().replace("redis", "rediss"),
            server.url().replace("redis", "redis+cluster"),
            url_of_scripted(&sentinels),
        ];
        join_all(urls.iter().map(async |url| {
            let connecting = builder().connect_timeout(TIMEOUT).connect(url);
            let lazy = builder().response_timeout(TIMEOUT).connect_lazy(url);
            let lazy = lazy.unwrap();
            let (connected, called) =
                tokio::join!(connecting, lazy.lock("a", TTL).acquire(OnDrop::Release));
            assert_names(connected.unwrap_err(), "connect_timeout");
            assert_names(called.unwrap_err(), "response_timeout");
        }))
        .await;
    }

    /// Guarantee 4.
    #[tokio::test]
    async fn timeout_of_the_server_is_not_blamed_on_the_provider() {
        let server = RedisServer::start().await;
        server.pause();
        let provider = || async { Ok::<_, &str>(Credentials::password("secret")) };
        let builder = patient().connect_timeout(Duration::from_millis(200));
        let connected = builder.credentials(provider).connect(&server.url()).await;
        let error = connected.unwrap_err().to_string();
        assert!(error.contains("no response within 200 ms"), "{error}");
    }

    /// If the credentials provider fails, the `connect` error includes the provider's message. No
    /// error shows a password (guarantee 4).
    #[tokio::test]
    async fn errors_show_provider_failure_but_no_password() {
        let server = RedisServer::start().await;
        set_user_password(&server, "right").await;
        let fails = || async { Err::<Credentials, _>("the cloud is down") };
        let error = patient()
            .credentials(fails)
            .connect(&server.url())
            .await
            .unwrap_err();
        assert!(
            error
                .to_string()
                .contains("no credentials: the cloud is down"),
            "{error}"
        );
        let wrong = || async { Ok::<_, &str>(Credentials::new("app", "wr0ng")) };
        let error = patient()
            .credentials(wrong)
            .connect(&server.url())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), LockErrorKind::Connect);
        assert!(!error.to_string().contains("wr0ng"), "{error}");
        let password = || async { Ok::<_, &str>(Credentials::new("app", "right")) };
        let locks = patient()
            .credentials(password)
            .connect(&server.url())
            .await
            .unwrap();
        assert!(
            locks
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .is_ok()
        );
        assert!(!format!("{locks:?}").contains("right"));
    }
}
