//! URLs of every scheme, with options that are redundant or meant for other clients.

use lock_runtime::Tls;
use tests::cluster::start_single;
use tests::managers::patient;
use tests::quorum::QuorumSet;
use tests::sentinels::{ScriptedSentinel, url_of_scripted};
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tests::{free_port, temp_dir};

use super::try_url;

/// Each URL locks in database 2 without a warning. `HOST` is a host and port, and `TLS` is the
/// server's TLS port.
const SILENT: &[&str] = &[
    "redis://HOST/2",
    "valkey://HOST/2/",
    "REDIS://:hunter2@HOST/2#production",
    "redis://default:hunter%32@HOST/2?protocol=resp3",
    "redis://HOST/2?ttl_seconds=60",
    "redis://HOST/2?key=flags",
    "redis://HOST/2?database=shop",
    "redis://HOST/2?key_prefix=user&bypass_cache=1&author=ops&max_tokens=5&dbg=1&uncertain=1",
    "redis://HOST/2?sslmode=disable",
    "redis://HOST/2?sslmode=prefer",
    "redis://HOST/2?verifyPeer=NONE&ssl=false",
    "redis://HOST/2?ssl_cert_reqs=none&ssl_check_hostname=false&skip_verify=true&ssl=false",
    "redis://HOST/2?useSSL=false&secure=0&tls_enabled=no&scheme=tcp",
    "redis://HOST/2?ssl=disable",
    "redis://HOST/2?ssl=false&ssl_cert_reqs=required",
    "redis://HOST/2?ssl=false&ssl_verify=true&ssl_certfile=client.pem",
    "redis://HOST/2?ssl_verify=&insecure=&ssl_ca_certs=",
    "redis://HOST/2?ssl=&tls=&db=",
    "redis://HOST/2?family=0&amp;timeout=5&amp;db=2",
    "redis://HOST/2?db=2&db_index=2&host=127.0.0.1&port=PORT&addr=HOST",
    "redis://HOST/2?timeout=5;ssl=false",
    "redis://HOST/2?name=caf%E9&%E9=1",
    "redis://HOST/2?timeout=5#region=eu",
    "rediss://TLS/2",
    "rediss://TLS/2?ssl=true&ssl_cert_reqs=required",
    "rediss://TLS/2?sslmode=require&useSSL=true&scheme=tls",
    "rediss://TLS/2?ssl",
    "rediss://TLS/2?timeout=5;ssl=true",
    "rediss://TLS/2?ttl_seconds=60",
    "rediss://TLS/2?ssl_verify=true&rejectUnauthorized=true&insecure=false",
    "rediss://TLS/2?family=0&amp;ssl=true&amp;ssl_verify=true",
    "unix://SOCKET?db=2&ssl_verify=true&ssl_cert_reqs=required&ssl_ca_certs=ca.pem",
    "unix://SOCKET?db=2&user=default&pass=hunter2",
    "redis+unix://SOCKET?db=2&ttl_seconds=60&sslmode=disable",
];
/// Each URL locks in database 2, and a warning names the option.
const WARNED: &[(&str, &str)] = &[
    ("rediss://TLS/2?ssl_cert_reqs=CERT_NONE", "ssl_cert_reqs"),
    ("rediss://TLS/2?ssl_cert_reqs=optional", "ssl_cert_reqs"),
    (
        "rediss://TLS/2?ssl_check_hostname=false",
        "ssl_check_hostname",
    ),
    ("rediss://TLS/2?verifyPeer=NONE", "verifyPeer"),
    ("rediss://TLS/2?ssl[verify_peer]=0", "ssl[verify_peer]"),
    ("rediss://TLS/2?skip_verify=true", "skip_verify"),
    ("rediss://TLS/2?insecure=true", "insecure"),
    ("rediss://TLS/2?ssl=false", "ssl"),
    ("rediss://TLS/2?sslmode=disable", "sslmode"),
    (
        "rediss://TLS/2?ssl_ca_certs=/etc/ssl/cert.pem",
        "ssl_ca_certs",
    ),
    ("redis://:hunter2@HOST/2?auth=hunter2", "auth"),
    ("redis://:hunter2@HOST/2?password=hunter2-old", "password"),
    ("redis://default:hunter2@HOST/2?username=app", "username"),
    (
        "redis://HOST/2?sentinel_password=hunter2",
        "sentinel_password",
    ),
];

#[tokio::test]
async fn single_server_urls_still_connect() {
    let (authority, directory, tls_port) = (Authority::new(), temp_dir(), free_port());
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let socket = directory.path().join("redis.sock").display().to_string();
    let args = files.args(tls_port);
    let mut args: Vec<_> = args.iter().map(String::as_str).collect();
    args.extend(["--tls-auth-clients", "no", "--unixsocket", &socket]);
    let server = RedisServer::start_with(&args).await;

    let silent = SILENT.iter().map(|url| (*url, None));
    let warned = WARNED.iter().map(|(url, option)| (*url, Some(*option)));
    let mut failures = Vec::new();
    for (form, option) in silent.chain(warned) {
        let url = form
            .replace("HOST", "127.0.0.1:PORT")
            .replace("PORT", &server.port().to_string())
            .replace("TLS", &format!("127.0.0.1:{tls_port}"))
            .replace("SOCKET", &socket);
        let tls = Tls::new().ca_pem(authority.pem());
        let builder = if form.starts_with("rediss") {
            patient().tls(tls)
        } else {
            patient()
        };
        let result = try_url(builder, &url, &server, 2).await;
        let is_expected = match (result.as_deref(), option) {
            (Ok([]), None) => true,
            (Ok([warning]), Some(option)) => {
                warning.contains(&format!("`{option}`")) && !warning.contains("hunter2")
            }
            _ => false,
        };
        if !is_expected {
            failures.push(format!("{form}: {result:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn urls_of_several_servers_still_connect() {
    let (server, node) = (RedisServer::start().await, start_single().await);
    let sentinels = [ScriptedSentinel::start(server.port()).await];
    let sentinel = url_of_scripted(&sentinels);
    for (url, server, database) in [
        (format!("{sentinel}/2"), &server, 2),
        (
            format!("{sentinel}?sentinel_user=&sentinel_password=&sentinel_tls=false"),
            &server,
            0,
        ),
        (sentinel.replace("redis+", "valkey-"), &server, 0),
        (
            format!("redis+cluster://127.0.0.1:{}/0", node.port()),
            &node,
            0,
        ),
        (
            format!("redis-cluster://127.0.0.1:{}?", node.port()),
            &node,
            0,
        ),
    ] {
        assert_eq!(
            try_url(patient(), &url, server, database).await,
            Ok(Vec::new()),
            "{url}"
        );
    }
    let quorum = QuorumSet::start(3).await;
    patient()
        .connect(&format!("{}/2", quorum.url()))
        .await
        .unwrap();
}
