//! Tests of the `redis-lock` command's connection flags, its use by read-only ACL users, and its
//! error messages.

use tests::cluster::start_single;
use tests::locks::hold;
use tests::tls::{Authority, TlsFiles};
use tests::{free_port, temp_dir};

use super::*;

#[tokio::test]
async fn read_only_acl_user_can_use_the_ls_and_show_subcommands() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let order = hold(locks.lock("order", TTL)).await;
    let reader = hold(locks.lock("report", TTL).shared()).await;
    let url = server.url_with("viewer", "password");
    let create_user = async |rules: &str| {
        let command = format!("ACL SETUSER viewer reset on >password {rules}");
        server
            .call::<()>(&command.split(' ').collect::<Vec<_>>())
            .await;
    };
    create_user("~* +@read").await;
    let (status, _, errors) = run(&server, &["--url", &url, "ls"]).await;
    assert!(status == 69 && errors.contains("NOPERM"), "{errors}");
    if server
        .try_call::<i64>(&["EVAL_RO", "return 1", "0"])
        .await
        .is_err()
    {
        return;
    }
    let page = include_str!("../../../lock-runtime/docs/redis-acl.md");
    let documented = page
        .lines()
        .find_map(|line| line.strip_prefix("ACL SETUSER viewer on >password "));
    for rules in [
        "%R~* +@all",
        "~* +@read +eval_ro +evalsha_ro",
        documented.unwrap_or("MISSING"),
    ] {
        create_user(rules).await;
        for (arguments, token) in [
            (&["ls"][..], order.token()),
            (&["ls"], reader.token()),
            (&["show", "order"], order.token()),
            (&["show", "report"], reader.token()),
        ] {
            let (status, output, errors) =
                run(&server, &[&["--url", &url], arguments].concat()).await;
            assert!(
                status == 0 && output.contains(token),
                "{rules}: {arguments:?}: {errors}"
            );
        }
        let (_, json, _) = run(&server, &["--url", &url, "show", "report", "--json"]).await;
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert!(
            (1..=60_000).contains(&json["holders"][0]["expires_in_ms"].as_u64().unwrap()),
            "{json}"
        );
        assert_eq!(
            run(
                &server,
                &["--url", &url, "rm", "order", "--token", order.token()]
            )
            .await
            .0,
            69
        );
    }
}

#[tokio::test]
async fn timeout_flags_set_the_connect_and_response_timeouts() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let url = proxy.url();
    proxy.every_where(
        |command| command.is_script_on("lock:a"),
        Fault::SwallowRequest,
    );
    let arguments = [
        "--url",
        &url,
        "show",
        "a",
        "--connect-timeout",
        "30s",
        "--response-timeout",
        "1234ms",
    ];
    let (status, _, errors) = run(&server, &arguments).await;
    assert!(
        status == 69 && errors.contains("1234 ms") && errors.contains("--response-timeout"),
        "{errors}"
    );
    server.pause();
    let (status, _, errors) = run(&server, &["ls", "--connect-timeout", "123ms"]).await;
    assert!(
        status == 69 && errors.contains("123 ms") && errors.contains("--connect-timeout"),
        "{errors}"
    );
    server.resume();
    assert_eq!(run(&server, &["ls", "--response-timeout", "0s"]).await.0, 2);
}

#[tokio::test]
async fn tls_flags_select_the_certificates() {
    let authority = Authority::new();
    let directory = temp_dir();
    let port = free_port();
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let args = files.args(port);
    let server =
        RedisServer::start_with(&args.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let client = authority.certificate(&["client"]);
    for (name, text) in [
        ("ca.pem", &authority.pem()),
        ("client.pem", &client.pem),
        ("client.key", &client.key),
    ] {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    for (query, flags, status, message) in [
        ("", "--cacert ca.pem", 0, ""),
        ("", "--insecure", 0, ""),
        ("", "", 69, "--cacert"),
        ("?ssl_cert_reqs=CERT_NONE", "", 69, "UnknownIssuer"),
        (
            "?ssl_cert_reqs=CERT_NONE",
            "--cacert ca.pem",
            0,
            "`ssl_cert_reqs`",
        ),
        ("", "--cacert missing.pem", 2, "--cacert missing.pem"),
        ("", "--cacert client.key", 2, "--cacert"),
        ("#insecure", "", 2, "--insecure"),
    ] {
        let mut command = redis_lock(
            &server,
            &[
                "ls",
                "--client-cert",
                "client.pem",
                "--client-key",
                "client.key",
            ],
        );
        command
            .args(["--connect-timeout", "30s", "--response-timeout", "30s"])
            .args(flags.split_whitespace());
        command
            .env("REDIS_URL", format!("rediss://127.0.0.1:{port}{query}"))
            .current_dir(directory.path());
        let output = command.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(status) && errors.contains(message),
            "{query} {flags}: {errors}"
        );
        assert_names_no_rust(&errors);
    }
}

#[track_caller]
fn assert_names_no_rust(errors: &str) {
    for rust in [
        "LockManager",
        "Tls::",
        ".tls(",
        ".rs:",
        "address_map",
        "by hand",
    ] {
        assert!(!errors.contains(rust), "{errors}");
    }
}

#[tokio::test]
async fn error_messages_mention_command_line_flags_instead_of_the_rust_api() {
    let server = RedisServer::start().await;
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
    let cluster = format!("redis+cluster://127.0.0.1:{}", seed.port());
    for (arguments, expected) in [
        (
            &["run", "a", "--ttl", "1ms", "--", "true"][..],
            "--ttl must be at least 10 ms",
        ),
        (
            &["run", "a", "--ttl", "11years", "--", "true"],
            "--ttl must be at most",
        ),
        (&["run", "", "--", "true"], "the key is empty"),
        (&["ls", "--insecure"], "--insecure"),
        (&["ls", "--url", &cluster], "announce"),
    ] {
        let (status, _, errors) = run(&server, arguments).await;
        assert!(
            status != 0 && errors.contains(expected),
            "{arguments:?}: {errors}"
        );
        assert_names_no_rust(&errors);
    }
}

/// Guarantees 1 and 8.
#[tokio::test]
async fn url_that_would_lose_its_tls_or_database_is_a_usage_error() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    for (query, advice) in [
        ("ssl_verify=true", "rediss://"),
        ("ssl_ca_certs=ca.pem", "rediss://"),
        ("family=0&amp;ssl=true", "`&amp;`"),
        (r"family=0\u0026db=2", r"`\u0026`"),
    ] {
        let url = format!("redis://:s3cret@127.0.0.1:{}?{query}", proxy.port());
        for arguments in [&["ls"][..], &["run", "job", "--", "echo", "started"]] {
            let mut by_variable = redis_lock(&server, arguments);
            by_variable.env("REDIS_URL", &url);
            let by_flag = redis_lock(&server, &[&["--url", &url], arguments].concat());
            for mut command in [by_variable, by_flag] {
                let output = command.output().unwrap();
                let errors = String::from_utf8_lossy(&output.stderr);
                assert_eq!(output.status.code(), Some(2), "{query}: {errors}");
                assert!(output.stdout.is_empty(), "{query}: {output:?}");
                assert!(errors.contains(advice), "{query}: {errors}");
                assert!(!errors.contains("s3cret"), "{query}: {errors}");
                assert_names_no_rust(&errors);
            }
        }
    }
    assert_eq!(proxy.accepted(), 0);
}

/// Guarantee 8.
#[tokio::test]
async fn usage_errors_never_quote_a_password() {
    const URL: &str = "redis://job:s3cret@host";
    let server = RedisServer::start().await;
    for (arguments, quoted) in [
        (
            &["--url redis://job:s3cret@host", "ls"][..],
            "--url redis://…",
        ),
        (&["ls", "--url redis://job:s3cret@host"], "--url redis://…"),
        (
            &["run", "job", "-u redis://:s3cret@host", "--", "true"],
            "-u",
        ),
        (&["ls", "--url\tredis://job:s3cret@host"], "'--…'"),
        (&[URL, "ls"], "'redis://…'"),
        (&["show", "job", URL], "'redis://…'"),
        (&["help", URL], "'redis://…'"),
        (&["completions", URL], "'redis://…'"),
        (&["ls", "--most", URL], "'redis://…'"),
        (&["ls", "--json=redis://job:s3cret@host"], "'redis://…'"),
        (&["wait", "job", "--timeout", URL], "'redis://…'"),
        (&["unix:///redis.sock?pass=s3cret", "ls"], "'unix://…'"),
        (&["REDIS_URL=redis://job:s3cret@host", "ls"], "'…'"),
        (&["job:s3cret@host", "ls"], "'…'"),
        (&["host:6380,Password=s3cret", "ls"], "'…'"),
        (&["--url", "redis://job:my", "s3cret@host", "ls"], "'…'"),
        (&["--url", URL, "lst"], "'lst'"),
    ] {
        let (status, output, errors) = run(&server, arguments).await;
        assert_eq!((status, &*output), (2, ""), "{arguments:?}: {errors}");
        assert!(!errors.contains("s3cret"), "{arguments:?}: {errors}");
        assert!(errors.contains(quoted), "{arguments:?}: {errors}");
    }
}

#[test]
fn path_of_the_command_is_not_masked_as_a_password() {
    use std::os::unix::process::CommandExt as _;

    for argument in ["--help", "no-such-command"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_redis-lock-to-test"));
        command.arg0("/srv/app@2/redis-lock").arg(argument);
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("Usage: redis-lock "), "{text}");
    }
}
