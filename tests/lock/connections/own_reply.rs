//! Guarantee 14: a caller receives only the reply to its own request, however a server confirms a
//! subscription or delivers a message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lock_runtime::LockManager;
use tests::locks::{expect_busy, lock_exclusive};
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;

const DELAY: Duration = Duration::from_millis(20);

/// Starts a server on which another client holds the lock `held`, and a proxy in front of it.
async fn start() -> (RedisServer, Proxy) {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    server.set_px("lock:held", "someone else", 600_000).await;
    let proxy = Proxy::start(server.port());
    (server, proxy)
}

/// Requests `held` between two free keys, so that either neighbour's reply would grant it.
async fn assert_own_replies(locks: &LockManager, round: usize) {
    let [first, last] = ["first", "last"].map(|name| format!("{name}:{round}"));
    let (first, held, last) = tokio::join!(
        biased;
        lock_exclusive(locks, &first),
        lock_exclusive(locks, "held"),
        lock_exclusive(locks, &last),
    );
    assert!(held.is_err(), "a held lock was granted");
    expect_busy(held);
    drop((first.unwrap(), last.unwrap()));
}

/// Publishes a message on each channel that has a subscriber.
pub(crate) async fn publish_to_subscribers(server: &RedisServer) {
    let channels: Vec<String> = server.call(&["PUBSUB", "CHANNELS"]).await;
    assert!(!channels.is_empty(), "the manager has not subscribed");
    for channel in channels {
        server.call::<()>(&["PUBLISH", &channel, "hello"]).await;
    }
}

/// Kvrocks and Garnet can confirm a subscription with an array instead of a push.
#[tokio::test]
async fn delayed_array_confirmations_and_messages_never_grant_a_held_lock() {
    let (server, proxy) = start().await;
    proxy.pushes_as_arrays(&["subscribe", "message"], DELAY);
    let locks = patient().connect(&proxy.url()).await.unwrap();
    for round in 0..5 {
        assert_own_replies(&locks, round).await;
        publish_to_subscribers(&server).await;
    }
}

/// Kvrocks sends a message as an array even after it has confirmed the subscription with a push.
#[tokio::test]
async fn array_message_that_arrives_ahead_of_a_reply_never_grants_a_held_lock() {
    let (server, proxy) = start().await;
    proxy.pushes_as_arrays(&["message"], DELAY);
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let channels: Vec<String> = server.call(&["PUBSUB", "CHANNELS"]).await;
    proxy.replies(Flow::Hold);
    server.call::<()>(&["PUBLISH", &channels[0], "hello"]).await;
    tokio::join!(assert_own_replies(&locks, 0), async {
        let is_last = |command: &Command| command.words().contains(&"lock:last:0".to_owned());
        proxy.wait_for_where(is_last).await;
        proxy.pass();
    });
    let is_on_first = |command: &Command| !command.is("SET") || command.connection == 1;
    assert!(proxy.commands().iter().all(is_on_first), "it reconnected");
}

/// A subscription that is retried after a temporary error shares its connection with callers.
#[tokio::test]
async fn missing_confirmation_never_grants_a_held_lock() {
    let (_server, proxy) = start().await;
    let is_busy = Arc::new(AtomicBool::new(true));
    let is_subscribe = |command: &Command| command.is("SUBSCRIBE") && command.connection == 1;
    let was_busy = Arc::clone(&is_busy);
    proxy.every_where(
        move |command| is_subscribe(command) && was_busy.load(Ordering::SeqCst),
        Fault::error("BUSY Redis is busy running a script."),
    );
    proxy.every_where(is_subscribe, Fault::SwallowRequest);
    let locks = patient().connect(&proxy.url()).await.unwrap();
    is_busy.store(false, Ordering::SeqCst);
    proxy.take_commands();
    proxy.wait_for("SUBSCRIBE").await;
    assert_own_replies(&locks, 0).await;
}

#[tokio::test]
async fn locks_work_without_a_subscription_if_its_confirmation_is_wrong() {
    for reply in [
        "+OK\r\n+OK\r\n",
        "*3\r\n+subscribe\r\n+another-channel\r\n:1\r\n",
    ] {
        let (_server, proxy) = start().await;
        proxy.every("SUBSCRIBE", Fault::Reply(reply.into()));
        let locks = patient().connect(&proxy.url()).await.unwrap();
        assert_own_replies(&locks, 0).await;
        let used = proxy.wait_for("SET").await.connection;
        let subscribes = |sent: &Command| sent.is("SUBSCRIBE") && sent.connection == used;
        assert!(!proxy.commands().iter().any(subscribes), "{reply:?}");
    }
}

/// Kvrocks with `resp3-enabled no` accepts `HELLO 3` and stays in RESP2, in which Redis allows no
/// other commands beside a subscription.
#[tokio::test]
async fn connection_that_stays_in_resp2_does_not_subscribe() {
    let (_server, proxy) = start().await;
    proxy.every("HELLO", Fault::Reply(b"*2\r\n+proto\r\n:2\r\n".to_vec()));
    let locks = patient().connect(&proxy.url()).await.unwrap();
    assert_own_replies(&locks, 0).await;
    assert!(!proxy.commands().iter().any(|sent| sent.is("SUBSCRIBE")));
}
