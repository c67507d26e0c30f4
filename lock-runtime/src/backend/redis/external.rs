//! A connection or pool that the application supplies.
//!
//! Its behaviour is unknown, so this module assumes the worst:
//!
//! - It may reconnect and so reorder commands. A release sent after an acquisition then proves nothing, and cleanup
//!   waits for the acquisition's own reply instead.
//! - It may resend a command whose reply was lost. Every command must be idempotent, which rules out `SET NX`. A
//!   release that finds no key may have deleted it itself, unless the type is in [`SEND_ONCE`].
//! - It may lead to a Cluster, where all keys of a pipeline must share a slot. After the first `CROSSSLOT` error,
//!   renewals use one pipeline for each hash tag.

use std::any::type_name;
use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, pending, poll_fn, ready};
use std::io;
use std::mem::replace;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::thread::panicking;
use std::time::Duration;

use futures_util::future::join_all;
use redis::aio::ConnectionLike;
use redis::{Cmd, ErrorKind, RedisError, RedisResult, ServerErrorKind, Value};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::command::{Request, pipeline};
use super::error::Failure;
use super::scripts::By;
use super::timeout::{Deadline, await_until};
use crate::backend::{BoxFuture, Claim, InDoubt, SentRequest, Settled, request_id};
use crate::types::error::{StoreError, StoreErrorKind};
use crate::types::key::hash_tag;
use crate::types::util::lock;

/// Connection types that never resend. They are named as text because most belong to crates or features that this
/// crate does not use. A missing type makes some outcomes unclear, never wrong.
const SEND_ONCE: [&str; 3] = [
    "redis::aio::multiplexed_connection::MultiplexedConnection",
    "redis::aio::connection_manager::ConnectionManager",
    "deadpool_redis::Connection",
];

pub(crate) struct External {
    connection: Box<dyn Transport>,
    may_resend: bool,
    /// The connection has rejected a pipeline with keys of several slots.
    split_by_slot: AtomicBool,
}

type ReplyFuture<T> = BoxFuture<'static, RedisResult<T>>;

trait Transport: Send + Sync {
    /// Resolves once a connection is available. The command is sent only when the inner future is polled.
    fn send(&self, cmd: Cmd) -> ReplyFuture<ReplyFuture<Value>>;
    fn send_all(&self, commands: Vec<Cmd>) -> ReplyFuture<Vec<Value>>;
}

impl<C: ConnectionLike + Clone + Send + Sync + 'static> Transport for C {
    fn send(&self, cmd: Cmd) -> ReplyFuture<ReplyFuture<Value>> {
        let mut connection = self.clone();
        let reply: ReplyFuture<Value> = Box::pin(async move { connection.req_packed_command(&cmd).await });
        Box::pin(ready(Ok(reply)))
    }

    fn send_all(&self, commands: Vec<Cmd>) -> ReplyFuture<Vec<Value>> {
        let (mut connection, pipeline) = (self.clone(), pipeline(commands));
        Box::pin(async move { connection.req_packed_commands(&pipeline, 0, pipeline.len()).await })
    }
}

/// Takes a connection from the application's pool for each request.
struct Pool<F> {
    get: F,
    /// A checkout is continuing without its caller.
    has_orphan: Arc<AtomicBool>,
}

impl<F, G, C, E> Pool<F>
where
    F: Fn() -> G,
    G: Future<Output = Result<C, E>> + Send + 'static,
    C: Send + 'static,
    E: fmt::Display,
{
    fn connection(&self) -> PoolRequest<C> {
        let connection = (self.get)();
        PoolRequest {
            connection: Box::pin(async move { connection.await.map_err(pool_error) }),
            is_over: false,
            has_orphan: Arc::clone(&self.has_orphan),
        }
    }
}

/// How long a request or checkout continues after its caller has gone.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);

/// A pending checkout.
///
/// Some pools connect only while they are polled. If connecting took longer than any caller waits, it would never
/// finish. So a dropped checkout continues in a task, and the next caller gets the connection. Only one continues at
/// a time, because each competes with real callers for the pool.
struct PoolRequest<C: Send + 'static> {
    connection: ReplyFuture<C>,
    is_over: bool,
    has_orphan: Arc<AtomicBool>,
}

impl<C: Send + 'static> Future for PoolRequest<C> {
    type Output = RedisResult<C>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = self.connection.as_mut().poll(cx);
        self.is_over = reply.is_ready();
        reply
    }
}

impl<C: Send + 'static> Drop for PoolRequest<C> {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        if self.is_over || self.has_orphan.swap(true, Ordering::AcqRel) {
            return;
        }
        let (connection, making) =
            (replace(&mut self.connection, Box::pin(pending())), OrphanGuard(Arc::clone(&self.has_orphan)));
        runtime.spawn(async move {
            let _making = making;
            drop(timeout(ABANDONED_TIMEOUT, connection).await);
        });
    }
}

/// Clears `has_orphan` when dropped.
struct OrphanGuard(Arc<AtomicBool>);

impl Drop for OrphanGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl<F, G, C, E> Transport for Pool<F>
where
    F: Fn() -> G + Send + Sync,
    G: Future<Output = Result<C, E>> + Send + 'static,
    C: ConnectionLike + Send + 'static,
    E: fmt::Display + 'static,
{
    fn send(&self, cmd: Cmd) -> ReplyFuture<ReplyFuture<Value>> {
        let connection = self.connection();
        Box::pin(async move {
            let mut connection = connection.await?;
            let reply: ReplyFuture<Value> =
                Box::pin(async move { connection.req_packed_command(&cmd).await });
            Ok(reply)
        })
    }

    fn send_all(&self, commands: Vec<Cmd>) -> ReplyFuture<Vec<Value>> {
        let (connection, pipeline) = (self.connection(), pipeline(commands));
        Box::pin(async move {
            let mut connection = connection.await?;
            connection.req_packed_commands(&pipeline, 0, pipeline.len()).await
        })
    }
}

fn pool_error(error: impl fmt::Display) -> RedisError {
    io::Error::new(io::ErrorKind::NotConnected, format!("the pool did not provide a connection: {error}"))
        .into()
}

impl External {
    pub(crate) fn new<C: ConnectionLike + Clone + Send + Sync + 'static>(connection: C) -> Self {
        Self::of::<C>(Box::new(connection))
    }

    pub(crate) fn pool<G, C, E>(get: impl Fn() -> G + Send + Sync + 'static) -> Self
    where
        G: Future<Output = Result<C, E>> + Send + 'static,
        C: ConnectionLike + Send + 'static,
        E: fmt::Display + 'static,
    {
        Self::of::<C>(Box::new(Pool { get, has_orphan: Arc::default() }))
    }

    /// `C` is the type that sends the commands.
    fn of<C>(connection: Box<dyn Transport>) -> Self {
        let may_resend = !SEND_ONCE.contains(&type_name::<C>());
        Self { connection, may_resend, split_by_slot: AtomicBool::new(false) }
    }

    pub(crate) fn may_resend(&self) -> bool {
        self.may_resend
    }

    /// Sends a command. Returns its result and its [`request_id`] in `in_doubt`, or an error if it was not sent.
    pub(crate) async fn request(
        &self,
        cmd: Cmd,
        in_doubt: &InDoubt,
    ) -> Result<(Result<Value, Failure>, usize), Failure> {
        let request = self.send(cmd).await?;
        in_doubt.sent(Arc::<ExternalRequest>::clone(&request))?;
        let reply = request.reply().await.and_then(Value::extract_error);
        Ok((reply.map_err(Failure::from), request_id(&request)))
    }

    /// Renews the claims in one pipeline. Returns `None` on a timeout.
    pub(crate) async fn renew(
        &self,
        claims: &[&Claim],
        deadline: Deadline,
    ) -> Option<Vec<RedisResult<Value>>> {
        let send = |by| {
            let commands = claims.iter().map(|claim| Request::renew(claim).command(by)).collect();
            let left = deadline.at().saturating_duration_since(Instant::now());
            self.send_all(claims, commands, Instant::now() + left * 3 / 4)
        };
        let renew = async {
            let replies = send(By::Hash).await;
            let lacks_script =
                replies.iter().any(|reply| matches!(reply, Err(error) if error.code() == Some("NOSCRIPT")));
            if lacks_script { send(By::Text).await } else { replies }
        };
        await_until(deadline.at(), pin!(renew)).await
    }

    /// Obtains a connection for the command. Nothing is sent if this future is dropped.
    async fn send(&self, cmd: Cmd) -> Result<Arc<ExternalRequest>, StoreError> {
        let reply = self.connection.send(cmd).await.map_err(|error| {
            StoreError::new(StoreErrorKind::Connection, error.to_string()).because(&error)
        })?;
        Ok(ExternalRequest::new(reply, self.may_resend))
    }

    /// Sends one command for each claim. If the pipeline has to be split by slot, each part ends at `give_up`, so
    /// that an unresponsive node does not discard the replies of the others.
    async fn send_all(
        &self,
        claims: &[&Claim],
        commands: Vec<Cmd>,
        give_up: Instant,
    ) -> Vec<Result<Value, RedisError>> {
        let count = commands.len();
        if !self.split_by_slot.load(Ordering::Acquire) {
            match self.connection.send_all(commands.clone()).await {
                Err(error) if error.kind() == ErrorKind::Server(ServerErrorKind::CrossSlot) && count > 1 => {
                    self.split_by_slot.store(true, Ordering::Release);
                }
                replies => return per_command(replies, count),
            }
        }
        // Keys with the same hash tag share a slot. Different tags get separate pipelines even if they share one too.
        let mut groups: BTreeMap<&str, (Vec<usize>, Vec<Cmd>)> = BTreeMap::new();
        for (index, (claim, command)) in claims.iter().zip(commands).enumerate() {
            let key = &*claim.keys[0];
            let (indices, commands) = groups.entry(hash_tag(key).unwrap_or(key)).or_default();
            indices.push(index);
            commands.push(command);
        }
        let sent = groups.into_values().map(|(indices, commands)| {
            let (count, replies) = (commands.len(), self.connection.send_all(commands));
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

/// A command that was handed to the connection.
///
/// It keeps running if its caller is cancelled: only the reply proves that it can no longer be executed, and frees a
/// pooled connection.
pub(crate) struct ExternalRequest {
    may_resend: bool,
    progress: Mutex<Progress>,
    has_ended: Notify,
}

enum Progress {
    Waiting(ReplyFuture<Value>),
    /// A task is waiting for the reply.
    Spawned,
    Ended(Settled),
}

/// An error reply also needs cleanup, because a script may have failed halfway.
fn settled_by(reply: &RedisResult<Value>) -> Settled {
    match reply {
        Err(error) if error.code().is_none() => Settled::ConnectionEnded,
        _ => Settled::Answered,
    }
}

impl ExternalRequest {
    fn new(reply: ReplyFuture<Value>, may_resend: bool) -> Arc<Self> {
        Arc::new(Self {
            may_resend,
            progress: Mutex::new(Progress::Waiting(reply)),
            has_ended: Notify::new(),
        })
    }

    /// Waits for the reply. If this future is dropped, a task takes over.
    pub(crate) async fn reply(self: &Arc<Self>) -> RedisResult<Value> {
        let _caller = CallerGuard(self);
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&self, cx: &mut Context<'_>) -> Poll<RedisResult<Value>> {
        let mut progress = lock(&self.progress);
        let Progress::Waiting(reply) = &mut *progress else { return Poll::Pending };
        let reply = Pin::new(reply).poll(cx);
        if let Poll::Ready(reply) = &reply {
            *progress = Progress::Ended(settled_by(reply));
        }
        reply
    }

    fn end(&self, settled: Settled) {
        *lock(&self.progress) = Progress::Ended(settled);
        self.has_ended.notify_waiters();
    }
}

/// Moves an unfinished request to a task when its caller is cancelled.
struct CallerGuard<'a>(&'a Arc<ExternalRequest>);

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        // Without a runtime, or after the connection has panicked, cleanup polls the request instead.
        let Some(runtime) = Handle::try_current().ok().filter(|_| !panicking()) else { return };
        let mut progress = lock(&self.0.progress);
        match replace(&mut *progress, Progress::Spawned) {
            Progress::Waiting(reply) => {
                drop(progress);
                let alone = SpawnGuard(Arc::clone(self.0));
                runtime.spawn(async move {
                    let reply = timeout(ABANDONED_TIMEOUT, reply).await;
                    alone.0.end(reply.map_or(Settled::ConnectionEnded, |reply| settled_by(&reply)));
                });
            }
            other => *progress = other,
        }
    }
}

/// Reports a closed connection if the task is dropped with its runtime.
struct SpawnGuard(Arc<ExternalRequest>);

impl Drop for SpawnGuard {
    fn drop(&mut self) {
        if matches!(*lock(&self.0.progress), Progress::Spawned) {
            self.0.end(Settled::ConnectionEnded);
        }
    }
}

impl SentRequest for ExternalRequest {
    fn settle<'a>(&'a self, _: &'a Claim, _: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(async move {
            loop {
                let ended = self.has_ended.notified();
                let is_waiting = match &*lock(&self.progress) {
                    Progress::Ended(settled) => return *settled,
                    Progress::Waiting(_) => true,
                    Progress::Spawned => false,
                };
                if is_waiting {
                    return settled_by(&poll_fn(|cx| self.poll(cx)).await);
                }
                ended.await;
            }
        })
    }

    fn may_be_resent(&self) -> bool {
        self.may_resend && !matches!(*lock(&self.progress), Progress::Ended(Settled::Answered))
    }
}

/// Returns exactly `count` results. If the pipeline failed, each one is its error.
fn per_command(replies: RedisResult<Vec<Value>>, count: usize) -> Vec<RedisResult<Value>> {
    let mut replies = match replies {
        Ok(values) => values.into_iter().map(Value::extract_error).collect(),
        Err(error) => vec![Err(error); count],
    };
    replies.resize_with(count, || Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
    replies
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use redis::{Pipeline, RedisFuture};
    use tokio::time::sleep;

    use super::*;
    use crate::backend::redis::tests::{claim, error};

    const SECOND: Duration = Duration::from_secs(1);

    /// Replies to a command after one second. Rejects every pipeline and records its size.
    #[derive(Clone, Default)]
    struct Unknown {
        refusal: &'static str,
        pipelines: Arc<Mutex<Vec<usize>>>,
    }

    impl ConnectionLike for Unknown {
        fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
            Box::pin(sleep(SECOND).map(|()| Ok(Value::Okay)))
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

    fn abandoned(external: &External) -> Arc<dyn SentRequest> {
        let unanswered = InDoubt::default();
        assert!(external.request(redis::cmd("SET"), &unanswered).now_or_never().is_none());
        unanswered.requests().remove(0)
    }

    #[test]
    fn error_reply_settles_a_request_but_a_disconnect_does_not() {
        let refused = redis::make_extension_error("OOM".to_owned(), None);
        let ended = RedisError::from(std::io::Error::from(std::io::ErrorKind::BrokenPipe));
        assert_eq!(settled_by(&Err(refused)), Settled::Answered);
        assert_eq!(settled_by(&Ok(Value::Nil)), Settled::Answered);
        assert_eq!(settled_by(&Err(ended)), Settled::ConnectionEnded);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_request_continues_until_its_reply() {
        let external = External::new(Unknown::default());
        let request = abandoned(&external);
        assert!(external.may_resend() && request.may_be_resent());
        sleep(2 * SECOND).await;
        assert!(!request.may_be_resent());
        assert_eq!(request.settle(&claim("a"), Duration::ZERO).now_or_never(), Some(Settled::Answered));
    }

    #[test]
    fn cleanup_polls_a_request_dropped_outside_a_runtime() {
        let (answer, answered) = tokio::sync::oneshot::channel::<Value>();
        let request = ExternalRequest::new(Box::pin(async { Ok(answered.await.unwrap()) }), false);
        assert!(request.reply().now_or_never().is_none());
        assert_eq!(request.settle(&claim("a"), Duration::ZERO).now_or_never(), None);
        answer.send(Value::Nil).unwrap();
        assert_eq!(request.settle(&claim("a"), Duration::ZERO).now_or_never(), Some(Settled::Answered));
    }

    #[test]
    fn cancelled_request_ends_with_its_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let request = runtime.block_on(async { abandoned(&External::new(Unknown::default())) });
        drop(runtime);
        assert_eq!(
            request.settle(&claim("a"), Duration::ZERO).now_or_never(),
            Some(Settled::ConnectionEnded)
        );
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
                assert!(external.send(redis::cmd("SET")).now_or_never().is_none());
            }
            sleep(2 * SECOND).await;
            assert_eq!(made.try_iter().count(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pipelines_are_split_only_after_crossslot() {
        let claims = [&claim("a"), &claim("b")];
        for (refusal, counts, sent) in [
            ("CROSSSLOT several slots", [2, 2], vec![2, 1, 1, 1, 1]),
            ("CROSSSLOT several slots", [1, 2], vec![1, 2, 1, 1]),
            ("LOADING not yet", [2, 2], vec![2, 2]),
        ] {
            let connection = Unknown { refusal, ..Unknown::default() };
            let external = External::new(connection.clone());
            for count in counts {
                external
                    .send_all(&claims[..count], vec![redis::cmd("EVAL"); count], Instant::now() + SECOND)
                    .await;
            }
            assert_eq!(*lock(&connection.pipelines), sent, "{refusal}, {counts:?}");
        }
    }
}
