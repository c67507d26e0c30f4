//! The warning for a multi-key lock whose keys a proxy may store on different shards (guarantee 1).
//!
//! It is logged once for each function in a process, so each case needs a separate function.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, ReleaseOutcome, redis_lock};
use tests::events::{Event, Recorder};
use tests::managers::patient;
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;
use tracing::Level;

use super::known_proxies::Double;
use super::proxies::Twemproxy;

const TTL: Duration = Duration::from_secs(30);
const UNTAGGED: [&str; 2] = ["stock:a", "stock:b"];

/// Locks the keys twice from a new call site, and returns the number of warnings.
macro_rules! count_warnings {
    ($locks:expr, $keys:expr) => {{
        let (recorder, _guard) = Recorder::install();
        for _ in 0..2 {
            let guard = $locks.lock_all($keys, TTL).wait(TTL).await.unwrap();
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }
        warnings(&recorder).len()
    }};
}

fn warnings(recorder: &Recorder) -> Vec<Event> {
    let mut events = recorder.events();
    events.retain(|event| event.field("outcome") == "no_hash_tag");
    events
}

#[tokio::test]
async fn cart_is_reported_once_through_twemproxy() {
    #[redis_lock(key = "order:<id>", key = "stock:<sku>", for sku in skus, ttl = "30s", manager = locks)]
    async fn reserve(locks: &LockManager, id: u64, skus: &[&str]) -> Result<(), LockError> {
        Ok(())
    }

    let server = RedisServer::start().await;
    let twemproxy = Twemproxy::start(&server, None).await;
    let url = format!("redis://127.0.0.1:{}", twemproxy.port);
    let (recorder, _guard) = Recorder::install();
    let advised = patient().prefix("lock:{app}:").connect(&url).await.unwrap();
    reserve(&advised, 1, &["a", "b"]).await.unwrap();
    assert!(warnings(&recorder).is_empty());

    let locks = patient().connect(&url).await.unwrap();
    for id in [1, 2] {
        reserve(&locks, id, &["a", "b"]).await.unwrap();
    }
    let [warning] = &warnings(&recorder)[..] else {
        panic!("{:?}", recorder.events());
    };
    assert_eq!(warning.level, Level::WARN);
    assert_eq!(warning.field("key"), "lock:order:1");
    assert!(warning.field("function").ends_with("::reserve"));
    for advice in ["lock:{app}:", "stop all processes", "only one server"] {
        assert!(warning.message.contains(advice), "{warning}");
    }
}

#[tokio::test]
async fn lock_all_is_reported_behind_each_known_proxy() {
    let server = RedisServer::start().await;
    let behind = async |double: Double| {
        let proxy = double.start(&server);
        (patient().connect(&proxy.url()).await.unwrap(), proxy)
    };
    let (envoy, _proxy) = behind(Double::Envoy).await;
    assert_eq!(count_warnings!(envoy, UNTAGGED), 1);
    let (envoy_resp3, _proxy) = behind(Double::EnvoyResp3).await;
    assert_eq!(count_warnings!(envoy_resp3, UNTAGGED), 1);
    let (predixy, _proxy) = behind(Double::Predixy).await;
    assert_eq!(count_warnings!(predixy, UNTAGGED), 1);
    let (codis, _proxy) = behind(Double::Codis).await;
    assert_eq!(count_warnings!(codis, UNTAGGED), 1);
}

#[tokio::test]
async fn only_keys_without_a_common_tag_are_reported() {
    let server = RedisServer::start().await;
    let proxy = Double::Envoy.start(&server);
    let locks = patient().connect(&proxy.url()).await.unwrap();
    assert_eq!(count_warnings!(locks, ["a"]), 0);
    assert_eq!(count_warnings!(locks, ["a", "a"]), 0);
    assert_eq!(count_warnings!(locks, ["a{t}", "b{t}", "c{t}{u}"]), 0);
    assert_eq!(count_warnings!(locks, ["a", "b{t}", "c{t}"]), 1);
    assert_eq!(count_warnings!(locks, ["a{t}", "b{u}", "c{t}"]), 1);
    assert_eq!(count_warnings!(locks, ["a{t}", "b{t}", "c"]), 1);
    assert_eq!(count_warnings!(locks, ["a{}", "b{}"]), 1);
    // These tags share a Cluster slot, but a proxy has another hash function.
    assert_eq!(count_warnings!(locks, ["{51}", "{2500}"]), 1);
}

#[tokio::test]
async fn direct_connection_is_not_reported() {
    let server = RedisServer::start().await;
    for query in ["", "?protocol=2"] {
        let locks = patient().connect(&(server.url() + query)).await.unwrap();
        assert_eq!(count_warnings!(locks, UNTAGGED), 0, "{query}");
    }
    assert_eq!(count_warnings!(LockManager::in_memory(), UNTAGGED), 0);
}

#[tokio::test]
async fn lazy_manager_warns_by_its_second_call() {
    let server = RedisServer::start().await;
    let proxy = Double::Envoy.start(&server);
    let locks = patient().connect_lazy(&proxy.url()).unwrap();
    assert_eq!(count_warnings!(locks, UNTAGGED), 1);
}

#[tokio::test]
async fn quorum_is_reported_if_any_server_is_a_proxy() {
    let quorum = QuorumSet::start(3).await;
    let with_envoy_at = async |positions: &[usize]| {
        let mut proxies = quorum.proxies();
        for &at in positions {
            proxies[at] = Double::Envoy.start(&quorum.servers()[at]);
        }
        let locks = patient().connect(&url_through(&proxies)).await.unwrap();
        (locks, proxies)
    };
    let (none, _proxies) = with_envoy_at(&[]).await;
    assert_eq!(count_warnings!(none, UNTAGGED), 0);
    let (first, _proxies) = with_envoy_at(&[0]).await;
    assert_eq!(count_warnings!(first, UNTAGGED), 1);
    let (middle, _proxies) = with_envoy_at(&[1]).await;
    assert_eq!(count_warnings!(middle, UNTAGGED), 1);
    let (last, _proxies) = with_envoy_at(&[2]).await;
    assert_eq!(count_warnings!(last, UNTAGGED), 1);
    let (all, _proxies) = with_envoy_at(&[0, 1, 2]).await;
    assert_eq!(count_warnings!(all, UNTAGGED), 1);
    assert_eq!(count_warnings!(all, ["a{t}", "b{t}"]), 0);
}
