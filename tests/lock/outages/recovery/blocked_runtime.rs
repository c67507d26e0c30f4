//! The runtime's threads are blocked while replies arrive.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{Key, LockManager, OnDrop};
use tests::locks::hold;
use tests::managers::behind_a_proxy;
use tests::poll::poll_once;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{TTL, acquire_order, drop_outside_runtime, lock_and_release};

/// Replies that arrived in time are read, and not reported as timeouts (guarantee 4).
#[tokio::test]
async fn calls_do_not_time_out_if_replies_arrive_while_the_runtime_is_blocked() {
    // How long the test blocks the runtime's thread. It is longer than the response timeout.
    const BLOCKED: Duration = Duration::from_millis(3_500);
    let (_server, proxy, locks) = behind_a_proxy().await;
    lock_and_release(&locks).await;
    let before = proxy.accepted();
    drop(proxy.take_commands());
    // Makes the replies arrive while the thread is blocked.
    proxy.replies(Flow::Delay(BLOCKED / 16));
    let acquire_order = |n: u32| {
        Box::pin(
            locks
                .lock(Key::verbatim(format!("n:{n}")), TTL)
                .acquire(OnDrop::Release),
        )
    };
    let mut calls: Vec<_> = (0..5).map(acquire_order).collect();
    for call in &mut calls {
        assert!(poll_once(call.as_mut()).is_pending());
    }
    eventually("the requests have been sent", PATIENCE, async || {
        proxy
            .commands()
            .iter()
            .filter(|command| command.is("SET"))
            .count()
            == 5
    })
    .await;
    std::thread::sleep(BLOCKED);
    let mut held = Vec::new();
    for call in calls {
        held.push(call.await.expect("the reply arrived in time"));
    }
    assert_eq!(proxy.accepted(), before, "no connection was replaced");
}

/// A connection is not considered dead because its runtime was blocked (guarantee 5).
#[tokio::test]
async fn connection_is_not_replaced_if_the_runtime_blocks_after_a_cancelled_call() {
    // The manager opens a spare connection after a third of the response timeout without a
    // reply. Even a busy machine replies sooner.
    let timeout = Duration::from_secs(6);
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(timeout);
    let locks = builder.connect(&proxy.url()).await.unwrap();
    lock_and_release(&locks).await;
    // Opens the background thread's connection.
    drop_outside_runtime(acquire_order(&locks).await.unwrap()).await;
    hold(locks.lock("order:1", TTL).wait(PATIENCE))
        .await
        .release()
        .await;
    let before = proxy.accepted();
    {
        let mut call = pin!(acquire_order(&locks));
        assert!(poll_once(call.as_mut()).is_pending());
    }
    std::thread::sleep(timeout * 2 / 5);
    lock_and_release(&locks).await;
    assert_eq!(proxy.accepted(), before, "no connection was replaced");
}
