//! A request whose client has left keeps its plain lock beyond the ttl (guarantee 1).

use std::time::Instant;

use tests::clock::sleep;
use tests::cluster::ClusterSet;
use tests::managers::patient;
use tests::quorum::QuorumSet;
use tests::server::RedisServer;

use super::servers::{Client, Framework, Layer, serve};
use super::*;

/// Leaves a busy machine time to notice the disconnect, and to renew.
const SHORT_TTL: Duration = Duration::from_secs(6);

/// The gateway stalls beyond the ttl, while another instance receives the client's retries.
async fn assert_stalled_request_keeps_its_lock(url: &str, framework: Framework, api: Api) {
    let prefix = format!("{framework:?}:{api:?}:");
    let connect = async || patient().prefix(&prefix).connect(url).await.unwrap();
    let (locks, other_instance) = (connect().await, connect().await);
    let shop = Shop::with_ttl(api, SHORT_TTL);
    let address = serve(framework, Layer::GiveUpAfter(TTL), &locks, &shop).await;
    let client = Client::connect(framework, address).await;
    client.leave_when_charged(&shop).await;

    let charged = Instant::now();
    while charged.elapsed() < SHORT_TTL * 5 / 4 {
        let retry = other_instance.lock("order:7", TTL).acquire(OnDrop::Release);
        let is_busy = retry.await.is_err_and(|error| error.is_busy());
        assert!(is_busy, "{prefix} free after {:?}", charged.elapsed());
        sleep(SHORT_TTL / 10).await;
    }
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    other_instance.scope(shop.checkout(7)).await.unwrap();
    assert_eq!(shop.totals(), (1, 1), "{prefix}");
}

async fn assert_each_framework(url: &str) {
    tokio::join!(
        assert_stalled_request_keeps_its_lock(url, Framework::Axum, Api::Attribute),
        assert_stalled_request_keeps_its_lock(url, Framework::Actix, Api::Attribute),
        assert_stalled_request_keeps_its_lock(url, Framework::Tonic, Api::Attribute),
        assert_stalled_request_keeps_its_lock(url, Framework::AxumHttp2, Api::Guard),
        assert_stalled_request_keeps_its_lock(url, Framework::AxumHttp2, Api::Run),
    );
}

#[tokio::test]
async fn on_one_server() {
    let server = RedisServer::start().await;
    Box::pin(assert_each_framework(&server.url())).await;
}

#[tokio::test]
async fn on_a_cluster() {
    let cluster = ClusterSet::start_small().await;
    Box::pin(assert_each_framework(&cluster.url())).await;
}

#[tokio::test]
async fn on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    Box::pin(assert_each_framework(&quorum.url())).await;
}
