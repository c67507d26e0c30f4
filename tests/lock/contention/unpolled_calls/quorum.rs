//! The parked call has the trial request to a quorum server that was unreachable.

use std::pin::pin;
use std::time::Duration;

use tests::locks::hold;
use tests::managers::patient;
use tests::poll::poll_once;
use tests::quorum::{QuorumSet, url_through};
use tests::{PATIENCE, eventually};
use tokio::time::advance;

use super::{TTL, freeze_clock};

#[tokio::test]
async fn recovered_server_counts_again_after_two_timeouts() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let locks = patient().connect(&url_through(&proxies)).await.unwrap();
    let _clock = freeze_clock();

    proxies[2].refuse_new_connections();
    proxies[2].cut();
    // The other two servers disagree, so this call waits for the failure of the third.
    quorum.servers()[0].set("lock:split", "a holder").await;
    locks.inspect("split").await.unwrap_err();
    proxies[2].pass();
    // Otherwise the next call would share the error of the attempt to connect.
    advance(Duration::from_millis(1)).await;

    let mut parked = pin!(locks.inspect("parked"));
    assert!(poll_once(parked.as_mut()).is_pending());
    advance(PATIENCE * 2 + Duration::from_millis(1)).await;

    let guard = hold(locks.lock("leader", TTL)).await;
    eventually("every server has the lock", PATIENCE, async || {
        quorum.count("lock:leader").await == 3
    })
    .await;
    quorum.servers()[0].kill().await;
    let extended = guard.extend(TTL).await;
    extended.expect("two servers still have the lock");
}
