//! A connection or pool that the application supplies.
//!
//! Its behaviour is unknown, so this module assumes the worst:
//!
//! - It may reconnect and so reorder commands. An undo sent after a command then proves nothing, so
//!   the caller has to wait for the command's own reply.
//! - It may resend a command whose reply was lost, unless its type is in [`SEND_ONCE`]. So every
//!   command must be idempotent.
//! - It may lead to a Cluster, where all keys of a pipeline must share a slot. After the first
//!   `CROSSSLOT` error, each hash tag gets a pipeline of its own.
//!
//! A request runs in its caller's task. A task for each request would free the connection of a call
//! that is not polled, but would lose the task-locals that select a pool.

use std::any::{TypeId, type_name};
use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::{BoxFuture, join_all};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::{Cmd, ErrorKind, Pipeline, RedisError, RedisResult, ServerErrorKind, Value};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::client::error::Failure;
use crate::client::request_log::{InFlight, RequestLog};
use crate::types::error::{StoreError, StoreErrorKind};
use crate::types::key::hash_tag;

/// Connection types that never resend. They are named as text because most belong to crates or
/// features that this crate does not use. A missing type makes some outcomes unclear, never wrong.
const SEND_ONCE: [&str; 3] = [
    "redis::aio::multiplexed_connection::MultiplexedConnection",
    "redis::aio::connection_manager::ConnectionManager",
    "deadpool_redis::Connection",
];

/// How long a request or checkout continues after its caller has gone.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);

type AnyConnection = Box<dyn ConnectionLike + Send>;

pub(crate) struct External {
    /// Provides the connection for one request.
    get: Box<dyn Fn() -> BoxFuture<'static, RedisResult<AnyConnection>> + Send + Sync>,
    /// Has one permit, for the checkout that continues without its caller.
    abandoned_checkouts: Arc<Semaphore>,
    may_resend: bool,
    never_reconnects: bool,
    /// The connection has rejected a pipeline with keys of several slots.
    split_by_slot: AtomicBool,
}

fn pool_error(error: impl fmt::Display) -> RedisError {
    io::Error::new(
        io::ErrorKind::NotConnected,
        format!("the pool did not provide a connection: {error}"),
    )
    .into()
}

impl External {
    pub(crate) fn new<C: ConnectionLike + Clone + Send + Sync + 'static>(connection: C) -> Self {
        Self {
            never_reconnects: TypeId::of::<C>() == TypeId::of::<MultiplexedConnection>(),
            ..Self::pool(move || ready(Ok::<_, !>(connection.clone())))
        }
    }

    pub(crate) fn pool<G, C, E>(get: impl Fn() -> G + Send + Sync + 'static) -> Self
    where
        G: Future<Output = Result<C, E>> + Send + 'static,
        C: ConnectionLike + Send + 'static,
        E: fmt::Display + 'static,
    {
        let get = move || -> BoxFuture<'static, _> {
            let connection = get();
            Box::pin(
                async move { Ok(Box::new(connection.await.map_err(pool_error)?) as AnyConnection) },
            )
        };
        Self {
            get: Box::new(get),
            abandoned_checkouts: Arc::new(Semaphore::new(1)),
            may_resend: !SEND_ONCE.contains(&type_name::<C>()),
            never_reconnects: false,
            split_by_slot: AtomicBool::new(false),
        }
    }

    pub(crate) fn may_resend(&self) -> bool {
        self.may_resend
    }

    pub(crate) fn never_reconnects(&self) -> bool {
        self.never_reconnects
    }

    /// Obtains a connection and logs a command. Returns the future that sends it, and its id in the
    /// log.
    ///
    /// A command that was sent continues if that future is dropped: only its reply proves that it
    /// can no longer be executed, and frees a pooled connection.
    pub(crate) async fn start(
        &self,
        cmd: Cmd,
        log: &dyn RequestLog,
    ) -> Result<(BoxFuture<'static, Result<Value, Failure>>, usize), Failure> {
        let mut connection = self.checkout().await.map_err(|error| {
            StoreError::new(StoreErrorKind::Connection, error.to_string()).because(&error)
        })?;
        let (answered, is_answered) = watch::channel(false);
        let request = Arc::new(ExternalRequest {
            may_resend: self.may_resend,
            is_answered,
        });
        let id = log.begin(InFlight::External(request))?;
        let send = async move {
            let reply = connection.req_packed_command(&cmd).await;
            answered.send_replace(
                reply
                    .as_ref()
                    .err()
                    .is_none_or(|error| error.code().is_some()),
            );
            Ok(reply.and_then(Value::extract_error)?)
        };
        Ok((
            Box::pin(Detaching {
                work: Some(Box::pin(send)),
                limit: None,
            }),
            id,
        ))
    }

    /// Obtains a connection.
    ///
    /// Some pools connect only while they are polled. If connecting took longer than any caller
    /// waits, it would never finish. So a cancelled checkout continues, and the next caller gets
    /// the connection. Only one continues at a time, because each competes with real callers for
    /// the pool.
    fn checkout(&self) -> Detaching<'_, RedisResult<AnyConnection>> {
        Detaching {
            work: Some((self.get)()),
            limit: Some(&self.abandoned_checkouts),
        }
    }

    async fn send_pipeline(&self, commands: Vec<Cmd>) -> RedisResult<Vec<Value>> {
        let mut pipeline = Pipeline::with_capacity(commands.len());
        for command in commands {
            pipeline.add_command(command);
        }
        self.checkout()
            .await?
            .req_packed_commands(&pipeline, 0, pipeline.len())
            .await
    }

    /// Sends one command for each key. If the pipeline has to be split by slot, each part ends at
    /// `give_up`, so that an unresponsive node does not discard the replies of the others.
    pub(crate) async fn send_all(
        &self,
        keys: &[&str],
        commands: Vec<Cmd>,
        give_up: Instant,
    ) -> Vec<Result<Value, RedisError>> {
        let count = commands.len();
        if !self.split_by_slot.load(Ordering::Acquire) {
            match self.send_pipeline(commands.clone()).await {
                Err(error)
                    if error.kind() == ErrorKind::Server(ServerErrorKind::CrossSlot)
                        && count > 1 =>
                {
                    self.split_by_slot.store(true, Ordering::Release);
                }
                replies => return per_command(replies, count),
            }
        }
        // Keys with the same hash tag share a slot. Different tags get separate pipelines even if
        // they share one too.
        let mut groups: BTreeMap<&str, (Vec<usize>, Vec<Cmd>)> = BTreeMap::new();
        for (index, (&key, command)) in keys.iter().zip(commands).enumerate() {
            let (indices, commands) = groups.entry(hash_tag(key).unwrap_or(key)).or_default();
            indices.push(index);
            commands.push(command);
        }
        let sent = groups.into_values().map(|(indices, commands)| {
            let count = commands.len();
            let replies = self.send_pipeline(commands);
            async move {
                let late = |_| Err(io::Error::from(io::ErrorKind::TimedOut).into());
                let replies = timeout_at(give_up, replies).await.unwrap_or_else(late);
                indices.into_iter().zip(per_command(replies, count))
            }
        });
        let mut replies: Vec<_> = join_all(sent).await.into_iter().flatten().collect();
        replies.sort_unstable_by_key(|(index, _)| *index);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }
}

/// A future that continues in a task if it is dropped inside a runtime.
///
/// Until then its caller polls it, so that the application's connection runs in the caller's task
/// and tracing span.
struct Detaching<'a, T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    /// If there is a limit, the task needs one of its permits.
    limit: Option<&'a Arc<Semaphore>>,
}

impl<T: Send + 'static> Future for Detaching<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Taken out, so that work that has panicked is not continued.
        let Some(mut work) = self.work.take() else {
            return Poll::Pending;
        };
        let output = work.as_mut().poll(cx);
        self.work = output.is_pending().then_some(work);
        output
    }
}

impl<T: Send + 'static> Drop for Detaching<'_, T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take()
            && let Ok(runtime) = Handle::try_current()
            && let Ok(permit) = self
                .limit
                .map(|limit| Arc::clone(limit).try_acquire_owned())
                .transpose()
        {
            runtime.spawn(async move {
                let _permit = permit;
                drop(timeout(ABANDONED_TIMEOUT, work).await);
            });
        }
    }
}

/// A command that was handed to the connection.
pub(crate) struct ExternalRequest {
    may_resend: bool,
    /// Set by any reply, including an error reply. The channel closes without it if the connection
    /// fails or the command is dropped.
    is_answered: watch::Receiver<bool>,
}

impl ExternalRequest {
    /// Waits until the command has ended. Returns `false` if it has no reply, and so may still
    /// reach the server.
    pub(crate) async fn has_reply(&self) -> bool {
        self.is_answered
            .clone()
            .wait_for(|is_answered| *is_answered)
            .await
            .is_ok()
    }

    /// Returns `true` if the connection may have resent the command, and may resend it again.
    pub(crate) fn may_be_resent(&self) -> bool {
        self.may_resend && !*self.is_answered.borrow()
    }
}

/// Returns exactly `count` results. If the pipeline failed, each one is its error.
fn per_command(replies: RedisResult<Vec<Value>>, count: usize) -> Vec<RedisResult<Value>> {
    let mut replies = match replies {
        Ok(values) => values.into_iter().map(Value::extract_error).collect(),
        Err(error) => vec![Err(error); count],
    };
    replies.resize_with(count, || {
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    });
    replies
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Mutex;

    use futures_util::FutureExt as _;
    use redis::RedisFuture;
    use tokio::time::sleep;

    use super::*;
    use crate::client::tests::error;
    use crate::util::mutex::lock;

    pub(crate) const SECOND: Duration = Duration::from_secs(1);

    /// Replies to a command after one second. Rejects every pipeline and records its size.
    #[derive(Clone, Default)]
    pub(crate) struct Unknown {
        pub(crate) refusal: &'static str,
        /// The error for a command, or `None` for `OK`.
        pub(crate) failure: Option<RedisError>,
        pub(crate) pipelines: Arc<Mutex<Vec<usize>>>,
    }

    impl ConnectionLike for Unknown {
        fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
            Box::pin(sleep(SECOND).map(|()| self.failure.clone().map_or(Ok(Value::Okay), Err)))
        }

        fn req_packed_commands<'a>(
            &'a mut self,
            _: &'a Pipeline,
            _: usize,
            count: usize,
        ) -> RedisFuture<'a, Vec<Value>> {
            lock(&self.pipelines).push(count);
            Box::pin(ready(Err(error(self.refusal))))
        }

        fn get_db(&self) -> i64 {
            0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_cancelled_checkout_continues() {
        let (sender, made) = std::sync::mpsc::channel();
        let external = External::pool(move || {
            let sender = sender.clone();
            sleep(SECOND).map(move |()| sender.send(()).map(|()| Unknown::default()))
        });
        for _ in 0..2 {
            for _ in 0..3 {
                assert!(external.checkout().now_or_never().is_none());
            }
            sleep(2 * SECOND).await;
            assert_eq!(made.try_iter().count(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pipelines_are_split_only_after_crossslot() {
        let keys = ["a", "b"];
        for (refusal, counts, sent) in [
            ("CROSSSLOT several slots", [2, 2], vec![2, 1, 1, 1, 1]),
            ("CROSSSLOT several slots", [1, 2], vec![1, 2, 1, 1]),
            ("LOADING not yet", [2, 2], vec![2, 2]),
        ] {
            let connection = Unknown {
                refusal,
                ..Unknown::default()
            };
            let external = External::new(connection.clone());
            for count in counts {
                external
                    .send_all(
                        &keys[..count],
                        vec![redis::cmd("EVAL"); count],
                        Instant::now() + SECOND,
                    )
                    .await;
            }
            assert_eq!(*lock(&connection.pipelines), sent, "{refusal}, {counts:?}");
        }
    }
}
