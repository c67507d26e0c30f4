//! Shard channels: a grant in a cluster is not sent to the nodes of other shards.
//!
//! A process that waits for a lock listens to a channel in the slot of that lock. The script publishes there first. If that is
//! refused or not heard, it uses the ordinary channel of the process. So all of this may fail, or come too late.
//!
//! # Why on a connection of its own
//!
//! When a slot moves, its node ends the subscriptions with a `sunsubscribe` that no request has asked for. The crate `redis` takes
//! that for the answer to the oldest request, and each later request gets the answer to the one before it: a `SET` that was
//! refused could read `OK`. **No connection that asks for locks may send `SSUBSCRIBE`.**
//!
//! The message to a holder that others wait does not come this way: it has to keep its place among the holder's answers.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redis::aio::{MultiplexedConnection, SendError};
use redis::{AsyncConnectionConfig, ConnectionAddr, ProtocolVersion, PushInfo, PushKind};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::dial::Dial;
use super::slot::same_slot;
use super::tracking::Tracking;

/// A connection listens for so many locks. Then a new one begins with none.
const MOST_LOCKS: usize = 1024;
/// After a failure or a refusal, shard channels are tried again after this time.
const PAUSE: Duration = Duration::from_secs(10);

/// Listens for the callers that wait on one connection to a node.
pub(super) struct ShardListener {
    pub(super) dial: Arc<Dial>,
    pub(super) address: ConnectionAddr,
    pub(super) config: AsyncConnectionConfig,
    /// Of the connection on which they ask.
    pub(super) tracking: Arc<Tracking>,
    /// Their ordinary channel.
    pub(super) grants: String,
}

struct Subscriptions {
    connection: MultiplexedConnection,
    keys: HashSet<Arc<str>>,
    /// The server has ended some of them, or all.
    ended: Arc<AtomicBool>,
}

impl ShardListener {
    /// Its task, which connects when the first caller waits.
    pub(super) fn spawn(self, runtime: &Handle) -> AbortHandle {
        let (queued, mut keys) = mpsc::channel(MOST_LOCKS);
        self.tracking.queued.set(queued).ok();
        let task = async move {
            let mut open = None;
            while let Some(key) = keys.recv().await {
                open = timeout(self.dial.connect_timeout(), self.listen(open, key)).await.ok().flatten();
                if open.is_none() {
                    sleep(PAUSE).await;
                    // These may be at another node by now.
                    while keys.try_recv().is_ok() {}
                }
            }
        };
        runtime.spawn(task).abort_handle()
    }

    /// Listens for this lock, too.
    async fn listen(&self, open: Option<Subscriptions>, key: Arc<str>) -> Option<Subscriptions> {
        let open = open.filter(|open| !open.ended.load(Ordering::Acquire) && open.keys.len() != MOST_LOCKS);
        let mut open = match open {
            Some(open) => open,
            None => self.connect().await?,
        };
        if open.keys.insert(Arc::clone(&key)) {
            let channel = format!("{}:{}", self.grants, same_slot("queue", &key));
            redis::cmd("SSUBSCRIBE").arg(channel).exec_async(&mut open.connection).await.ok()?;
        }
        Some(open)
    }

    async fn connect(&self) -> Option<Subscriptions> {
        let ended = Arc::<AtomicBool>::default();
        let (dial, tracking, ends) = (Arc::clone(&self.dial), Arc::clone(&self.tracking), Arc::clone(&ended));
        let config = self.config.clone().set_push_sender(move |push: PushInfo| {
            match push.kind {
                PushKind::SMessage => drop(tracking.read(&dial, &push.data)),
                PushKind::SUnsubscribe | PushKind::Disconnection => ends.store(true, Ordering::Release),
                _ => {}
            }
            Ok::<(), SendError>(())
        });
        let (client, _) = self.dial.client(&self.address, Some(ProtocolVersion::RESP3)).await.ok()?;
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await.ok()?;
        // The address may lead to a replica by now. A listener there is not counted, and would hear grants that are taken back.
        let node: String = redis::cmd("CLUSTER").arg("MYID").query_async(&mut connection).await.ok()?;
        let is_same_node = node == self.tracking.node.get()?.trim_end();
        is_same_node.then(|| Subscriptions { connection, keys: HashSet::new(), ended })
    }
}
