//! The advice for an exclusive session, such as a WebSocket, whose task holds a guard.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const KEY: &str = "session:7";
const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(30);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(45);
const HOUR: Duration = Duration::from_hours(1);

/// The client's end of a connection, which closes when the session ends.
type Client = mpsc::Sender<()>;

async fn open_session(locks: &LockManager) -> Result<Client, LockError> {
    let guard = locks
        .lock(KEY, TTL)
        .max_hold(HOUR)
        .acquire(OnDrop::Release)
        .await?;
    let (client, mut heartbeats) = mpsc::channel(1);
    tokio::spawn(async move {
        let serve = async move {
            while let Ok(Some(())) = timeout(HEARTBEAT_TIMEOUT, heartbeats.recv()).await {}
        };
        tokio::select! {
            () = serve => {}
            () = guard.lost() => {}
        }
        guard.release().await
    });
    Ok(client)
}

/// Sends heartbeats for this duration, and returns whether the session is still open.
async fn stays_open(client: &Client, duration: Duration) -> bool {
    let heartbeats = async {
        while client.send(()).await.is_ok() {
            sleep(SECOND).await;
        }
    };
    timeout(duration, heartbeats).await.is_err()
}

#[tokio::test(start_paused = true)]
async fn old_session_ends_when_its_lock_is_lost() {
    let locks = LockManager::in_memory();
    let old = open_session(&locks).await.unwrap();
    assert!(stays_open(&old, TTL * 3).await);

    assert!(locks.faults().unwrap().take_away(KEY));
    // The sessions share a manager, which trusts its own holder for 750 ms.
    sleep(SECOND).await;
    let new = open_session(&locks).await.unwrap();
    let are_open = tokio::join!(stays_open(&old, TTL), stays_open(&new, TTL * 3));
    assert_eq!(are_open, (false, true));
}

#[tokio::test(start_paused = true)]
async fn user_can_reconnect_after_the_heartbeat_timeout() {
    let locks = LockManager::in_memory();
    let _unresponsive = open_session(&locks).await.unwrap();
    sleep(HEARTBEAT_TIMEOUT.saturating_sub(SECOND)).await;
    assert!(open_session(&locks).await.unwrap_err().is_busy());
    sleep(SECOND * 2).await;
    open_session(&locks).await.unwrap();
}
