//! An error that cuts a character does not close the connection (guarantee 3, guarantee 4).
//!
//! Redis quotes the first 128 bytes of the arguments of an unknown command, so its error need not be
//! UTF-8.

use lock_runtime::{LockManager, LockManagerBuilder, ReleaseOutcome, StoreErrorKind};
use tests::locks::{TTL, lock_exclusive};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;

/// Returns keys with characters of 2, 3 and 4 bytes, shifted so that any length limit cuts them at
/// each position.
fn long_keys() -> Vec<String> {
    let shifted = |character: &'static str| {
        let text = character.repeat(180 / character.len());
        (0..character.len()).map(move |shift| format!("product:{}{text}", "x".repeat(shift)))
    };
    ["é", "产", "🔒"].into_iter().flat_map(shifted).collect()
}

/// Runs `calls` on a new manager, which has yet to learn which commands the server lacks.
async fn assert_connection_stays_open(
    server: &RedisServer,
    builder: LockManagerBuilder,
    calls: impl AsyncFnOnce(&LockManager),
) {
    let proxy = Proxy::start(server.port());
    let locks = builder.connect(&proxy.url()).await.unwrap();
    let current_connection = async |key: &str| {
        locks.inspect(key).await.unwrap();
        let key = format!("lock:{key}");
        let inspection = proxy.wait_for_where(|sent| sent.is_script_on(&key)).await;
        inspection.connection
    };
    let before = current_connection("before").await;
    calls(&locks).await;
    assert_eq!(current_connection("after").await, before);
    locks.shutdown(TTL).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Redis before 8.4 rejects both native commands, and Valkey 9 rejects the first.
#[tokio::test]
async fn long_key_is_released_with_native_release() {
    let server = RedisServer::start().await;
    for key in long_keys() {
        assert_connection_stays_open(&server, patient().native_release(true), async |locks| {
            for _ in 0..3 {
                let guard = lock_exclusive(locks, &key).await.unwrap();
                assert_eq!(guard.release().await, ReleaseOutcome::Released, "{key}");
            }
        })
        .await;
    }
}

#[tokio::test]
async fn dropped_guard_of_a_long_key_is_released_with_native_release() {
    let server = RedisServer::start().await;
    for key in long_keys() {
        assert_connection_stays_open(&server, patient().native_release(true), async |locks| {
            drop(lock_exclusive(locks, &key).await.unwrap());
            // This request follows the release on its connection.
            let bystander = lock_exclusive(locks, "other").await.unwrap();
            assert_eq!(bystander.release().await, ReleaseOutcome::Released);
        })
        .await;
    }
}

#[tokio::test]
async fn long_key_is_released_if_a_script_command_is_renamed() {
    for renamed in ["EVAL", "EVALSHA"] {
        let server = RedisServer::start_with(&["--rename-command", renamed, ""]).await;
        for key in long_keys() {
            assert_connection_stays_open(&server, patient(), async |locks| {
                let guard = lock_exclusive(locks, &key).await.unwrap();
                // The manager then tries to upload the script with `EVAL`.
                server.script_flush().await;
                assert_eq!(guard.release().await, ReleaseOutcome::Released, "{key}");
            })
            .await;
        }
    }
}

#[tokio::test]
async fn list_reports_a_renamed_scan_for_a_long_pattern() {
    let server = RedisServer::start_with(&["--rename-command", "SCAN", ""]).await;
    let mut cuts = 0;
    for key in long_keys() {
        assert_connection_stays_open(&server, patient(), async |locks| {
            let error = locks.list(key).await.unwrap_err().to_string();
            assert!(error.contains("unknown command"), "{error}");
            cuts += usize::from(error.contains(char::REPLACEMENT_CHARACTER));
        })
        .await;
    }
    assert_eq!(cuts, 1 + 2 + 3, "each position inside each character");
}

/// The rejection of `HELLO` quotes the password.
#[tokio::test]
async fn long_password_works_if_hello_is_renamed() {
    let server = RedisServer::start_with(&["--rename-command", "HELLO", ""]).await;
    for password in long_keys() {
        let rule = format!(">{password}");
        let user = ["ACL", "SETUSER", "shop", "on", &rule, "~*", "+@all"];
        server.call::<()>(&user).await;
        let url = server.url_with("shop", &password);
        let locks = patient().connect(&url).await.unwrap();
        let guard = lock_exclusive(&locks, "order").await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// Guarantee 14: the client cannot tell which command the next reply would belong to.
#[tokio::test]
async fn bytes_that_are_not_resp_close_the_connection() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    for reply in [&b"\xe4\xba\r\n"[..], b":\xe4\xba\r\n", b"$\xe4\r\n"] {
        proxy.next("SCAN", Fault::Reply(reply.to_vec()));
        let error = locks.list("*").await.unwrap_err();
        let kind = error.store_error().unwrap().kind();
        assert_eq!(kind, StoreErrorKind::Nonsense, "{error}");
        locks.list("*").await.unwrap();
        let mut scans = proxy.take_commands();
        scans.retain(|sent| sent.is("SCAN"));
        assert_ne!(scans[0].connection, scans[1].connection);
    }
}
