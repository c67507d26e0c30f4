//! The FIFO queue of one connection, and the task that writes it.
//!
//! # Algorithm
//!
//! 1. A caller appends its command to the last batch and wakes the writer task.
//! 2. If other callers are active, the writer yields once so that their commands join the batch.
//! 3. The writer hands each batch to the connection as one pipeline, without waiting for earlier
//!    replies.
//! 4. It distributes the replies, oldest batch first and one batch at a time. The next commands of
//!    those callers are written before more callers run, so that the process and the server work at
//!    the same time.
//!
//! A lone caller bypasses the empty queue, which saves two task switches for each command.
//!
//! With `.replicas(n)`, a batch ends in one `WAIT`. That blocks the connection, so only one batch
//! is in flight at a time.
//!
//! # Invariants
//!
//! - Commands are written in the order in which they were submitted. So an undo that is queued
//!   after a command is executed after it.
//! - `ASKING` and its command are in the same batch, so no other command can come between them.
//! - No timer runs here. Deadlines belong to the
//!   [`client`](crate::backend::redis::client::execute).

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisResult, Value};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, unconstrained, yield_now};

use super::exchange::PendingReply;
use super::health::Health;
use super::replicas::Replication;
use crate::backend::redis::client::command::WriteTest;
use crate::backend::redis::client::error::{self, Failure};
use crate::types::util::lock;

/// Batches are short, so that some callers can run while the server works on the commands of
/// others.
const MAX_BATCH: usize = 24;
/// The writer yields after delivering this many replies.
const PORTION: usize = 16;
/// After this many portions, all replies are delivered at once. On a busy runtime, they would
/// otherwise pile up.
const MAX_DEFERRALS: u32 = 8;
/// Batches that end in `WAIT` are sent one at a time, so they are long.
const MAX_REPLICATED_BATCH: usize = 4096;
/// The capacity of the `redis` crate's channel to its connection task.
pub(crate) const CHANNEL_CAPACITY: usize = 1024;
/// Keeps that channel from filling up, even with a bypass after each batch. A batch that had to
/// wait for room could be overtaken by the next one.
const MAX_IN_FLIGHT: usize = CHANNEL_CAPACITY / 3;

/// The commands that accompany a command.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Framing {
    /// Sends `ASKING` first, for a Cluster node that is importing the slot.
    pub(crate) asking: bool,
    /// A write counts only if replicas acknowledge it. Ignored without `.replicas(n)`.
    pub(crate) wait: Option<WriteTest>,
    /// The replication circuit breaker may reject the command.
    pub(crate) is_gated: bool,
}

pub(crate) struct Pipeliner {
    connection: MultiplexedConnection,
    health: Arc<Health>,
    queue: Mutex<Queue>,
    /// The number of callers that are waiting for a reply.
    callers: AtomicUsize,
    pub(crate) replication: Option<Arc<Replication>>,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<WriteBatch>,
    /// The size of the previous batch, used to preallocate the next one.
    last_size: usize,
    /// Set while the writer is idle.
    writer: Option<Waker>,
    /// A command has bypassed the queue since the last batch, and has no reply.
    is_bypassed: bool,
    is_closed: bool,
}

struct WriteBatch {
    pipeline: Pipeline,
    recipients: Vec<(Recipient, Framing)>,
}

enum Recipient {
    Caller(oneshot::Sender<Result<Value, Failure>>),
    Sink(SinkHandle),
}

/// Receives the reply to a command that no caller awaits.
pub(crate) trait ReplySink: Send + Sync {
    /// The command has been handed to its connection.
    fn on_sent(&self);

    fn on_reply(&self, reply: Result<Value, Failure>);

    /// No reply can arrive any more.
    fn on_closed(&self);
}

/// Closes its sink when it is dropped.
pub(crate) struct SinkHandle(pub(crate) Arc<dyn ReplySink>);

impl Drop for SinkHandle {
    fn drop(&mut self) {
        self.0.on_closed();
    }
}

impl Recipient {
    fn deliver(self, result: Result<Value, Failure>) {
        match self {
            Self::Caller(caller) => drop(caller.send(result)),
            // A panic in the callback (in a `tracing` subscriber, for example) must not stop the
            // writer.
            Self::Sink(sink) => {
                drop(catch_unwind(AssertUnwindSafe(move || {
                    sink.0.on_reply(result);
                })));
            }
        }
    }
}

/// Counts a waiting caller until it is dropped.
pub(crate) struct CallerGuard<'a>(&'a AtomicUsize);

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pipeliner {
    pub(crate) fn new(
        connection: MultiplexedConnection,
        health: Arc<Health>,
        replication: Option<Arc<Replication>>,
    ) -> Self {
        Self {
            connection,
            health,
            queue: Mutex::default(),
            callers: AtomicUsize::new(0),
            replication,
        }
    }

    /// Starts the writer. It runs until it is aborted or the runtime shuts down.
    pub(crate) fn spawn(self: &Arc<Self>, runtime: &Handle) -> AbortHandle {
        let writer = Writer {
            pipeliner: Arc::clone(self),
            in_flight: VecDeque::new(),
            has_yielded: false,
            deferred: 0,
        };
        // Unconstrained, because tokio's budget could otherwise defer the write of a batch and
        // reorder it.
        runtime.spawn(unconstrained(writer)).abort_handle()
    }

    /// Submits a caller's command. The caller must poll the reply immediately, and keeps the guard
    /// while it waits.
    pub(crate) fn submit(
        self: &Arc<Self>,
        command: Cmd,
        framing: Framing,
    ) -> (PendingReply, CallerGuard<'_>) {
        let is_alone = self.callers.fetch_add(1, Ordering::Relaxed) == 0;
        let caller = CallerGuard(&self.callers);
        if !(is_alone && !framing.asking && self.replication.is_none() && self.start_bypass()) {
            return (self.enqueue(command, framing), caller);
        }
        let this = Arc::clone(self);
        let bypass = async move {
            // Unconstrained, so that the first poll hands the command to the connection.
            let reply = unconstrained(this.connection.clone().send_packed_command(&command)).await;
            lock(&this.queue).is_bypassed = false;
            let reply = reply.inspect_err(|_| this.health.close())?;
            this.health.note_reply();
            Ok(reply.extract_error()?)
        };
        (PendingReply::Direct(Box::pin(bypass)), caller)
    }

    fn start_bypass(&self) -> bool {
        let mut queue = lock(&self.queue);
        let may_bypass = queue.writer.is_some() && queue.batches.is_empty() && !queue.is_bypassed;
        queue.is_bypassed |= may_bypass;
        may_bypass
    }

    /// Queues a command immediately. It is written even if the returned future is dropped.
    pub(crate) fn enqueue(&self, command: Cmd, framing: Framing) -> PendingReply {
        let (sender, receiver) = oneshot::channel();
        let queue = self.push(command, Recipient::Caller(sender), framing);
        if let Some(writer) = queue.and_then(|mut queue| queue.writer.take()) {
            writer.wake();
        }
        PendingReply::Forwarded(receiver)
    }

    /// Queues a command that no caller awaits. It is written with the next command, or when this
    /// thread has nothing else to do. If `block_on` returns first, tokio discards that wake-up, and
    /// the caller must treat the connection like one whose runtime is blocked.
    ///
    /// Waking the writer now would put it into this worker's LIFO slot, where no other thread can
    /// steal it. If the caller then blocked its thread, all commands on the connection would wait.
    pub(crate) fn send_in_background(&self, command: Cmd, sink: SinkHandle) {
        let queue = self.push(command, Recipient::Sink(sink), Framing::default());
        if let Some(writer) = queue.and_then(|queue| queue.writer.clone()) {
            // The first poll of `yield_now` hands the waker to the scheduler.
            let _pending = pin!(yield_now()).poll(&mut Context::from_waker(&writer));
        }
    }

    /// Appends a command and returns the locked queue, or `None` if the writer has stopped.
    fn push(
        &self,
        command: Cmd,
        recipient: Recipient,
        framing: Framing,
    ) -> Option<MutexGuard<'_, Queue>> {
        let limit = if self.replication.is_some() {
            MAX_REPLICATED_BATCH
        } else {
            MAX_BATCH
        };
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            // Unlock first: dropping the recipient runs the caller's code.
            drop(queue);
            return None;
        }
        if queue
            .batches
            .back()
            .is_none_or(|last| last.recipients.len() >= limit)
        {
            let size = queue.last_size;
            queue.batches.push_back(WriteBatch {
                pipeline: Pipeline::with_capacity(size),
                recipients: Vec::with_capacity(size),
            });
        }
        if let Some(batch) = queue.batches.back_mut() {
            if framing.asking {
                batch.pipeline.cmd("ASKING");
            }
            batch.pipeline.add_command(command);
            batch.recipients.push((recipient, framing));
        }
        Some(queue)
    }

    fn pop(&self) -> Option<WriteBatch> {
        let mut queue = lock(&self.queue);
        let batch = queue.batches.pop_front()?;
        queue.last_size = batch.recipients.len();
        // No command may bypass this batch before it is written.
        queue.writer = None;
        // A bypass whose caller was cancelled ends here.
        queue.is_bypassed = false;
        Some(batch)
    }
}

struct Writer {
    pipeliner: Arc<Pipeliner>,
    /// Oldest first.
    in_flight: VecDeque<SentBatch>,
    has_yielded: bool,
    /// How many times in a row the writer has left replies for its next poll.
    deferred: u32,
}

struct SentBatch {
    replies: BoxFuture<'static, RedisResult<Vec<Value>>>,
    recipients: Vec<(Recipient, Framing)>,
    ends_in_wait: bool,
}

impl Writer {
    fn has_room(&self) -> bool {
        self.in_flight.len()
            < if self.pipeliner.replication.is_some() {
                1
            } else {
                MAX_IN_FLIGHT
            }
    }

    fn write(
        &mut self,
        WriteBatch {
            mut pipeline,
            recipients,
        }: WriteBatch,
        cx: &mut Context<'_>,
    ) {
        let wait = self
            .pipeliner
            .replication
            .as_ref()
            .filter(|_| recipients.iter().any(|(_, framing)| framing.wait.is_some()));
        if let Some(replication) = wait {
            pipeline.add_command(replication.command());
        }
        for (recipient, _) in &recipients {
            if let Recipient::Sink(sink) = recipient {
                sink.0.on_sent();
            }
        }
        let mut connection = self.pipeliner.connection.clone();
        let replies = Box::pin(async move {
            let only = pipeline.cmd_iter().next().filter(|_| pipeline.len() == 1);
            match only {
                // In a pipeline, the `redis` crate reports a protocol error as a disconnect, which
                // would be retried.
                Some(command) => connection
                    .send_packed_command(command)
                    .await
                    .map(|value| vec![value]),
                None => {
                    connection
                        .send_packed_commands(&pipeline, 0, pipeline.len())
                        .await
                }
            }
        });
        let mut sent = SentBatch {
            replies,
            recipients,
            ends_in_wait: wait.is_some(),
        };
        // The first poll hands the pipeline to the connection.
        match sent.replies.as_mut().poll(cx) {
            Poll::Ready(replies) => self.deliver(sent, replies),
            Poll::Pending => self.in_flight.push_back(sent),
        }
    }

    /// Delivers a portion of the replies that have arrived. Returns `true` if there may be more.
    fn deliver_some(&mut self, cx: &mut Context<'_>) -> bool {
        let mut delivered = 0;
        while let Some(oldest) = self.in_flight.front_mut() {
            if delivered >= PORTION && self.deferred < MAX_DEFERRALS {
                self.deferred += 1;
                return true;
            }
            let Poll::Ready(replies) = oldest.replies.as_mut().poll(cx) else {
                break;
            };
            if let Some(batch) = self.in_flight.pop_front() {
                delivered += batch.recipients.len();
                self.deliver(batch, replies);
            }
        }
        self.deferred = 0;
        false
    }

    fn deliver(&self, batch: SentBatch, replies: RedisResult<Vec<Value>>) {
        let mut values = match replies {
            Ok(values) => values.into_iter(),
            Err(error) => {
                // Close first, so that a caller that retries does not pick this connection again.
                self.pipeliner.health.close();
                return batch
                    .recipients
                    .into_iter()
                    .for_each(|(recipient, _)| recipient.deliver(Err(error.clone().into())));
            }
        };
        self.pipeliner.health.note_reply();
        let replication = self
            .pipeliner
            .replication
            .as_ref()
            .filter(|_| batch.ends_in_wait);
        let shortfall =
            replication.and_then(|replication| replication.note(values.next_back().as_ref()).err());
        for (recipient, framing) in batch.recipients {
            let asking = if framing.asking { values.next() } else { None };
            let Some(value) = values.next() else { return };
            recipient.deliver(match (asking, &shortfall) {
                // If `ASKING` was rejected, the redirection is only a consequence. Report the
                // cause.
                (Some(Value::ServerError(cause)), _) if error::is_moved(&value) => {
                    Err(Failure::Reply(cause.into()))
                }
                (_, Some(error)) if framing.wait.is_some_and(|has_written| has_written(&value)) => {
                    Err(error.clone().into())
                }
                _ => value.extract_error().map_err(Failure::from),
            });
        }
    }
}

impl Future for Writer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // A single caller has nobody to share a batch with, so there is no reason to yield.
        if self.has_yielded || self.pipeliner.callers.load(Ordering::Relaxed) == 1 {
            while self.has_room()
                && let Some(batch) = self.pipeliner.pop()
            {
                self.write(batch, cx);
            }
        }
        let has_more_replies = self.deliver_some(cx);
        let mut queue = lock(&self.pipeliner.queue);
        let is_empty = queue.batches.is_empty();
        queue.writer = is_empty.then(|| cx.waker().clone());
        drop(queue);
        self.has_yielded = has_more_replies || !is_empty && self.has_room();
        if self.has_yielded {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.pipeliner.health.close();
        let mut queue = lock(&self.pipeliner.queue);
        queue.is_closed = true;
        queue.writer = None;
        let unsent = std::mem::take(&mut queue.batches);
        // Unlock first: dropping a recipient runs the caller's code.
        drop(queue);
        drop(unsent);
    }
}
