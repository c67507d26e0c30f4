//! Each attempt to acquire a lock on a majority of the servers uses a new token.

use lock_runtime::{OnDrop, ReleaseOutcome};
use tests::monitor::Monitor;
use tests::quorum::QuorumSet;
use tests::{PATIENCE, eventually};

use super::{KEY, TTL, connect_patient, wait_until_no_keys};

/// Rolling back a failed attempt cannot delete the lease's keys, because the lease has the token of
/// the attempt that succeeded (guarantee 1, guarantee 2).
#[tokio::test]
async fn lease_has_the_token_of_the_successful_attempt() {
    let quorum = QuorumSet::start(3).await;
    let locks = connect_patient(&quorum).await;
    let servers = quorum.servers();
    for server in &servers[1..] {
        server.set_px(KEY, "somebody", 60_000).await;
    }
    let monitor = Monitor::attach(&servers[0]);
    let waiting = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release),
    );
    let granted = monitor
        .wait_for(|command| command.is("SET") && command.args[1] == KEY)
        .await;
    // A later command that names the token shows that the attempt with this token failed.
    monitor
        .wait_for(|command| {
            command.is_script_on(KEY) && command.args.last() == Some(&granted.args[2])
        })
        .await;
    for server in &servers[1..] {
        server.del(KEY).await;
    }
    let guard = waiting.await.unwrap().unwrap();
    assert_ne!(guard.token(), granted.args[2]);
    eventually("a majority has the lease's token", PATIENCE, async || {
        let mut holders = 0;
        for server in servers {
            holders += usize::from(server.get(KEY).await.as_deref() == Some(guard.token()));
        }
        holders >= 2
    })
    .await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    wait_until_no_keys(&quorum).await;
}
