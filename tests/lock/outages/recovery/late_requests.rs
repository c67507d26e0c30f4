//! Requests that reach Redis twice, or after the release.

use std::time::Duration;

use lock_runtime::{LockErrorKind, ReleaseOutcome, redis};
use tests::PATIENCE;
use tests::managers::{behind_a_proxy, patient};
use tests::monitor::{Executed, Monitor};
use tests::proxy::{Command, Fault};
use tests::server::RedisServer;

use super::{KEY, acquire_order};

/// A user-supplied connection that resends requests, as the `redis` crate's `ClusterConnection`
/// does.
mod resending_connection {
    use super::*;

    /// If the connection sends an acquisition twice, the duplicate finds its own token in the key.
    /// The manager treats that as a grant, not as `Busy` (guarantee 4).
    #[tokio::test]
    async fn resent_acquisition_recognises_its_own_token() {
        let server = RedisServer::start().await;
        let locks = patient().build_on(SendsTwice(server.connection().await));
        let guard = acquire_order(&locks).await.expect("nobody else holds it");
        assert_eq!(server.get(KEY).await.as_deref(), Some(guard.token()));
        drop(guard);
        locks.shutdown(PATIENCE).await.unwrap();
        assert!(!server.exists(KEY).await);
    }

    /// A connection that sends each command twice, as if the first reply had been lost.
    #[derive(Clone)]
    struct SendsTwice(redis::aio::MultiplexedConnection);

    impl redis::aio::ConnectionLike for SendsTwice {
        fn req_packed_command<'a>(
            &'a mut self,
            cmd: &'a redis::Cmd,
        ) -> redis::RedisFuture<'a, redis::Value> {
            Box::pin(async move {
                self.0.req_packed_command(cmd).await?;
                self.0.req_packed_command(cmd).await
            })
        }

        fn req_packed_commands<'a>(
            &'a mut self,
            pipeline: &'a redis::Pipeline,
            offset: usize,
            count: usize,
        ) -> redis::RedisFuture<'a, Vec<redis::Value>> {
            self.0.req_packed_commands(pipeline, offset, count)
        }

        fn get_db(&self) -> i64 {
            0
        }
    }
}

/// An extension times out, and arrives after the release while the key is retained.
mod late_extension {
    use tests::locks::hold;

    use super::*;

    /// The key lasts for the retention period, not for the extension's ttl (guarantee 2).
    #[tokio::test]
    async fn late_extension_does_not_prolong_retention() {
        let (server, proxy, locks) = behind_a_proxy().await;
        let guard = hold(
            locks
                .lock("order:1", Duration::from_secs(30))
                .hold_at_least(Duration::from_secs(20)),
        )
        .await;
        let extends = |command: &Command| {
            command.is_script_on(KEY) && command.words().iter().any(|word| word == "600000")
        };
        for _ in 0..2 {
            proxy.next_where(extends, Fault::HoldRequest);
        }
        let error = guard.extend(Duration::from_mins(10)).await.unwrap_err();
        assert!(error.kind() == LockErrorKind::Unavailable, "{error}");
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        let monitor = Monitor::attach(&server);
        proxy.release();
        let arrives = |command: &Executed| {
            command.is_script_on(KEY) && command.args.iter().any(|arg| arg == "600000")
        };
        monitor.wait_for(arrives).await;
        assert!(server.pttl(KEY).await <= 20_000);
        // Retaining the key changed its value, so the late extension does not find its token and
        // runs no `PEXPIRE`.
        assert!(
            !monitor
                .settled()
                .await
                .iter()
                .any(|command| command.is("PEXPIRE"))
        );
    }
}
