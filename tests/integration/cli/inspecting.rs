//! `redis-lock ls`, `show` and `watch`, which print locks.

use std::process::Command;

use lock_runtime::OnDrop;
use tests::PATIENCE;
use tests::locks::hold;
use tests::managers::patient;
use tests::process::Process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;

use super::{TTL, redis_lock, run, start};

#[tokio::test]
async fn ls_and_show_print_text_and_json() {
    let server = RedisServer::start().await;
    let locks = patient()
        .owner("orders-7f9c")
        .connect(&server.url())
        .await
        .unwrap();
    let (status, table, _) = run(&server, &["ls"]).await;
    assert_eq!((status, table.lines().count()), (0, 1), "{table}");
    let order = hold(locks.lock("order:123", TTL)).await;
    let slot = hold(locks.lock("gateway", TTL).permits(3)).await;

    let (_, table, _) = run(&server, &["ls"]).await;
    let words = |line: &str| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let lines: Vec<_> = table.lines().map(words).collect();
    assert_eq!(lines[0], ["KEY", "KIND", "AGE", "LEFT", "HOLDER"]);
    assert_eq!(
        lines[1][..5],
        ["lock:gateway", "1", "of", "3", "permits"],
        "{table}"
    );
    assert_eq!(
        (&*lines[2][0], &*lines[2][1], &*lines[2][5]),
        ("lock:order:123", "exclusive", order.token())
    );
    assert_eq!(run(&server, &["ls", "gate*"]).await.1.lines().count(), 2);

    let (_, json, _) = run(&server, &["ls", "--json", "order:*"]).await;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let lock = &json[0];
    let holder = &json[0]["holders"][0];
    assert_eq!(
        (&lock["key"], &lock["kind"], &lock["kept"]),
        (&"lock:order:123".into(), &"exclusive".into(), &false.into())
    );
    assert_eq!(
        (&holder["token"], &holder["owner"]),
        (&order.token().into(), &"orders-7f9c".into())
    );
    assert!(
        lock["expires_in_ms"]
            .as_u64()
            .is_some_and(|left| left > 30_000 && left <= 60_000)
    );

    // `show` accepts the key with or without the prefix.
    for key in ["lock:order:123", "order:123"] {
        let (status, shown, _) = run(&server, &["show", key]).await;
        assert_eq!(status, 0);
        assert!(
            shown.contains(&format!("token {}, owner orders-7f9c, ", order.token())),
            "{shown}"
        );
    }
    // A service may lock a key that itself starts with `lock:`, so that the Redis key has the
    // prefix twice.
    let doubled = patient().prefix("lock:lock:").connect(&server.url()).await;
    let twice = doubled
        .unwrap()
        .lock("order:124", TTL)
        .acquire(OnDrop::Release)
        .await;
    let twice = twice.unwrap();
    assert!(
        run(&server, &["show", "lock:order:124"])
            .await
            .1
            .contains(twice.token())
    );
    assert_eq!(
        run(&server, &["run", "lock:lock:order:124", "--", "true"])
            .await
            .0,
        75
    );
    drop((order, slot, twice));
    locks.shutdown(PATIENCE).await.unwrap();
    let (status, _, errors) = run(&server, &["show", "order:123"]).await;
    assert_eq!((status, &*errors), (1, "redis-lock: order:123 is free\n"));
}

#[tokio::test]
async fn ls_shows_lock_kinds_and_holder_counts() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let _guards = [
        hold(locks.lock("a", TTL).shared()).await,
        hold(locks.lock("a", TTL).shared()).await,
        hold(locks.lock("b", TTL).permits(3)).await,
    ];
    server.set_px("lock:c", "another", 60_000).await;
    server.call::<i64>(&["HSET", "lock:d", "a", "1"]).await;
    let json: serde_json::Value =
        serde_json::from_str(&run(&server, &["ls", "--json"]).await.1).unwrap();
    let kinds = [0, 1, 2, 3].map(|n| json[n]["kind"].as_str().unwrap());
    assert_eq!(kinds, ["shared", "permits", "other_client", "no_lock"]);
    let (_, table, _) = run(&server, &["ls"]).await;
    let more: Vec<_> = table
        .lines()
        .skip(1)
        .map(|line| line.split(" and ").nth(1))
        .collect();
    assert_eq!(more, [Some("1 more"), None, None, None], "{table}");
}

#[tokio::test]
async fn show_subcommand_prints_an_expiry_under_a_minute_with_one_decimal() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    for (left, expected) in [(59_900, "expires in 59.9 s"), (60_000, "expires in 1m")] {
        let reply = format!("*2\r\n:{left}\r\n+hash\r\n").into_bytes();
        proxy.clear_faults();
        proxy.every_where(
            |command| command.is_script_on("lock:a"),
            Fault::Reply(reply),
        );
        let (_, shown, errors) = run(&server, &["--url", &proxy.url(), "show", "a"]).await;
        assert!(shown.contains(expected), "{shown}{errors}");
    }
}

#[tokio::test]
async fn ls_reports_a_truncated_list() {
    let server = RedisServer::start().await;
    for n in 0..3 {
        server
            .set_px(&format!("lock:order:{n}"), "another", 3_600_000)
            .await;
    }
    let (_, table, errors) = run(&server, &["ls"]).await;
    assert!(
        errors.is_empty() && !table.starts_with('\x1b'),
        "{errors}{table}"
    );
    assert!(
        table.contains("59m 5"),
        "the table should show the remaining time: {table}"
    );
    let (status, table, errors) = run(&server, &["ls", "--most", "2"]).await;
    assert_eq!((status, table.lines().count()), (0, 3));
    assert!(errors.contains("raise --most"), "{errors}");
}

#[tokio::test]
async fn ls_does_not_pad_short_keys_to_the_width_of_a_huge_key() {
    let server = RedisServer::start().await;
    let huge = format!("lock:{}", "x".repeat(65_536));
    for key in ["lock:a", &huge] {
        server.set_px(key, "another", 60_000).await;
    }
    let (status, table, errors) = run(&server, &["ls"]).await;
    assert_eq!(status, 0, "{errors}");
    let rows: Vec<_> = table.lines().collect();
    assert!(rows[1].starts_with("lock:a ") && rows[1].len() < 200);
    assert!(rows[2].starts_with(&huge));
}

#[tokio::test]
async fn ls_and_watch_accept_a_pattern_that_includes_the_key_prefix() {
    let server = RedisServer::start().await;
    for key in ["lock:order:1", "lock:stock:1", "lock:lock:job:1"] {
        server.set_px(key, "another", 60_000).await;
    }
    // `lock:job:*` matches the keys of a service that locks `lock:job:1`, which Redis stores with
    // the prefix twice.
    for (pattern, key) in [
        ("lock:order:*", "lock:order:1"),
        ("lock:job:*", "lock:lock:job:1"),
    ] {
        let (_, table, _) = run(&server, &["ls", pattern]).await;
        let keys: Vec<_> = table
            .lines()
            .skip(1)
            .filter_map(|row| row.split(' ').next())
            .collect();
        assert_eq!(keys, [key], "{pattern}");
    }
    start(&server, &["watch", "lock:order:*"])
        .wait_for_line("lock:order:1")
        .await;
}

#[tokio::test]
async fn control_characters_in_keys_never_reach_the_terminal() {
    let server = RedisServer::start().await;
    let held = "held\x1b[2J\u{9b}2J\nforged";
    let free = "free\x1b[2J\nforged";
    server
        .set_px(&format!("lock:{held}"), "\x1b[2J", 60_000)
        .await;
    let commands: [&[&str]; 11] = [
        &["ls"],
        &["ls", "--json"],
        &["show", held],
        &["show", held, "--json"],
        &["show", free],
        &["wait", held, "--timeout", "1ms"],
        &["rm", held],
        &["rm", held, "--token", "wrong"],
        &["rm", free],
        &["run", held, "--", "true"],
        &["run", "a", "--", free],
    ];
    for arguments in commands {
        let (_, stdout, stderr) = run(&server, arguments).await;
        let output = stdout + &stderr;
        assert!(
            output.contains("forged") && !output.contains("\nforged"),
            "{arguments:?}: {output:?}"
        );
        assert!(
            !output.contains(|c: char| c.is_control() && c != '\n'),
            "{arguments:?}: {output:?}"
        );
    }
    let json: serde_json::Value =
        serde_json::from_str(&run(&server, &["ls", "--json"]).await.1).unwrap();
    assert_eq!(
        json[0]["key"],
        format!("lock:{held}"),
        "JSON keeps the exact key"
    );
}

#[tokio::test]
async fn watch_subcommand_refreshes_the_list_of_locks() {
    let server = RedisServer::start().await;
    let watching = start(&server, &["watch", "--every", "20ms"]);
    assert!(
        watching.wait_for_line("KEY").await.starts_with('\x1b'),
        "the screen is cleared"
    );
    assert_eq!(
        start(&server, &["watch", "--json"])
            .wait_for_line("[]")
            .await,
        "[]"
    );
    server.set_px("lock:order:1", "another", 60_000).await;
    watching.wait_for_line("lock:order:1").await;
}

/// Operators use `redis-lock watch` during incidents, so it must list the locks again when Redis is
/// back (guarantee 4).
#[tokio::test]
async fn watch_subcommand_resumes_after_a_redis_outage() {
    let server = RedisServer::start().await;
    let command = redis_lock(&server, &["watch", "--every", "20ms"]);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "exec \"$@\" 2>&1", "sh"])
        .arg(command.get_program())
        .args(command.get_args());
    let watching = Process::spawn_reading(shell.env("REDIS_URL", server.url())).unwrap();
    watching.wait_for_line("KEY").await;
    server.kill().await;
    watching.wait_for_line("Redis is unavailable").await;
    server.restart().await;
    server.set_px("lock:order:1", "another", 60_000).await;
    watching.wait_for_line("lock:order:1").await;
}
