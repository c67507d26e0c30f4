//! One server has a key that the others lack, as after it has missed a release during a restart.

use std::pin::pin;

use tests::clock::timeout;
use tests::locks::freeze_clock;
use tests::managers::patient;
use tests::monitor::Monitor;
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::url_through;
use tokio::time::advance;

use super::*;

/// Returns how long a waiter takes after a rival has released its keys on the `healthy` servers. The
/// frozen clock advances only while nothing else happens.
async fn delay(locks: &LockManager, healthy: &[&RedisServer], proxies: &[Proxy]) -> Duration {
    for server in healthy {
        server.set_px(KEY, "a rival", 60_000).await;
    }
    for proxy in proxies {
        proxy.take_commands();
    }
    let mut call = pin!(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
    );
    let is_waiting = async || {
        let mut sent = proxies.iter().flat_map(Proxy::commands);
        advance(Duration::from_millis(1)).await;
        sent.any(|command| command.is_script_on(KEY))
    };
    tokio::select! {
        guard = &mut call => panic!("the rival does not block the call: {guard:?}"),
        () = eventually("the call waits", PATIENCE, is_waiting) => {}
    }
    for server in healthy {
        server.del(KEY).await;
    }
    let released = tokio::time::Instant::now();
    loop {
        if let Some(guard) = timeout(Duration::from_millis(100), &mut call).await {
            guard.unwrap().release().await;
            return released.elapsed();
        }
        advance(Duration::from_millis(10)).await;
    }
}

/// Guarantee 10. Each server has the key in turn, because the test does not know which one leads.
#[tokio::test]
async fn stale_key_does_not_delay_every_waiter() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    for server in quorum.servers() {
        server.load_scripts().await;
    }
    let _frozen = freeze_clock();
    for index in 0..3 {
        let locks = patient().connect(&url_through(&proxies)).await.unwrap();
        let mut healthy: Vec<_> = quorum.servers().iter().collect();
        let stale = healthy.remove(index);
        stale.set_px(KEY, "a former holder", 60_000).await;
        let mut delays = Vec::new();
        for _ in 0..4 {
            delays.push(delay(&locks, &healthy, &proxies).await);
        }
        // The first waiter has to discover the key, and a busy machine can delay another.
        let delayed = delays.iter().filter(|delay| delay.as_millis() >= 70);
        assert!(delayed.count() <= 2, "server {index}: {delays:?}");
        locks.shutdown(PATIENCE).await.unwrap();
    }
}

/// Guarantee 4. One server names the stale key, and the others the key that this process is releasing.
#[tokio::test]
async fn cart_without_wait_outlasts_a_release_of_its_process() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    for server in quorum.servers() {
        server.load_scripts().await;
    }
    quorum.servers()[0].set_px("lock:a", "stale", 60_000).await;
    let locks = patient().connect(&url_through(&proxies)).await.unwrap();
    let held = hold(locks.lock("b", TTL)).await;
    let is_stored = async || quorum.count("lock:b").await == 3;
    eventually("every server has the key", PATIENCE, is_stored).await;
    // The release uses another connection, so the cart's requests overtake it.
    for proxy in &proxies {
        let token = held.token().to_owned();
        let is_release = move |command: &Command| command.words().contains(&token);
        proxy.every_where(is_release, Fault::HoldRequest);
    }
    let monitors: Vec<_> = quorum.servers().iter().map(Monitor::attach).collect();
    drop(held);
    let cart = locks.lock_all(["a", "b"], TTL).acquire(OnDrop::Release);
    let deliver_release = async {
        for monitor in &monitors {
            monitor.wait_for(|it| it.is_script_on("lock:a")).await;
        }
        proxies.iter().for_each(Proxy::pass);
    };
    let (cart, ()) = tokio::join!(cart, deliver_release);
    cart.unwrap().release().await;
}
