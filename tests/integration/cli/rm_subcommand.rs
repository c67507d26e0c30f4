//! `redis-lock rm`, and the command line that is suggested for it.

use lock_runtime::ReleaseOutcome;
use tests::locks::hold;
use tests::managers::patient;
use tests::server::RedisServer;

use super::{TTL, redis_lock, run};

/// Without `--token`, `redis-lock rm` prints the command that would remove the lock. That command
/// repeats `--url` and `--prefix`, but shows `…` in place of the URL, which can contain a password
/// (guarantees 2 and 8).
#[tokio::test]
async fn suggested_rm_command_keeps_the_connection_flags() {
    let server = RedisServer::start().await;
    server.set_px("shop:a", "another", 60_000).await;
    for (url, suggested) in [
        (server.url(), "redis-lock --prefix 'shop:' rm 'shop:a'"),
        (
            format!("{}/0", server.url()),
            "redis-lock --url … --prefix 'shop:' rm 'shop:a'",
        ),
    ] {
        let (_, _, errors) = run(&server, &["--url", &url, "--prefix", "shop:", "rm", "a"]).await;
        assert!(errors.contains(suggested), "{errors}");
    }
    let mut command = redis_lock(
        &server,
        &["--url", &server.url(), "--prefix", "shop:", "rm", "a"],
    );
    let errors =
        String::from_utf8(command.env_remove("REDIS_URL").output().unwrap().stderr).unwrap();
    assert!(errors.contains("redis-lock --url … "), "{errors}");
}

/// `rm` deletes a key only while the key holds the given token (guarantee 2).
#[tokio::test]
async fn rm_requires_the_matching_token() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let order = hold(locks.lock("order:123", TTL)).await;
    let (status, _, errors) = run(&server, &["rm", "order:123"]).await;
    assert_eq!(status, 1);
    assert!(
        errors.contains(&format!(
            "redis-lock rm 'lock:order:123' --token '{}'",
            order.token()
        )),
        "{errors}"
    );
    assert_eq!(
        run(&server, &["rm", "order:123", "--token", "another"])
            .await
            .0,
        1
    );
    // The command that `rm` suggests is quoted for the shell. `rm` suggests no command if the token
    // contains control characters.
    server.set_px("lock:odd", "it's", 60_000).await;
    let (_, _, errors) = run(&server, &["rm", "odd"]).await;
    assert!(
        errors.contains(r"redis-lock rm 'lock:odd' --token 'it'\''s'"),
        "{errors}"
    );
    server.set_px("lock:odd", "\x1b[2J", 60_000).await;
    let (_, _, errors) = run(&server, &["rm", "odd"]).await;
    assert!(
        !errors.contains('\x1b') && !errors.contains("--token"),
        "{errors}"
    );
    assert!(server.exists("lock:order:123").await);
    assert_eq!(
        run(&server, &["rm", "order:123", "--token", order.token()])
            .await
            .0,
        0
    );
    assert_eq!(order.release().await, ReleaseOutcome::NotHeld);
}

/// Such a key may be the application's only copy of its data (guarantee 2).
#[tokio::test]
async fn rm_advises_checking_a_key_that_cannot_be_a_lock() {
    let server = RedisServer::start().await;
    for write in [
        &["HSET", "lock:hash", "state", "paid"][..],
        &["RPUSH", "lock:list", "paid"],
        &["SADD", "lock:set", "paid"],
        &["ZADD", "lock:zset", "1", "paid"],
    ] {
        server.call::<()>(write).await;
        let key = write[1];
        let (status, _, errors) = run(&server, &["rm", key]).await;
        assert_eq!(status, 1);
        for expected in ["data", "another library's lock", "Check what wrote it"] {
            assert!(errors.contains(expected), "{errors}");
        }
        assert!(
            !errors.contains("holder") && !errors.contains("--token"),
            "{errors}"
        );
        assert!(server.exists(key).await);
    }
}
