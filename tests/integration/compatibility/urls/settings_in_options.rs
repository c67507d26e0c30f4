//! URLs whose options select the database, credentials or TLS, and URLs with text around them.

use std::time::Duration;

use lock_runtime::Tls;
use tests::cluster::start_single;
use tests::free_port;
use tests::locks::hold;
use tests::managers::patient;
use tests::sentinels::{ScriptedSentinel, url_of_scripted};
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};

use super::try_url;

/// Each URL locks in database 2 without a warning. `HOST` is a host and port, and `TLS` is the
/// server's TLS port. The server rejects clients that do not log in.
const URLS: &[&str] = &[
    // The database as an option.
    "redis://app:hunter2@HOST?db=2",
    "redis://app:hunter2@HOST/?database=2",
    "redis://app:hunter2@HOST?defaultDatabase=2",
    "redis://app:hunter2@HOST/2?db=2&DB=2",
    // Credentials as options.
    "redis://HOST/2?username=app&password=hunter2",
    "redis://HOST/2?user=app&pass=hunter%32",
    "redis://HOST/2?password=p%40ss%26word",
    "redis://app@HOST/2?password=hunter2",
    "redis://app:hunter2@HOST/2?username=&password=",
    "redis://:p%40ss%26word@HOST/2",
    // TLS as an option.
    "redis://app:hunter2@TLS/2?ssl=true",
    "redis://app:hunter2@TLS/2?ssl=True",
    "redis://app:hunter2@TLS/2?tls=1",
    "redis://app:hunter2@TLS/2?tls=yes&ssl=on",
    "redis://app:hunter2@TLS/2?ssl_cert_reqs=required",
    "redis://app:hunter2@TLS/2?ssl_cert_reqs=CERT_REQUIRED",
    "redis://app:hunter2@TLS/2?ssl_check_hostname=true",
    "redis://app:hunter2@TLS/2?verifyPeer=FULL",
    "redis://app:hunter2@TLS/2?skip_verify=false",
    "valkeys://TLS?db=2&username=app&password=hunter2",
    // The protocol, and options that tune other clients.
    "redis://app:hunter2@HOST/2?protocol=2",
    "redis://app:hunter2@HOST/2?protocol=RESP2",
    "redis://app:hunter2@HOST/2?protocol=3",
    "redis://app:hunter2@HOST/2?family=0&client_name=shop&socket_connect_timeout=5",
    // Text around the URL.
    " redis://app:hunter2@HOST/2\r\n",
    "\u{feff}redis://app:hunter2@HOST/2\u{200b}",
    "\"redis://app:hunter2@HOST/2\"",
    "'redis://app:hunter2@HOST/2' # production",
    "`redis://app:hunter2@HOST/2`",
    "“redis://app:hunter2@HOST/2”",
    "‘redis://app:hunter2@HOST/2’",
];

#[tokio::test]
async fn single_server_urls_still_connect() {
    let (authority, tls_port) = (Authority::new(), free_port());
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let args = files.args(tls_port);
    let mut args: Vec<_> = args.iter().map(String::as_str).collect();
    args.extend(["--tls-auth-clients", "no"]);
    let server = RedisServer::start_with(&args).await;
    let add_user = [
        "ACL", "SETUSER", "app", "on", ">hunter2", "~*", "&*", "+@all",
    ];
    server.call::<()>(&add_user).await;
    server.log_in_as("app", "hunter2");
    server.config_set("requirepass", "p@ss&word").await;

    let mut failures = Vec::new();
    for form in URLS {
        let url = form
            .replace("HOST", &format!("127.0.0.1:{}", server.port()))
            .replace("TLS", &format!("127.0.0.1:{tls_port}"));
        let builder = if form.contains("TLS") {
            patient().tls(Tls::new().ca_pem(authority.pem()))
        } else {
            patient()
        };
        let result = try_url(builder, &url, &server, 2).await;
        if result != Ok(Vec::new()) {
            failures.push(format!("{form:?}: {result:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn urls_of_several_servers_still_connect() {
    let (server, node) = (RedisServer::start().await, start_single().await);
    let sentinels = [ScriptedSentinel::start(server.port()).await];
    let sentinel = url_of_scripted(&sentinels);
    let cluster = format!("redis+cluster://127.0.0.1:{}", node.port());
    for (url, server, database) in [
        (format!("{sentinel}?db=2&protocol=2"), &server, 2),
        (format!("'{sentinel}/2?sentinelTls=off'"), &server, 2),
        (
            format!("{sentinel}?sentinel_username=&timeout=5"),
            &server,
            0,
        ),
        (format!("{cluster}?db=0&ssl=false&protocol=3"), &node, 0),
        (
            format!("{cluster}?family=4&name=shop # production"),
            &node,
            0,
        ),
    ] {
        let result = try_url(patient(), &url, server, database).await;
        assert_eq!(result, Ok(Vec::new()), "{url}");
    }

    let servers = [
        server,
        RedisServer::start().await,
        RedisServer::start().await,
    ];
    let hosts = servers
        .each_ref()
        .map(|server| format!("127.0.0.1:{}", server.port()));
    let url = format!("redis+quorum://{}?db=2&protocol=2", hosts.join(","));
    let locks = patient().connect(&url).await.unwrap();
    let _guard = hold(locks.lock("order:1", Duration::from_mins(10))).await;
    let mut holders = 0;
    for server in &servers {
        let keyspace: String = server.call(&["INFO", "keyspace"]).await;
        holders += usize::from(keyspace.contains("db2:keys=1"));
    }
    assert!(holders >= 2, "{url}");
}
