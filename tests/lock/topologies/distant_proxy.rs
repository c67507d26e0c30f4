//! `INFO` and `SCAN` behind a known proxy, where they need a separate connection that is slow to
//! open.

use std::time::Duration;

use lock_runtime::{LockManager, StoreErrorKind};
use tests::PATIENCE;
use tests::events::Recorder;
use tests::known_proxies::Double;
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::Fault;
use tests::server::RedisServer;
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_hours(1);

/// Selects a database, so that each handshake has exactly one `SELECT` for the test to delay. Envoy
/// permits none.
fn with_select(url: &str) -> String {
    format!("{url}/1")
}

#[tokio::test]
async fn list_outlasts_a_handshake_that_is_longer_than_the_response_timeout() {
    let server = RedisServer::start().await;
    let proxy = Double::Predixy.start(&server);
    let builder = patient().response_timeout(RESPONSE_TIMEOUT);
    let locks = builder.connect(&with_select(&proxy.url())).await.unwrap();
    let guard = hold(locks.lock("order:1", HOUR)).await;
    proxy.every("SELECT", Fault::DelayReply(RESPONSE_TIMEOUT * 2));
    let found = locks.list("*").within(HOUR).await.unwrap();
    assert!(found.are_all);
    assert_eq!(found.locks[0].key, guard.key());
    guard.release().await;
}

#[tokio::test]
async fn eviction_is_reported_if_two_handshakes_exceed_the_connect_timeout() {
    let options = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"];
    let server = RedisServer::start_with(&options).await;
    let proxy = Double::Predixy.start(&server);
    proxy.every("SELECT", Fault::DelayReply(PATIENCE * 6 / 10));
    let (recorder, _guard) = Recorder::install();
    patient().connect(&with_select(&proxy.url())).await.unwrap();
    let events = recorder.events();
    assert!(events.iter().any(|it| it.field("danger") == "evicts"));
}

#[tokio::test]
async fn list_gives_up_on_a_handshake_at_the_connect_timeout_or_its_time_limit() {
    let check = async |connect_timeout, within| {
        let server = RedisServer::start().await;
        let proxy = Double::Codis.start(&server);
        let builder = LockManager::builder()
            .connect_timeout(connect_timeout)
            .response_timeout(RESPONSE_TIMEOUT);
        // Without an attempt at RESP3, each handshake opens one connection.
        let url = format!("{}?protocol=2", with_select(&proxy.url()));
        let locks = builder.connect(&url).await.unwrap();
        proxy.every("SELECT", Fault::HoldRequest);
        let accepted = proxy.accepted();
        let listed = timeout(PATIENCE * 2, locks.list("*").within(within)).await;
        let error = listed.unwrap().unwrap_err();
        assert_eq!(error.store_error().unwrap().kind(), StoreErrorKind::Timeout);
        assert_eq!(proxy.accepted(), accepted + 1);
    };
    let short = RESPONSE_TIMEOUT * 2;
    tokio::join!(check(short, HOUR), check(HOUR, short));
}

#[tokio::test]
async fn list_with_a_short_time_limit_has_a_response_timeout_to_connect() {
    let server = RedisServer::start().await;
    let proxy = Double::Predixy.start(&server);
    let locks = patient().connect(&with_select(&proxy.url())).await.unwrap();
    let guard = hold(locks.lock("order:1", HOUR)).await;
    proxy.every("SELECT", Fault::DelayReply(Duration::from_millis(500)));
    let found = locks.list("*").within(Duration::ZERO).await.unwrap();
    assert_eq!((found.locks.len(), found.are_all), (1, false));
    guard.release().await;
}
