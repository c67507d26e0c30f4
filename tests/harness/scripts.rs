//! Loads the library's Lua scripts into a server.
//!
//! A manager uploads a script after its first `NOSCRIPT` reply. Tests that count commands, or that
//! inject a fault into one `EVALSHA`, need a server that already has the scripts.

use std::sync::LazyLock;
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tokio::runtime::Builder;

use crate::PATIENCE;
use crate::managers::patient;
use crate::proxy::Proxy;
use crate::server::{RedisServer, blocking};

const TTL: Duration = Duration::from_mins(1);

/// The source of each script, recorded from the commands that a manager sends to a temporary
/// server.
static SCRIPTS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to build a runtime");
    runtime.block_on(record_scripts())
});

impl RedisServer {
    /// Loads every script that locking needs.
    ///
    /// # Panics
    ///
    /// Panics if the server rejects `SCRIPT LOAD`.
    pub async fn load_scripts(&self) {
        for script in blocking(|| &*SCRIPTS).await {
            self.call::<String>(&["SCRIPT", "LOAD", script]).await;
        }
    }
}

async fn record_scripts() -> Vec<String> {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    // Record the scripts with both RESP3 and RESP2. With RESP2 there is no wait queue, so the
    // manager uses different scripts.
    for url in [proxy.url(), format!("{}?protocol=2", proxy.url())] {
        let locks = patient()
            .prefix("scripts:")
            .connect(&url)
            .await
            .expect("the server has just started");
        use_every_script(&locks, &server).await;
    }
    let uploads = proxy
        .commands()
        .into_iter()
        .filter(|command| command.is("EVAL"));
    uploads.map(|command| command.words().remove(1)).collect()
}

async fn use_every_script(locks: &LockManager, server: &RedisServer) {
    for request in [
        locks.lock_all(["scripts-a", "scripts-b"], TTL),
        locks.lock("scripts-a", TTL).shared(),
    ] {
        let guard = request
            .acquire(OnDrop::Release)
            .await
            .expect("the lock is free");
        guard.extend(TTL).await.expect("the lock is held");
        server.del(guard.key()).await;
        guard.lost().await;
        guard.release().await;
    }
    let holder = locks
        .lock("scripts-a", TTL)
        .acquire(OnDrop::Release)
        .await
        .expect("the lock is free");
    let waiter = tokio::spawn(
        locks
            .lock("scripts-a", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release),
    );
    tokio::task::yield_now().await;
    holder.release().await;
    waiter
        .await
        .expect("the waiter does not panic")
        .expect("the lock was released")
        .release()
        .await;
}
