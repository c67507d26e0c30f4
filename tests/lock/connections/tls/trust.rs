//! Which server certificates are accepted: the use of the system's root certificates, and host name
//! checks for servers that Sentinel or Cluster announces by IP address.

use lock_runtime::{Key, LockManager, LockManagerBuilder, OnDrop};
use tests::locks::hold;
use tests::process::{ONE_TEST_PASSED, Process, is_alone};
use tests::temp_dir;

use super::*;

pub(super) async fn lock_and_release(locks: &LockManager, key: &str) {
    assert_eq!(
        hold(locks.lock(Key::verbatim(key), TTL))
            .await
            .release()
            .await,
        ReleaseOutcome::Released
    );
}

/// Starts Sentinels and a primary that they announce as 127.0.0.1. Returns the servers, a manager
/// builder, and a URL that names the Sentinels as `localhost`.
async fn start_sentinels(files: &TlsFiles) -> (SentinelSet, LockManagerBuilder, String) {
    let set = SentinelSet::start_secure(files).await;
    set.tolerate_stalls().await;
    let ports = set.tls_ports().clone();
    let hosts: Vec<_> = set
        .sentinels()
        .iter()
        .map(|server| format!("localhost:{}", ports[&server.port()]))
        .collect();
    let url = format!(
        "rediss+sentinel://{}/{}",
        hosts.join(","),
        tests::sentinels::NAME
    );
    (
        set,
        patient().address_map(move |host, port| (host.to_owned(), ports[&port])),
        url,
    )
}

async fn assert_all_connected(locks: &LockManager) {
    eventually("all servers are connected", PATIENCE, async || {
        locks
            .topology()
            .servers
            .iter()
            .all(|server| server.is_connected)
    })
    .await;
}

/// Runs this test in a child process whose `SSL_CERT_FILE` does not exist yet, and whose
/// `BUNDLED_ROOT_FILE` it may overwrite. Returns `false` in that process.
pub(super) async fn ran_with_its_own_roots() -> bool {
    if is_alone() {
        return false;
    }
    let directory = temp_dir();
    let roots = directory.path().join("roots.pem");
    let bundled_directory = temp_dir();
    let bundled = bundled_directory.path().join("root.pem");
    std::fs::write(&bundled, Authority::new().pem()).unwrap();
    let variables = [
        ("BUNDLED_ROOT_FILE", bundled.to_str().unwrap()),
        ("SSL_CERT_FILE", roots.to_str().unwrap()),
        ("SSL_CERT_DIR", directory.path().to_str().unwrap()),
    ];
    let test = format!("crate::{}", std::thread::current().name().unwrap());
    let child = Process::of_this_test(&test, &variables);
    let status = child.wait(PATIENCE * 10).await;
    assert!(status.success(), "{:#?}", child.lines());
    child.wait_for_line(ONE_TEST_PASSED).await;
    true
}

pub(super) fn set_system_root(authority: &Authority) {
    std::fs::write(std::env::var("SSL_CERT_FILE").unwrap(), authority.pem()).unwrap();
}

#[tokio::test]
async fn system_roots_are_trusted_with_every_tls_feature() {
    if ran_with_its_own_roots().await {
        return;
    }
    let authority = Authority::new();
    let other = Authority::new();
    set_system_root(&authority);
    let client = authority.certificate(&["client"]);
    let tls = Tls::new().client_pem(client.pem, client.key);

    let trusted = TlsServer::start(&authority, &NAMES, false).await;
    lock_and_release(
        &patient()
            .tls(tls.clone())
            .connect(&trusted.url())
            .await
            .unwrap(),
        "a",
    )
    .await;
    let error = patient()
        .tls(tls.clone().ca_pem(other.pem()))
        .connect(&trusted.url())
        .await
        .unwrap_err();
    // A private CA replaces the system's roots.
    assert_mentions(&error, UNKNOWN_CA);
    let untrusted = TlsServer::start(&other, &NAMES, false).await;
    let error = patient().connect(&untrusted.url()).await.unwrap_err();
    assert_mentions(&error, UNKNOWN_CA);

    let files = TlsFiles::new(&authority.certificate(&["localhost"]), &authority);
    let (_set, builder, url) = start_sentinels(&files).await;
    let locks = builder.tls(tls).connect(&url).await.unwrap();
    lock_and_release(&locks, "a").await;
    assert_all_connected(&locks).await;
}

#[tokio::test]
async fn root_that_is_installed_after_the_manager_was_created_is_trusted() {
    if !ran_with_its_own_roots().await {
        assert_new_root_is_trusted(&Authority::new().pem(), &Authority::new()).await;
    }
}

#[tokio::test]
async fn root_that_is_replaced_under_the_same_name_is_trusted() {
    if !ran_with_its_own_roots().await {
        let [old, new] = [(); 2].map(|()| Authority::named("internal CA"));
        assert_new_root_is_trusted(&old.pem(), &new).await;
    }
}

/// The harness cannot generate RSA keys. The file is from
/// `openssl req -x509 -newkey rsa:2048 -subj '/CN=internal CA' -days 36500`, without its key.
#[tokio::test]
async fn rsa_root_that_is_replaced_by_an_ec_root_of_the_same_name_is_trusted() {
    if !ran_with_its_own_roots().await {
        let new = Authority::named("internal CA");
        assert_new_root_is_trusted(include_str!("rsa_ca.pem"), &new).await;
    }
}

async fn assert_new_root_is_trusted(old_root: &str, authority: &Authority) {
    std::fs::write(std::env::var("SSL_CERT_FILE").unwrap(), old_root).unwrap();
    let server = TlsServer::start(authority, &NAMES, false).await;
    let client = authority.certificate(&["client"]);
    let builder = patient().tls(Tls::new().client_pem(client.pem, client.key));
    let locks = builder.connect_lazy(&server.url()).unwrap();
    let error = locks
        .lock("a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();

    set_system_root(authority);
    eventually("the manager connects", PATIENCE, async || {
        locks.lock("a", TTL).acquire(OnDrop::Release).await.is_ok()
    })
    .await;
    assert_mentions(&error, &["if the server uses a private CA"]);
}

/// The system's roots are replaced meanwhile, so the last call would fail if they were read again.
#[tokio::test]
async fn expired_certificate_does_not_cause_the_roots_to_be_read_again() {
    if ran_with_its_own_roots().await {
        return;
    }
    let authority = Authority::new();
    set_system_root(&authority);
    let expired = TlsServer::start(&authority, &NAMES, true).await;
    let renewed = TlsServer::start(&authority, &NAMES, false).await;
    let proxy = Proxy::start(expired.port);
    let client = authority.certificate(&["client"]);
    let builder = patient().tls(Tls::new().client_pem(client.pem, client.key));
    let url = format!("rediss://127.0.0.1:{}", proxy.port());
    let locks = builder.connect_lazy(&url).unwrap();
    set_system_root(&Authority::new());
    let error = locks
        .lock("a", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_mentions(&error, &["expired"]);

    proxy.set_target(renewed.port);
    eventually("the manager connects", PATIENCE, async || {
        locks.lock("a", TTL).acquire(OnDrop::Release).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn primary_announced_by_ip_may_use_a_certificate_for_the_url_host() {
    let authority = Authority::new();
    let files = TlsFiles::new(&authority.certificate(&["localhost"]), &authority);
    let (set, builder, url) = start_sentinels(&files).await;
    let locks = builder
        .tls(certificates(&authority))
        .connect(&url)
        .await
        .unwrap();
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(
        set.servers()[0].get(guard.key()).await.as_deref(),
        Some(guard.token())
    );
    assert_all_connected(&locks).await;
}

#[tokio::test]
async fn announced_cluster_nodes_may_use_a_certificate_for_the_url_host() {
    let authority = Authority::new();
    let files = TlsFiles::new(&authority.certificate(&["localhost"]), &authority);
    let args = files.args(0);
    let cluster =
        ClusterSet::start_with(false, &args.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let mut ports = std::collections::HashMap::new();
    for node in cluster.nodes() {
        let port = free_port();
        node.config_set("tls-port", &port.to_string()).await;
        ports.insert(node.port(), port);
    }
    let url = format!(
        "rediss+cluster://localhost:{}",
        ports[&cluster.nodes()[0].port()]
    );
    let builder = patient().tls(certificates(&authority));
    let map = move |_: &str, port| {
        (
            "127.0.0.1".to_owned(),
            ports.get(&port).copied().unwrap_or(port),
        )
    };
    let locks = builder
        .clone()
        .address_map(map)
        .connect(&url)
        .await
        .unwrap();
    for n in 0..20 {
        lock_and_release(&locks, &format!("n:{n}")).await;
    }

    let another_name = TlsServer::start(&authority, &["redis.example"], false).await;
    let another_authority = TlsServer::start(&Authority::new(), &["localhost"], false).await;
    for (port, expected) in [
        (another_name.port, WRONG_NAME),
        (another_authority.port, UNKNOWN_CA),
    ] {
        let builder = builder
            .clone()
            .address_map(move |_, _| ("127.0.0.1".to_owned(), port));
        let error = builder.connect(&url).await.unwrap_err();
        assert_mentions(&error, expected);
    }
}
