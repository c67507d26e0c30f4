//! Fairness without the wait queue, where a process yields to the others after each burst.
//!
//! Each manager stands for a process. They share one thread, so a busy machine slows all alike.

use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::fairness::{
    Log, Order, assert_every_process_gets_a_share, cart, keep_ordering, single, wait_for_bodies,
};
use tests::managers::patient;
use tests::proxy::Flow;
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;

#[tokio::test]
async fn every_process_gets_a_share_on_one_server() {
    let server = RedisServer::start().await;
    assert_every_process_gets_a_share(&server.url()).await;
}

#[tokio::test]
async fn every_process_gets_a_share_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    assert_every_process_gets_a_share(&quorum.url()).await;
}

/// Asserts that one order of `quiet` is served within this many `bodies`, while `busy` always has
/// orders waiting.
async fn assert_quiet_process_is_served(
    busy: &LockManager,
    quiet: &LockManager,
    order: Order,
    body: Duration,
    bodies: usize,
) {
    let log = Log::default();
    let _orders = keep_ordering(busy, 0, order, body, &log);
    wait_for_bodies(&log, 1).await;
    tokio::select! {
        guard = order(quiet, "order:quiet".to_owned()).acquire(OnDrop::Release) => drop(guard.unwrap()),
        () = wait_for_bodies(&log, bodies) => panic!("the quiet process starves"),
    }
    println!("served after {} bodies", log.lock().unwrap().len());
}

/// A waiter asks one server before the others, so it needs two round trips after a release. The
/// busy process needs one, and would always win if it did not yield for another.
#[tokio::test]
async fn busy_process_yields_to_a_quiet_one_on_a_quorum() {
    // Ends before the quiet process retries without a notification, and so could win by chance.
    const BODY: Duration = Duration::from_millis(70);
    for order in [single as Order, cart] {
        let quorum = QuorumSet::start(3).await;
        for server in quorum.servers() {
            server.load_scripts().await;
        }
        let connect = async |round_trip| {
            let links = quorum.proxies();
            let locks = patient().connect(&url_through(&links)).await.unwrap();
            for link in &links {
                link.replies(Flow::Delay(Duration::from_millis(round_trip)));
            }
            (links, locks)
        };
        let (_links, busy) = connect(20).await;
        let (_links, quiet) = connect(15).await;
        assert_quiet_process_is_served(&busy, &quiet, order, BODY, 30).await;
    }
}

/// The far process needs longer to react to a notification than the near one yields, so only a poll
/// can find the key free.
async fn assert_far_process_is_served(servers: usize, order: Order) {
    // The near process yields after each body, and a notified request arrives long before its end.
    const BODY: Duration = Duration::from_millis(70);
    const ROUND_TRIP: Duration = Duration::from_millis(15);
    let set = QuorumSet::start(servers).await;
    let links = set.proxies();
    let [near, far] = match &links[..] {
        [link] => [set.servers()[0].url(), link.url()],
        links => [set.url(), url_through(links)],
    };
    let near = patient().connect(&near).await.unwrap();
    let far = patient().connect(&far).await.unwrap();
    for link in &links {
        link.replies(Flow::Delay(ROUND_TRIP));
    }
    assert_quiet_process_is_served(&near, &far, order, BODY, 300).await;
}

#[tokio::test]
async fn near_process_does_not_starve_the_cart_of_a_far_one() {
    assert_far_process_is_served(1, cart).await;
}

#[tokio::test]
async fn near_process_does_not_starve_a_far_one_on_a_quorum() {
    assert_far_process_is_served(3, single).await;
}
