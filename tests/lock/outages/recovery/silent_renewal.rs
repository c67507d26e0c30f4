//! The background thread's connection stops responding, and no spare one can be opened. Renewal then
//! borrows the application's connection (guarantees 1 and 13).

use std::time::{Duration, Instant};

use lock_runtime::{LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::locks::hold;
use tests::managers::patient;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::lock_and_release;

const TTL: Duration = Duration::from_secs(9);
const HELD: &str = "lock:held";

struct Holder {
    server: RedisServer,
    proxy: Proxy,
    locks: LockManager,
    guard: LockGuard,
    /// The proxy's id of the background thread's connection.
    background: u64,
}

impl Holder {
    /// Acquires a lock, and waits for its first renewal.
    async fn start() -> Self {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let proxy = Proxy::start(server.port());
        let builder = LockManager::builder().response_timeout(Duration::from_millis(1_500));
        let locks = builder.connect_lazy(&proxy.url()).unwrap();
        let request = locks.lock("held", TTL).wait(PATIENCE).renew();
        let guard = hold(request).await;
        let mut holder = Self {
            server,
            proxy,
            locks,
            guard,
            background: 0,
        };
        holder.background = holder.next_renewal().await;
        holder
    }

    /// Returns the connections of the renewals since the proxy's record was cleared.
    fn renewals(&self) -> Vec<u64> {
        let commands = self.proxy.commands().into_iter();
        let renewals = commands.filter(|command| command.is_script_on(HELD));
        renewals.map(|command| command.connection).collect()
    }

    /// Waits until a renewal that is sent from now on has succeeded, and returns its connection.
    async fn next_renewal(&self) -> u64 {
        let until = Instant::now() + TTL;
        eventually("the lease is renewed", PATIENCE, async || {
            assert!(!self.guard.is_lost(), "the lease is lost");
            Instant::now() + self.guard.remaining() > until
        })
        .await;
        *self.renewals().last().unwrap()
    }

    fn drop_background_connection(&self) {
        let is_background = |command: &Command| command.connection == self.background;
        assert_eq!(self.proxy.black_hole_where(is_background), 1);
        self.proxy.take_commands();
    }
}

#[tokio::test]
async fn lease_is_renewed_at_maxclients_until_a_spare_connection_opens() {
    let holder = Holder::start().await;
    let mut admin = holder.server.connection().await;
    let rival = patient().connect(&holder.server.url()).await.unwrap();
    holder.server.config_set("maxclients", "1").await;
    holder.drop_background_connection();
    let borrowed = holder.next_renewal().await;
    assert_eq!(holder.next_renewal().await, borrowed);
    let attempt = rival.lock("held", TTL).acquire(OnDrop::Release).await;
    assert!(attempt.unwrap_err().is_busy());
    let on_dead = holder
        .renewals()
        .into_iter()
        .filter(|id| *id == holder.background);
    assert_eq!(
        on_dead.count(),
        1,
        "later renewals skip the dead connection"
    );

    let mut raise = redis::cmd("CONFIG");
    raise.arg(("SET", "maxclients", 100));
    raise.exec_async(&mut admin).await.unwrap();
    let began = Instant::now();
    while holder.next_renewal().await == borrowed {
        assert!(
            began.elapsed() < PATIENCE,
            "the connection is still borrowed"
        );
    }
    assert_eq!(holder.guard.release().await, ReleaseOutcome::Released);
}

#[tokio::test]
async fn lease_is_renewed_if_spare_connections_hang_while_other_calls_succeed() {
    let holder = Holder::start().await;
    holder.proxy.every("HELLO", Fault::HoldRequest);
    holder.drop_background_connection();
    let other_calls = async {
        loop {
            lock_and_release(&holder.locks).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        _ = holder.next_renewal() => {}
        () = other_calls => {}
    }
}

/// A connection that only stalled could not be opened again, so it must stay in service.
#[tokio::test]
async fn renewal_returns_to_its_own_connection_when_that_replies() {
    let holder = Holder::start().await;
    holder.server.config_set("maxclients", "1").await;
    holder
        .proxy
        .next_where(|command| command.is_script_on(HELD), Fault::HoldReply);
    assert_ne!(holder.next_renewal().await, holder.background);
    holder.proxy.pass();
    assert_eq!(holder.next_renewal().await, holder.background);
}

/// A spare connection without any reply does not show that another connection works.
#[tokio::test]
async fn renewal_is_not_repeated_while_the_server_stalls() {
    let holder = Holder::start().await;
    holder.proxy.replies(Flow::Hold);
    holder.proxy.take_commands();
    let accepted = holder.proxy.accepted();
    eventually("a spare connection has timed out", PATIENCE, async || {
        holder.proxy.accepted() >= accepted + 2
    })
    .await;
    assert_eq!(holder.renewals(), [holder.background]);
}
