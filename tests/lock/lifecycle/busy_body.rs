//! `on_lost = cancel` stops a body that uses up its task's cooperative budget in every poll
//! (guarantee 4).

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock};
use tests::managers::patient;
use tests::quorum::QuorumSet;
use tests::server::RedisServer;
use tests::{PATIENCE, clock};
use tokio::sync::{mpsc, oneshot};

/// Neither a renewal nor the deadline can reveal the loss within [`PATIENCE`].
const TTL: Duration = Duration::from_mins(10);

#[redis_lock(key = "consumer", ttl = TTL, renew, on_lost = cancel, manager = locks)]
async fn drain(locks: &LockManager, started: oneshot::Sender<()>) -> Result<(), LockError> {
    started.send(()).unwrap();
    let (sender, mut inbox) = mpsc::unbounded_channel();
    loop {
        sender.send(()).unwrap();
        inbox.recv().await;
    }
}

async fn assert_deletion_stops_the_body(url: &str, servers: &[RedisServer]) {
    let locks = patient().connect(url).await.unwrap();
    let (started, has_started) = oneshot::channel();
    let call = tokio::spawn(async move { drain(&locks, started).await });
    has_started.await.unwrap();
    for server in servers {
        server.del("lock:consumer").await;
    }
    let stopped = clock::timeout(PATIENCE, call).await;
    let error = stopped.expect("the body continues").unwrap().unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Lost, "{error}");
}

#[tokio::test]
async fn body_that_drains_a_ready_channel_is_cancelled() {
    let server = RedisServer::start().await;
    assert_deletion_stops_the_body(&server.url(), &[server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_that_drains_a_ready_channel_is_cancelled_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    assert_deletion_stops_the_body(&quorum.url(), quorum.servers()).await;
}
