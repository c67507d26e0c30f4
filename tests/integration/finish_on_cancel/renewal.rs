//! A request keeps its plain lock beyond the ttl, whenever its client leaves (guarantee 1).

use std::time::Instant;

use tests::clock::{sleep, timeout};
use tests::cluster::ClusterSet;
use tests::managers::patient;
use tests::quorum::QuorumSet;
use tests::server::RedisServer;

use super::servers::{Client, Framework, Layer, serve};
use super::*;

/// Leaves a busy machine time to notice the disconnect, and to renew.
const SHORT_TTL: Duration = Duration::from_secs(6);

/// The gateway stalls beyond the ttl, while another instance receives the client's retries. The
/// client leaves after `patience`.
async fn assert_stalled_request_keeps_its_lock(
    url: &str,
    framework: Framework,
    api: Api,
    patience: Duration,
) {
    let prefix = format!("{framework:?}:{api:?}:{patience:?}:");
    let connect = async || patient().prefix(&prefix).connect(url).await.unwrap();
    let (locks, other_instance) = (connect().await, connect().await);
    let shop = Shop::with_ttl(api, SHORT_TTL);
    let address = serve(framework, Layer::FinishOnCancel, &locks, &shop).await;
    let client = Client::connect(framework, address).await;
    let mut response = Box::pin(client.wait_for_response());
    shop.leave_when_charged(&mut response).await;
    assert!(timeout(patience, response).await.is_none());

    let left = Instant::now();
    while left.elapsed() < SHORT_TTL * 5 / 4 {
        let retry = other_instance.lock("order:7", TTL).acquire(OnDrop::Release);
        let is_busy = retry.await.is_err_and(|error| error.is_busy());
        assert!(is_busy, "{prefix} free after {:?}", left.elapsed());
        sleep(SHORT_TTL / 10).await;
    }
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    other_instance.scope(shop.checkout(7)).await.unwrap();
    assert_eq!(shop.totals(), (1, 1), "{prefix}");
}

async fn assert_each_framework(url: &str) {
    let handlers = [
        (Framework::Axum, Api::Attribute),
        (Framework::Actix, Api::Attribute),
        (Framework::Tonic, Api::Attribute),
        (Framework::AxumHttp2, Api::Guard),
        (Framework::AxumHttp2, Api::Run),
    ];
    let checks = handlers.into_iter().flat_map(|(framework, api)| {
        [Duration::ZERO, SHORT_TTL]
            .map(|patience| assert_stalled_request_keeps_its_lock(url, framework, api, patience))
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn on_one_server() {
    let server = RedisServer::start().await;
    assert_each_framework(&server.url()).await;
}

#[tokio::test]
async fn on_a_cluster() {
    let cluster = ClusterSet::start_small().await;
    assert_each_framework(&cluster.url()).await;
}

#[tokio::test]
async fn on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    assert_each_framework(&quorum.url()).await;
}
