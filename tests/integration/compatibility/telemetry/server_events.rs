//! The events about servers, connections and their settings.

use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lock_runtime::{Credentials, LockManager, OnDrop, Tls};
use tests::events::{self, Recorder};
use tests::free_port;
use tests::locks::hold;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::process::ran_in_separate_process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::tls::{Authority, TlsFiles};
use tracing::Level;

use super::{LEASE, TTL, USAGE, assert_event};

#[tokio::test]
async fn server_events_keep_their_names_and_fields() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let server =
        RedisServer::start_with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"])
            .await;
    let proxy = Proxy::start(server.port());
    proxy.every("HELLO", Fault::error("ERR unknown command 'HELLO'"));
    let locks = patient().connect(&proxy.url()).await.unwrap();
    assert_event(&events, "danger", Level::WARN, "server danger", "").await;

    server.call::<i64>(&["HSET", "lock:hash", "a", "1"]).await;
    server.set_px("lock:held", "other", 600_000).await;
    for key in ["hash", "held"] {
        locks
            .lock(key, TTL)
            .wait(Duration::from_millis(500))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
    }
    assert_event(&events, "no_lock", Level::WARN, USAGE, "").await;
    assert_event(&events, "no_turns", Level::DEBUG, LEASE, "error").await;

    let [renewed, released] =
        ["renewed", "released"].map(|key| locks.lock(key, Duration::from_secs(3)));
    let (renewed, released) = (hold(renewed.renew()).await, hold(released).await);
    server.kill().await;
    tokio::join!(renewed.lost(), released.release());
    assert_event(
        &events,
        "renewal_failed",
        Level::WARN,
        LEASE,
        "held_ms leases error",
    )
    .await;
    assert_event(&events, "not_renewed", Level::WARN, LEASE, "held_ms error").await;
    assert_event(&events, "unknown", Level::WARN, LEASE, "held_ms error").await;

    let _lazy = LockManager::connect_lazy(&proxy.url()).unwrap();
    assert_event(&events, "not_reached", Level::WARN, "error", "").await;
}

#[tokio::test]
async fn unverified_tls_keeps_its_event() {
    let (authority, port) = (Authority::new(), free_port());
    let files = TlsFiles::new(&authority.certificate(&["127.0.0.1"]), &authority);
    let args = files.args(port);
    let mut args: Vec<_> = args.iter().map(String::as_str).collect();
    args.extend(["--tls-auth-clients", "no"]);
    let _server = RedisServer::start_with(&args).await;

    let (events, _installed) = Recorder::install();
    patient()
        .tls(Tls::new().danger_accept_invalid_certs())
        .connect(&format!("rediss://127.0.0.1:{port}"))
        .await
        .unwrap();
    assert_event(&events, "unverified_tls", Level::WARN, "", "").await;
}

#[tokio::test]
async fn ignored_url_option_keeps_its_event() {
    let server = RedisServer::start().await;
    let (events, _installed) = Recorder::install();
    let url = format!("redis://127.0.0.1:{}?auth=secret", server.port());
    patient().connect(&url).await.unwrap();
    assert_event(&events, "ignored_option", Level::WARN, "", "").await;
}

#[tokio::test]
async fn rejected_release_keeps_its_event() {
    // The background thread logs the event, so the test needs a global subscriber.
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let guard = hold(locks.lock("order:1", Duration::from_mins(10))).await;
    proxy.every_where(
        |command| command.is_script_on("lock:order:1"),
        Fault::error("NOPERM this user has no permissions to access one of the keys"),
    );
    drop(guard);
    assert_event(
        &events,
        "release_rejected",
        Level::WARN,
        LEASE,
        "held_ms error",
    )
    .await;
}

#[tokio::test]
async fn failed_refresh_keeps_its_event() {
    static IS_DOWN: AtomicBool = AtomicBool::new(false);
    let server = RedisServer::start().await;
    let (events, _installed) = Recorder::install();
    let builder = patient().credentials(|| {
        ready(if IS_DOWN.load(Ordering::SeqCst) {
            Err("the identity service is down")
        } else {
            Ok(Credentials::new("default", "any").valid_for(Duration::from_millis(100)))
        })
    });
    let _locks = builder.connect(&server.url()).await.unwrap();
    IS_DOWN.store(true, Ordering::SeqCst);
    assert_event(&events, "refresh_failed", Level::WARN, "", "error").await;
}
