//! Waiting: order, wake-ups and the number of Redis commands.
//!
//! The callers in one process wait in a local FIFO queue. The first waiter in it is the *queue
//! head*, and sends requests to Redis while the others wait behind it.

mod burst_without_wait;
mod command_count;
mod local_queue;
mod locking_subscriber;
mod polling;
mod rejected_requests;
pub(crate) mod slow_clock;
mod slow_logger;
mod unpolled_head;
mod unpolled_waiter;
mod wait_option;
mod wake_ups;

use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager, LockManagerBuilder, OnDrop};
use tests::proxy::{Command, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;

const TTL: Duration = Duration::from_secs(30);
/// The extra time that a time limit allows for round trips to Redis, measured on a [`SlowClock`].
const SLACK: Duration = Duration::from_millis(200);

type Waiter = JoinHandle<Result<(LockGuard, Instant), LockError>>;

/// Spawns a waiter for `order:1` that returns its guard and the time of the grant.
fn spawn_waiter(locks: &LockManager, wait: Duration) -> Waiter {
    let locks = locks.clone();
    tokio::spawn(async move {
        let guard = locks
            .lock("order:1", TTL)
            .wait(wait)
            .acquire(OnDrop::Release)
            .await?;
        Ok((guard, Instant::now()))
    })
}

async fn take(locks: &LockManager) -> Result<LockGuard, LockError> {
    locks.lock("order:1", TTL).acquire(OnDrop::Release).await
}

/// Connects a manager through a proxy to a server on which another client holds the key.
///
/// The response timeout of 2 s is long enough for a busy machine, and short enough that the next
/// waiter overtakes a stalled first waiter within [`PATIENCE`].
async fn held_elsewhere(px: u64) -> (RedisServer, Proxy, LockManager) {
    let builder = LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(Duration::from_secs(2));
    held_elsewhere_for(builder, px).await
}

async fn held_elsewhere_for(
    builder: LockManagerBuilder,
    px: u64,
) -> (RedisServer, Proxy, LockManager) {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let locks = builder.connect(&proxy.url()).await.unwrap();
    server.set_px("lock:order:1", "another holder", px).await;
    (server, proxy, locks)
}

/// Waits until the first local waiter has sent the script that subscribes to changes of the key.
async fn wait_for_request(proxy: &Proxy) {
    // Tell the waiter's script from a release by its arguments: a plain release has at most seven,
    // and a release through the queue has no `ttl` argument.
    let has = |words: &[Vec<u8>], name: &str| words.iter().any(|word| word == name.as_bytes());
    let asks = |words: &[Vec<u8>]| words.len() > 7 && (has(words, "ttl") || !has(words, "release"));
    proxy
        .wait_for_where(|command| command.is_script_on("lock:order:1") && asks(&command.args))
        .await;
}

/// Waits until the first local waiter has received the reply to its request, and is waiting for a
/// notification.
async fn wait_until_asleep(proxy: &Proxy, locks: &LockManager) {
    wait_for_request(proxy).await;
    // Replies on one connection arrive in the order of the requests, so once `inspect` returns, the
    // waiter's reply has arrived.
    eventually("a later request gets its reply", PATIENCE, async || {
        locks.inspect("another").await.is_ok()
    })
    .await;
    // Let the first waiter process its reply.
    tokio::task::yield_now().await;
}

/// Takes the recorded commands, without those of connection handshakes.
fn about_locks(proxy: &Proxy) -> Vec<Command> {
    proxy
        .take_commands()
        .into_iter()
        .filter(Command::is_about_a_lock)
        .collect()
}
