//! A new connection whose handshake stalls or is rejected.

use std::time::{Duration, Instant};

use lock_runtime::{LockManager, ReleaseOutcome};
use tests::managers::behind_a_proxy;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{TTL, drop_outside_runtime};

/// A new connection replies to the first commands of the handshake, and then stops replying
/// (guarantee 9).
mod stalled_handshake {
    use lock_runtime::OnDrop;
    use tests::locks::hold;

    use super::*;

    #[tokio::test]
    async fn stalled_handshake_times_out_and_is_retried() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = LockManager::builder()
            .response_timeout(TTL)
            .connect(&proxy.url())
            .await
            .unwrap();
        proxy.every("SCRIPT", Fault::SwallowRequest);
        proxy.cut();
        let began = Instant::now();
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.is_unavailable(), "{error}");
        assert!(
            began.elapsed() < PATIENCE,
            "the connect timeout is 1 s: {:?}",
            began.elapsed()
        );
        proxy.clear_faults();
        eventually(
            "a call succeeds on a new connection",
            PATIENCE,
            async || match locks.lock("order:1", TTL).acquire(OnDrop::Release).await {
                Ok(guard) => guard.release().await == ReleaseOutcome::Released,
                Err(_) => false,
            },
        )
        .await;
    }

    #[tokio::test]
    async fn dropped_guards_are_released_after_a_stalled_handshake() {
        let (server, proxy, locks) = behind_a_proxy().await;
        let guards = [
            hold(locks.lock("order:1", TTL)).await,
            hold(locks.lock("order:2", TTL)).await,
        ];
        drop(proxy.take_commands());
        proxy.every("SCRIPT", Fault::SwallowRequest);
        for guard in guards {
            drop_outside_runtime(guard).await;
        }
        proxy.wait_for("SCRIPT").await;
        proxy.clear_faults();
        eventually("the keys are released", PATIENCE, async || {
            server.keys("lock:*").await.is_empty()
        })
        .await;
    }

    /// The first renewal opens the background thread's connection, whose handshake stalls. The
    /// lease must still be renewed in time (guarantee 1, guarantee 9).
    #[tokio::test]
    async fn lease_is_renewed_after_a_stalled_handshake() {
        let (server, proxy, locks) = behind_a_proxy().await;
        proxy.every("SCRIPT", Fault::SwallowRequest);
        drop(proxy.take_commands());
        let guard = hold(locks.lock("order:1", Duration::from_secs(6)).renew()).await;
        proxy.wait_for("SCRIPT").await;
        proxy.clear_faults();
        proxy
            .wait_for_where(|command| command.is_script_on("lock:order:1"))
            .await;
        eventually("the lease is renewed", PATIENCE, async || {
            server.pttl("lock:order:1").await > 4_500
        })
        .await;
        assert!(!guard.is_lost());
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

/// A server at its client limit replies `ERR` to `HELLO`, just like a server that does not know the
/// command. The manager must not conclude that the server lacks RESP3 (guarantee 9).
mod hello_rejected {
    use lock_runtime::OnDrop;

    use super::*;

    #[tokio::test]
    async fn client_limit_error_does_not_disable_notifications() {
        let (server, proxy, locks) = behind_a_proxy().await;
        proxy.next("HELLO", Fault::error("ERR max number of clients reached"));
        proxy.cut();
        let error = locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains("max number of clients"),
            "{error}"
        );
        locks
            .lock("order:1", TTL)
            .acquire(OnDrop::Release)
            .await
            .expect("the server accepts clients again")
            .release()
            .await;

        server.set_px("lock:order:1", "someone else", 60_000).await;
        let waiter = tokio::spawn(
            locks
                .lock("order:1", TTL)
                .wait(TTL)
                .acquire(OnDrop::Release),
        );
        eventually("the waiter has enabled tracking", PATIENCE, async || {
            !server
                .call::<String>(&["INFO", "clients"])
                .await
                .contains("tracking_clients:0")
        })
        .await;
        server.del("lock:order:1").await;
        waiter.await.unwrap().unwrap().release().await;
    }
}
