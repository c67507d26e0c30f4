//! Each part of a connection URL either takes effect or causes an error.

mod escapes;
mod unencrypted;

use std::io::ErrorKind;
use std::net::TcpListener;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{
    Credentials, Key, LockError, LockErrorKind, LockManager, ReleaseOutcome, StoreErrorKind, Tls,
};
use tests::cluster::start_single;
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Fault, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::sentinels::{ScriptedSentinel, SentinelSet, url_of_scripted};
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tests::{PATIENCE, eventually, free_port, temp_dir};

const TTL: Duration = Duration::from_secs(30);
const SECRET: &str = "hunter2";

async fn connect(url: &str) -> LockManager {
    patient()
        .connect(url)
        .await
        .unwrap_or_else(|error| panic!("{url}: {error}"))
}

async fn lock_and_release(locks: &LockManager) {
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Asserts that a lock acquired through `url` is stored in this database of `server`.
async fn assert_locks_in(url: &str, server: &RedisServer, database: u8) {
    let guard = hold(connect(url).await.lock("order:1", TTL)).await;
    eventually(
        format!("{url} locks in database {database}"),
        PATIENCE,
        async || {
            server
                .call::<String>(&["INFO", "keyspace"])
                .await
                .contains(&format!("db{database}:keys=1"))
        },
    )
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

#[track_caller]
fn assert_explains(url: &str, error: &LockError, expected: &str) {
    assert_eq!(error.kind(), LockErrorKind::Connect, "{url}");
    let text = format!("{error} {error:?} {:?}", error.store_error());
    assert!(text.contains(expected), "{url}: {error}");
    assert!(!text.contains(SECRET), "{url}: {text}");
}

/// Asserts that each URL is rejected with the expected text before any connection is opened. `HOST`
/// in a URL is replaced with the address of a running server.
async fn assert_rejected(cases: &[(&str, &str)]) {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    for (url, expected) in cases {
        let url = url.replace("HOST", &format!("127.0.0.1:{}", proxy.port()));
        let Err(error) = patient().connect(&url).await else {
            panic!("{url} was accepted")
        };
        assert_explains(&url, &error, expected);
        assert_eq!(
            error.store_error().unwrap().kind(),
            StoreErrorKind::Configuration,
            "{url}"
        );
    }
    assert_eq!(proxy.accepted(), 0);
}

/// Asserts that every topology and every constructor rejects each query string, with an error that
/// contains the expected texts, and that none opens a connection.
async fn assert_rejected_everywhere(cases: &[(&str, &[&str])]) {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let hosts = listeners
        .each_ref()
        .map(|listener| listener.local_addr().unwrap().to_string());
    let all = hosts.join(",");
    for (query, expected) in cases {
        let check = |url: &str, result: Result<LockManager, LockError>| {
            let error = result.err().unwrap_or_else(|| panic!("{url} was accepted"));
            for text in *expected {
                assert_explains(url, &error, text);
            }
            let kind = error.store_error().unwrap().kind();
            assert_eq!(kind, StoreErrorKind::Configuration, "{url}");
        };
        for url in [
            format!("redis://{}?{query}", hosts[0]),
            format!("valkey://app@{}/?{query}", hosts[0]),
            format!("redis+sentinel://{all}/locks?{query}"),
            format!("redis+cluster://{all}?{query}"),
            format!("redis+quorum://{all}?{query}"),
        ] {
            check(&url, LockManager::connect_lazy(&url));
            check(&url, LockManager::connect(&url).await);
        }
        for position in 0..hosts.len() {
            let mut urls = hosts.each_ref().map(|host| format!("redis://{host}"));
            urls[position] = format!("{}?{query}", urls[position]);
            let result = LockManager::builder().connect_quorum(&urls).await;
            check(&urls[position], result);
        }
    }
    for listener in listeners {
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}

/// Asserts that every topology locks with each query string.
async fn assert_accepted_everywhere(queries: &[&str]) {
    let (server, node) = (RedisServer::start().await, start_single().await);
    let sentinels = [ScriptedSentinel::start(server.port()).await];
    let quorum = QuorumSet::start(3).await;
    for url in [
        server.url(),
        url_of_scripted(&sentinels),
        format!("redis+cluster://127.0.0.1:{}", node.port()),
        quorum.url(),
    ] {
        for (index, query) in queries.iter().enumerate() {
            let locks = connect(&format!("{url}?{query}")).await;
            let guard = hold(locks.lock(Key::verbatim(format!("order:{index}")), TTL)).await;
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
    }
}

#[tokio::test]
async fn db_option_selects_the_database_in_every_form() {
    let directory = temp_dir();
    let socket = directory.path().join("redis.sock").display().to_string();
    let server = RedisServer::start_with(&["--unixsocket", &socket]).await;
    for suffix in [
        "?db=2",
        "/?db=2",
        "/2?db=2",
        "?family=0&DB=2",
        "?database=2",
        "/2?family=0",
    ] {
        assert_locks_in(&format!("{}{suffix}", server.url()), &server, 2).await;
    }
    assert_locks_in(&format!("unix://{socket}?db=3"), &server, 3).await;
    assert_locks_in(&format!("redis+unix://{socket}?database=4"), &server, 4).await;
    let sentinel = [ScriptedSentinel::start(server.port()).await];
    assert_locks_in(
        &format!("{}?db=5&family=0", url_of_scripted(&sentinel)),
        &server,
        5,
    )
    .await;
    let quorum = QuorumSet::start(3).await;
    assert_locks_in(&format!("{}?db=6", quorum.url()), &quorum.servers()[0], 6).await;
}

#[tokio::test]
async fn credentials_in_url_query_parameters_are_used() {
    let server = RedisServer::start().await;
    server
        .call::<()>(&["ACL", "SETUSER", "svc", "on", ">a&b+c", "~*", "+@all"])
        .await;
    server.config_set("requirepass", SECRET).await;
    for query in [
        "password=hunter2",
        "username=svc&password=a%26b+c",
        "user=svc&pass=a%26b%2Bc&protocol=2",
    ] {
        lock_and_release(&connect(&format!("{}?{query}", server.url())).await).await;
    }
    // redis-cli reads `redis://WORD@host` as a password, but other clients read it as a user name.
    let url = format!("redis://{SECRET}@127.0.0.1:{}", server.port());
    assert_explains(
        &url,
        &patient().connect(&url).await.unwrap_err(),
        "redis://:password@host",
    );
}

#[tokio::test]
async fn url_may_have_harmless_options_quotes_whitespace_or_a_comment() {
    let server = RedisServer::start().await;
    for form in [
        "URL?family=0",
        "URL?socket_timeout=5&decode_responses=True&health_check_interval=30&max_connections=9",
        "URL?ssl=false&password=",
        "URL#production",
        "\"URL\"",
        "'URL'",
        "“URL”",
        "\u{feff}URL\r\n",
        "URL # production",
        "\u{feff} \"URL\"\t# production\n",
        "URL\u{a0}",
    ] {
        assert_locks_in(
            &form.replace("URL", &format!("{}/1", server.url())),
            &server,
            1,
        )
        .await;
    }
    assert_locks_in(&server.url().replace("redis", "valkey"), &server, 0).await;
    let node = start_single().await;
    lock_and_release(
        &connect(&format!(
            "'redis+cluster://127.0.0.1:{}?family=0' # eu",
            node.port()
        ))
        .await,
    )
    .await;
}

#[tokio::test]
async fn unsupported_url_options_are_rejected_with_an_error_that_names_them() {
    assert_rejected(&[
        ("redis://:hunter2@HOST/1?db=2", "`db` contradicts"),
        ("redis://HOST?db=1&db=2", "`db` contradicts"),
        ("redis://HOST?db=two", "`db` in the Redis URL must be"),
        ("redis://HOST?db_index=2", "`db_index`"),
        ("redis+cluster://HOST?db=2", "only database 0"),
        (
            "redis://:hunter2@HOST?ssl",
            "`ssl` in the Redis URL must be",
        ),
        ("redis://:hunter2@HOST?useSSL=true", "`useSSL`"),
        ("redis://:hunter2@HOST?sslmode=require", "`sslmode`"),
        (
            "redis://:hunter2@HOST?timeout=5;ssl=true",
            "separate options with `&`",
        ),
        (
            "rediss+cluster://HOST?password=hunter2&ssl_ca_certs=ca.pem",
            "`ssl_ca_certs`",
        ),
        ("redis+cluster://HOST?auth=hunter2", "`auth`"),
        ("redis://HOST?host=other", "`host`"),
        ("redis://HOST?port=1", "`port`"),
        ("redis://HOST?scheme=tls", "`scheme`"),
        ("redis://HOST?ssl=require", "`ssl`"),
        ("redis://HOST?ssl=true&tls=false", "`tls` contradicts"),
        ("redis://HOST?timeout=5;db=2", "separate options with `&`"),
        ("redis://HOST?timeout=5#x&ssl=true", "`ssl`"),
        ("redis://HOST?password=a#hunter2", "`%23`"),
        ("redis+cluster://HOST?password=a&hunter2=", "`%26`"),
        (
            "redis+sentinel://HOST/locks&sentinel_password=hunter2",
            "must follow a `?`",
        ),
        (
            "redis+sentinel://HOST/locks?sentinel_password=a&tlshunter2",
            "`%26`",
        ),
        ("redis://HOST?tls={}", "`tls`"),
        ("redis://HOST?use_tls", "`use_tls`"),
        ("redis://HOST?require_tls=true", "`require_tls`"),
        ("redis://HOST?protocol=4", "2 or 3"),
        ("unix:///nowhere/redis.sock?ssl=true", "cannot use TLS"),
        (
            "unix://:hunter2@localhost/nowhere/redis.sock",
            "pass=password",
        ),
    ])
    .await;
}

#[tokio::test]
async fn url_in_another_clients_format_is_rejected_with_a_suggestion() {
    assert_rejected(&[
        (
            "HOST,password=hunter2,ssl=True,abortConnect=False",
            "rediss://:password@host:6380",
        ),
        (
            "HOST,password=a/b@hunter2=,ssl=True",
            "rediss://:password@host:6380",
        ),
        (
            "redis://127.0.0.1,password=hunter2",
            "rediss://:password@host:6380",
        ),
        (
            "redis+cluster://HOST,password=hunter2",
            "rediss://:password@host:6380",
        ),
        (
            "redis-cli -h 127.0.0.1 -a hunter2 --tls",
            "redis://user:password@host:6379/2",
        ),
        ("redis-cli -u redis://default:hunter2@HOST", "only the URL"),
        ("HOST", "has no scheme: write redis://host:6379"),
        ("default:hunter2@HOST", "has no scheme"),
        ("/nowhere/redis.sock", "write unix:///path"),
        ("REDIS_URL=redis://:hunter2@HOST", "remove the name"),
        (
            "export REDIS_URL=\"redis://:hunter2@HOST\"",
            "remove the name",
        ),
        ("\"redis://:hunter2@HOST", "unmatched quote"),
        ("${REDIS_URL}", "not replaced"),
        ("redis://:hunter2@${REDIS_HOST}:6379", "not replaced"),
        ("tls://:hunter2@HOST", "write rediss://host:6379"),
        ("tcp://HOST?auth=hunter2", "write redis://host:6379"),
        ("https://HOST", "REST endpoint"),
        ("redis://HOST,HOST", "lists several servers"),
        (
            "redis+quorum://redis://HOST,redis://HOST",
            "repeats a scheme",
        ),
        ("redis://127.0.0.1&password=hunter2", "options follow a `?`"),
        ("redis://HOST/locks", "not a database number"),
        ("redis://HOST # ask ops@example", "trailing comment"),
        ("redis://default:hunter2", "invalid host or port"),
    ])
    .await;
}

#[tokio::test]
async fn ssl_option_selects_tls_and_mismatches_are_explained() {
    let authority = Authority::new();
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let port = free_port();
    let args = files.args(port);
    let server =
        RedisServer::start_with(&args.iter().map(String::as_str).collect::<Vec<_>>()).await;
    for query in ["ssl=true", "tls=1", "ssl=True&ssl_cert_reqs=CERT_REQUIRED"] {
        let client = authority.certificate(&["client"]);
        let tls = Tls::new()
            .ca_pem(authority.pem())
            .client_pem(client.pem, client.key);
        lock_and_release(
            &patient()
                .tls(tls)
                .connect(&format!("redis://127.0.0.1:{port}/0?{query}"))
                .await
                .unwrap(),
        )
        .await;
    }
    let forms = [
        "://:hunter2@127.0.0.1:PORT",
        "+cluster://:hunter2@127.0.0.1:PORT",
        "+sentinel://:hunter2@127.0.0.1:PORT/locks",
    ];
    let wrong = [
        ("redis", port, "write rediss://"),
        ("rediss", server.port(), "write redis://"),
    ];
    let cases = forms
        .iter()
        .flat_map(|form| wrong.map(|wrong| (form, wrong)));
    join_all(cases.map(|(form, (scheme, port, expected))| async move {
        let url = format!("{scheme}{}", form.replace("PORT", &port.to_string()));
        // A port without TLS never replies to a TLS handshake, so only that case must time out.
        let seconds = if scheme == "rediss" { 4 } else { 60 };
        let builder = patient().connect_timeout(Duration::from_secs(seconds));
        assert_explains(&url, &builder.connect(&url).await.unwrap_err(), expected);
    }))
    .await;
}

#[tokio::test]
async fn quorum_url_that_lists_one_server_under_several_addresses_is_rejected() {
    let one = RedisServer::start().await;
    let other = RedisServer::start().await;
    for (targets, first) in [
        ([&one, &one, &one], 0),
        ([&one, &one, &other], 0),
        ([&one, &other, &one], 0),
        ([&other, &one, &one], 1),
    ] {
        let proxies = targets.map(|server| Proxy::start(server.port()));
        let url = url_through(&proxies);
        let expected = format!("127.0.0.1:{} and 127.0.0.1:", proxies[first].port());
        let error = patient().connect(&url).await.unwrap_err();
        assert_explains(&url, &error, &expected);
        assert_explains(&url, &error, "are the same server");
    }
}

#[tokio::test]
async fn quorum_connects_if_run_ids_are_all_zero_or_info_is_denied() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let info = format!("run_id:{}\r\n", "0".repeat(40));
    for proxy in &proxies {
        proxy.every(
            "INFO",
            Fault::Reply(format!("${}\r\n{info}\r\n", info.len()).into_bytes()),
        );
    }
    drop(connect(&url_through(&proxies)).await);
    for server in quorum.servers() {
        server
            .call::<()>(&["ACL", "SETUSER", "default", "-info"])
            .await;
    }
    lock_and_release(&connect(&quorum.url()).await).await;
}

#[tokio::test]
async fn connect_suggests_address_map_if_cluster_nodes_announce_unreachable_addresses() {
    let node = start_single().await;
    let seed = Proxy::start(node.port());
    let slots = format!(
        "*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n+127.0.0.1\r\n:{}\r\n",
        free_port()
    );
    seed.every_where(
        |command| command.words() == ["CLUSTER", "SLOTS"],
        Fault::Reply(slots.into_bytes()),
    );
    let url = format!("redis+cluster://127.0.0.1:{}", seed.port());
    assert_explains(
        &url,
        &patient().connect(&url).await.unwrap_err(),
        "address_map",
    );

    let port = node.port();
    lock_and_release(
        &patient()
            .address_map(move |host, _| (host.to_owned(), port))
            .connect(&url)
            .await
            .unwrap(),
    )
    .await;
}

/// Asserts that connecting fails with the expected text. The connect timeout is short, because the
/// manager retries failing Sentinels for most of that timeout.
async fn assert_fails(url: &str, expected: &str) {
    let builder = patient().connect_timeout(Duration::from_secs(4));
    assert_explains(url, &builder.connect(url).await.unwrap_err(), expected);
}

#[tokio::test]
async fn raw_percent_sign_in_a_password_is_explained() {
    let server = RedisServer::start().await;
    server.config_set("requirepass", "hunter2%41").await;
    let url = |password: &str, rest: &str| {
        format!("redis://:{password}@127.0.0.1:{}{rest}", server.port())
    };
    for password in ["hunter2%41", "hunter2%ab"] {
        for rest in ["", "/2", "?protocol=2"] {
            assert_fails(&url(password, rest), "`%25`").await;
        }
    }
    lock_and_release(&connect(&url("hunter2%2541", "")).await).await;
}

#[tokio::test]
async fn rejected_password_that_is_an_unexpanded_variable_is_explained() {
    let server = RedisServer::start().await;
    server.config_set("requirepass", "${hunter2}").await;
    let host = format!("127.0.0.1:{}", server.port());
    for password in [
        "${REDIS_PASSWORD}",
        "$REDIS_PASSWORD",
        "$(REDIS_PASSWORD)",
        "%REDIS_PASSWORD%",
        "{{password}}",
        "<password>",
    ] {
        assert_fails(&format!("redis://:{password}@{host}"), "not replaced").await;
    }
    // A correct password may have any form.
    lock_and_release(&connect(&format!("redis://:${{hunter2}}@{host}")).await).await;
}

/// Kubernetes sets `REDIS_PORT=tcp://address:port` for a service named `redis`.
#[tokio::test]
async fn url_that_contains_another_url_is_explained() {
    assert_rejected(&[
        ("redis://localhost:tcp://HOST", "Kubernetes"),
        ("redis://:hunter2@localhost:tcp://HOST/0", "Kubernetes"),
        ("redis://tcp://HOST", "Kubernetes"),
        ("redis+cluster://localhost:tcp://HOST", "Kubernetes"),
        ("redis+sentinel://localhost:tcp://HOST/main", "Kubernetes"),
        ("redis://redis://HOST", "repeats a scheme"),
    ])
    .await;
}

#[tokio::test]
async fn connect_error_explains_a_missing_password_whichever_database_is_selected() {
    let server = RedisServer::start().await;
    server.config_set("requirepass", SECRET).await;
    for rest in ["", "/2", "/2?protocol=2"] {
        assert_fails(
            &format!("redis://127.0.0.1:{}{rest}", server.port()),
            "redis://:password@host",
        )
        .await;
    }
}

#[tokio::test]
async fn connect_error_explains_a_single_server_url_that_points_at_a_sentinel() {
    let set = SentinelSet::start().await;
    for rest in ["", "/2", "/2?protocol=2"] {
        assert_fails(
            &format!("{}{rest}", set.sentinels()[0].url()),
            "this server is a Sentinel",
        )
        .await;
    }
    let node = start_single().await;
    assert_fails(&format!("{}/2", node.url()), "redis+cluster://").await;
}

#[tokio::test]
async fn connect_error_explains_how_to_rewrite_a_lettuce_style_sentinel_url() {
    let set = SentinelSet::start().await;
    let urls = ["/2#locks", "/#locks", "#locks"].map(|rest| {
        format!(
            "redis-sentinel://127.0.0.1:{}{rest}",
            set.sentinels()[0].port()
        )
    });
    join_all(
        urls.iter()
            .map(|url| assert_fails(url, "/NAME/DB instead of /DB#NAME")),
    )
    .await;
}

#[tokio::test]
async fn missing_sentinel_password_is_explained() {
    let set = SentinelSet::start().await;
    let sentinel = &set.sentinels()[0];
    sentinel
        .call::<()>(&["ACL", "SETUSER", "default", ">hunter2"])
        .await;
    let url = set.url();
    let (_, name) = url.rsplit_once('/').unwrap();
    let url = format!(
        "redis+sentinel://:hunter2@127.0.0.1:{}/{name}",
        sentinel.port()
    );
    let wrong = format!("{url}?sentinel_password=wrong");
    let variable = format!("{url}?sentinel_password=${{PASSWORD}}");
    tokio::join!(
        assert_fails(&url, "sentinel_password"),
        assert_fails(&variable, "not replaced"),
        assert_fails(&wrong, "sentinel_password")
    );
    lock_and_release(&connect(&format!("{url}?sentinel_password=hunter2")).await).await;
}

#[tokio::test]
async fn credentials_with_maximum_validity_do_not_panic() {
    thread_local!(static PANICKED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    if tests::process::ran_in_separate_process().await {
        return;
    }
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICKED.set(true);
        report(panic);
    }));
    let server = RedisServer::start().await;
    let provider = || async {
        Ok::<_, std::io::Error>(Credentials::password(SECRET).valid_for(Duration::MAX))
    };
    lock_and_release(
        &patient()
            .credentials(provider)
            .connect(&server.url())
            .await
            .unwrap(),
    )
    .await;
    assert!(!PANICKED.get());
}
