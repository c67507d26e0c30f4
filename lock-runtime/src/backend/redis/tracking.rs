//! Server-assisted invalidation: the server pushes a message when a key that was read has changed.
//!
//! `CLIENT TRACKING` is switched on once for each connection, when the first caller has to wait on it. From then on
//! the server remembers which keys the connection reads, and pushes a message at the next change of each. Needs RESP3.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use redis::aio::{AsyncPushSender, SendError};
use redis::{PushInfo, PushKind, Value};
use tokio::sync::{OnceCell, mpsc};

use super::dial::Dial;
use super::recent::RecentReleases;
use crate::backend::BoxFuture;
use crate::backend::ticket::{News, Ticket};
use crate::util::lock;

/// The waiters of each key.
type Watchers = HashMap<Arc<str>, Vec<Watching>>;

struct Watching {
    id: u64,
    news: Arc<News>,
}

/// The watched keys of one connection.
pub(super) struct Tracking {
    /// The number of the connection: no other has it.
    connection: u64,
    watchers: Mutex<Watchers>,
    next_id: AtomicU64,
    /// Whether the server accepted `CLIENT TRACKING`; unset before it was asked.
    pub(super) accepted: OnceCell<bool>,
    /// What messages of its server begin with: the name of a node of a cluster, else nothing. Unset if that is not known.
    pub(super) node: OnceLock<String>,
    /// In a cluster: takes the keys in whose queues callers wait, for their [shard channels](super::shard).
    pub(super) queued: OnceLock<mpsc::Sender<Arc<str>>>,
}

/// How many connections there were.
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

impl Default for Tracking {
    fn default() -> Self {
        let connection = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let (watchers, next_id) = (Mutex::default(), AtomicU64::new(0));
        let (node, queued) = (OnceLock::new(), OnceLock::new());
        Self { connection, watchers, next_id, accepted: OnceCell::new(), node, queued }
    }
}

impl Tracking {
    /// Ready when the server pushes a change of one of these keys, or when no push can arrive any more. The watch
    /// begins with the call, not with the first poll. With a ticket, it is ready when that is granted the lock, and not at
    /// each change.
    pub(super) fn watch(
        self: &Arc<Self>,
        keys: &[Arc<str>],
        ticket: Option<&Arc<Ticket>>,
    ) -> BoxFuture<'static, ()> {
        let (id, news) = (self.next_id.fetch_add(1, Ordering::Relaxed), Arc::<News>::default());
        let mut watchers = self.watchers();
        for key in keys {
            watchers.entry(Arc::clone(key)).or_default().push(Watching { id, news: Arc::clone(&news) });
        }
        drop(watchers);
        if let Some(ticket) = ticket {
            ticket.asks_on(self.connection);
        }
        let watcher = Watcher { tracking: Arc::clone(self), keys: keys.to_vec(), id };
        let ticket = ticket.cloned();
        Box::pin(async move {
            match ticket {
                Some(ticket) => {
                    watcher.note_queued();
                    ticket.worth_asking(&news).await;
                }
                None => news.any().await,
            }
            drop(watcher);
        })
    }

    /// Reads a message about a queue: of a grant `TIME SINCE TOKEN`, of a lock that is left free for a moment `free TOKEN`,
    /// and of others who wait `TOKEN`. Those of other nodes are passed over.
    pub(super) fn read(&self, dial: &Dial, message: &[Value]) -> Option<()> {
        let [_, Value::BulkString(message)] = message else { return None };
        let (turns, message) = (dial.turns()?, std::str::from_utf8(message).ok()?);
        let message = message.strip_prefix(self.node.get()?.as_str())?;
        let (first, rest) = message.split_once(' ').unwrap_or((message, ""));
        match (first.parse(), rest.split_once(' ')) {
            (Ok(at), Some((since, token))) => {
                turns.note_wanted(token, since.parse().ok()?);
                turns.grant(token, at, self.connection);
            }
            _ if first == "free" => turns.note_free(rest),
            _ => turns.note_wanted(message, 0),
        }
        Some(())
    }

    fn notify(&self, key: &str) {
        self.watchers().get(key).into_iter().flatten().for_each(|watching| watching.news.notify());
    }

    /// All keys may have changed, or the connection has ended: every waiter has to ask again.
    pub(super) fn notify_all(&self) {
        self.watchers().values().flatten().for_each(|watching| watching.news.notify_urgently());
    }

    fn watchers(&self) -> MutexGuard<'_, Watchers> {
        lock(&self.watchers)
    }
}

/// Removes its waiter when dropped.
struct Watcher {
    tracking: Arc<Tracking>,
    keys: Vec<Arc<str>>,
    id: u64,
}

impl Watcher {
    fn note_queued(&self) {
        if let Some(queued) = self.tracking.queued.get() {
            // Without room, its grant comes by the ordinary channel.
            queued.try_send(Arc::clone(&self.keys[0])).ok();
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut watchers = self.tracking.watchers();
        for key in &self.keys {
            if let Some(waiters) = watchers.get_mut(key) {
                waiters.retain(|watching| watching.id != self.id);
                if waiters.is_empty() {
                    watchers.remove(key);
                }
            }
        }
    }
}

/// Receives the pushes of a connection.
pub(super) struct Pushes {
    pub(super) tracking: Arc<Tracking>,
    /// Set when the connection has ended, so that nothing more is sent on it.
    pub(super) ended: Arc<AtomicBool>,
    pub(super) dial: Arc<Dial>,
    pub(super) releases: Arc<RecentReleases>,
}

impl AsyncPushSender for Pushes {
    fn send(&self, push: PushInfo) -> Result<(), SendError> {
        match push.kind {
            PushKind::Invalidate => match push.data.first() {
                Some(Value::Array(keys)) => {
                    for key in keys {
                        if let Value::BulkString(key) = key
                            && let Ok(key) = std::str::from_utf8(key)
                        {
                            self.tracking.notify(key);
                        }
                    }
                }
                // FLUSHALL and FLUSHDB name no keys.
                _ => self.tracking.notify_all(),
            },
            PushKind::Disconnection => {
                self.ended.store(true, Ordering::Release);
                self.tracking.notify_all();
                self.releases.note_disconnection();
            }
            PushKind::Message => drop(self.tracking.read(&self.dial, &push.data)),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Unanswered;
    use crate::backend::redis::DialSettings;
    use crate::backend::tests::Refusing;
    use crate::backend::ticket::{FREE_FOR, SHORT};

    /// Promise 5: memory does not grow with the number of keys that were ever waited for.
    #[test]
    fn keys_that_are_waited_for_no_longer_are_forgotten() {
        let tracking = Arc::<Tracking>::default();
        for n in 0..1_000 {
            let key: Arc<str> = format!("lock:{n}").into();
            drop(tracking.watch(&[key], None));
        }
        assert!(tracking.watchers().is_empty());
    }

    /// Promise 10.
    #[tokio::test(start_paused = true)]
    async fn the_first_waiter_is_woken_by_the_message_that_its_lock_is_free() {
        let dial = Dial::new("redis://localhost".parse().unwrap(), DialSettings::default()).with_turns();
        let lease = Arc::<Refusing>::default().lease(SHORT);
        let ticket = dial.turns().unwrap().place(lease.claim(), &Unanswered::default());
        let releases = Arc::new(RecentReleases::new(dial.undone()));
        let pushes =
            Pushes { tracking: Arc::default(), ended: Arc::default(), dial: Arc::new(dial), releases };
        pushes.tracking.node.set(String::new()).unwrap();
        let woken = pushes.tracking.watch(&lease.claim().keys, Some(&ticket));
        let data = vec![Value::Nil, Value::BulkString(format!("free {}", ticket.token()).into_bytes())];
        assert!(pushes.send(PushInfo { kind: PushKind::Message, data }).is_ok());
        assert!(tokio::time::timeout(FREE_FOR * 2, woken).await.is_ok());
    }
}
