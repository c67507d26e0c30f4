//! The request loop: the only code that retries, redirects, hedges and times out a command.
//!
//! # Algorithm
//!
//! [`Client::execute`] picks a connection, sends the command and waits. It sends the command again in four cases:
//!
//! - **The connection closed.** Idle connections are closed routinely, so the first failure is retried. A second is an error.
//! - **The server does not know the script.** The command is repeated with the script's text. So is a release whose
//!   [native command](super::native) is rejected.
//! - **An error reply points elsewhere** (`MOVED`, `READONLY`, …). The [`Router`] decides where to retry, and when.
//! - **The connection has stalled**: it has replied to nothing for a while. The same loop then runs a second time on a new
//!   connection (a *hedged* request), and the first reply wins. Abandoning the first connection would fail slow servers.
//!
//! # Invariants
//!
//! - One deadline covers all attempts.
//! - An attempt whose reply was lost may have been executed. Later attempts therefore use an idempotent form
//!   ([`Request::for_resend`]), and the reply is marked [`maybe_duplicate`](Reply::maybe_duplicate).
//! - Every attempt stays in [`InDoubt`] until its own reply arrives, so cleanup also covers the loser of a hedge.
//! - An external connection is never retried after a failure or hedged, because it may resend by itself.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use redis::{Cmd, RedisError, Value};
use tokio::time::{Instant, sleep};

use super::command::{By, Request};
use super::connection::Connection;
use super::error::{self, Failure};
use super::native::NativeDelete;
use super::pipeline::Framing;
use super::replicas::Lane;
use super::router::slots::Slot;
use super::router::{Retry, Route, Router};
use super::timeout::{Deadline, Waited, await_or_stall, await_until};
use super::tracking::Changes;
use crate::backend::{BoxFuture, InDoubt};
use crate::types::error::{StoreError, StoreErrorKind};

/// Executes commands on the servers of one router.
pub(crate) struct Client {
    pub(crate) router: Router,
    pub(crate) response_timeout: Duration,
}

/// A successful reply.
pub(crate) struct Reply {
    pub(crate) value: Value,
    /// Another attempt of this request got no reply, and may have been executed too.
    pub(crate) maybe_duplicate: bool,
    /// Signals the next change of a watched key.
    pub(crate) changed: Option<Changes>,
    /// The connection that delivered the reply.
    pub(crate) connection: Connection,
}

#[derive(Clone, Copy)]
enum Command<'a> {
    Lock(Request<'a>),
    /// A read-only command without keys.
    Query(&'a Cmd),
}

/// The state that one request carries from attempt to attempt.
#[derive(Clone, Copy)]
struct Call<'a> {
    command: Command<'a>,
    by: By,
    in_doubt: &'a InDoubt,
    watched: &'a [Arc<str>],
    deadline: Deadline,
    is_resent: bool,
    /// Set if this call is the hedge of another one.
    hedge: Option<&'a Hedge<'a>>,
}

struct Hedge<'a> {
    stalled: &'a Connection,
    is_sent: AtomicBool,
}

/// The outcome of a race between an attempt and its hedge.
enum Race {
    /// The original attempt won. The request loop continues with its result.
    Original(Result<Value, Failure>),
    /// The request ends with this result.
    Final(Result<Reply, Failure>),
}

impl<'a> Call<'a> {
    fn new(command: Command<'a>, in_doubt: &'a InDoubt, watched: &'a [Arc<str>], deadline: Deadline) -> Self {
        Self { command, by: By::Hash, in_doubt, watched, deadline, is_resent: false, hedge: None }
    }

    fn request(&self) -> Option<Request<'a>> {
        match self.command {
            Command::Lock(request) => Some(request),
            Command::Query(_) => None,
        }
    }

    /// Returns the native command to use. Only a first attempt tries one.
    fn native(&self, connection: &Connection) -> Option<NativeDelete> {
        self.request().filter(|_| self.by == By::Hash)?.native_command(connection)
    }

    fn encode(&self, connection: &Connection, native: Option<NativeDelete>) -> Cmd {
        match (self.command, native) {
            (Command::Lock(request), Some(native)) => native.command(request.claim()),
            (Command::Lock(request), None) => request.command_for(connection, self.by),
            (Command::Query(command), _) => command.clone(),
        }
    }

    fn make_idempotent(&mut self) {
        if let Command::Lock(request) = &mut self.command {
            *request = request.for_resend();
        }
    }

    /// Prepares an attempt on a new connection, after one that got no reply.
    fn resend(&mut self) {
        self.make_idempotent();
        self.is_resent = true;
        // The text saves a round trip if the server has restarted.
        if !self.request().is_some_and(|request| request.is_costly_as_text()) {
            self.by = By::Text;
        }
    }
}

impl Client {
    /// Starts one response timeout.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::start(self.response_timeout)
    }

    /// Executes a lock command. If `watched` is not empty, the reply also signals the next change of those keys.
    pub(crate) fn execute<'a>(
        &'a self,
        request: Request<'a>,
        in_doubt: &'a InDoubt,
        watched: &'a [Arc<str>],
        deadline: Deadline,
    ) -> impl Future<Output = Result<Reply, Failure>> + 'a {
        let route = Route::to(self.router.slot(request.claim()), request.lane());
        self.run(Call::new(Command::Lock(request), in_doubt, watched, deadline), route)
    }

    /// Executes a read-only command without keys. The router must lead to a single server.
    pub(crate) async fn query(&self, command: &Cmd, deadline: Deadline) -> Result<Reply, StoreError> {
        let in_doubt = InDoubt::default();
        let call = Call::new(Command::Query(command), &in_doubt, &[], deadline);
        Ok(self.run_boxed(call, Route::to(Slot(0), Lane::Plain)).await?)
    }

    /// Erases the type of the future, which is recursive: a request may start a hedge or a topology refresh.
    fn run_boxed<'a>(&'a self, call: Call<'a>, route: Route) -> BoxFuture<'a, Result<Reply, Failure>> {
        Box::pin(self.run(call, route))
    }

    // Rare branches are boxed, so that their state does not enlarge every request's future.
    async fn run(&self, mut call: Call<'_>, mut route: Route) -> Result<Reply, Failure> {
        let (deadline, mut began, mut has_paused) = (call.deadline, Instant::now(), false);
        loop {
            let stalled = call.hedge.map(|hedge| hedge.stalled);
            let connection = self.router.connection(&route, deadline, stalled).await?;
            if let Some(hedge) = call.hedge {
                hedge.is_sent.store(true, Ordering::Release);
            }
            // A hedge is not hedged again, and the race enforces its deadline.
            let stall_at =
                if call.hedge.is_some() { deadline.at() } else { connection.stall_at(began, deadline.at()) };
            let changed = match call.watched {
                [] => None,
                keys => connection.watch(keys, stall_at).await,
            };
            let framing = Framing {
                asking: route.importing.take().is_some(),
                wait: route.lane != Lane::Plain,
                is_gated: route.lane == Lane::Replicated,
            };
            let native = call.native(&connection);
            let result = {
                let before = connection.replies();
                let mut attempt =
                    pin!(connection.send(call.encode(&connection, native), framing, call.in_doubt));
                let progress = || connection.replies() - before;
                if call.hedge.is_some() {
                    attempt.await
                } else {
                    match await_or_stall(began, stall_at, deadline.at(), progress, attempt.as_mut()).await {
                        Waited::Replied(result) => result,
                        Waited::Stalled if self.router.reconnects() => {
                            match self.race(attempt, &connection, call, &route).boxed().await {
                                Race::Original(result) => result,
                                Race::Final(result) => return result,
                            }
                        }
                        Waited::Stalled | Waited::TimedOut => return Err(deadline.error().into()),
                    }
                }
            };
            match result {
                Ok(value) => {
                    let maybe_duplicate = call.is_resent || call.in_doubt.has_requests();
                    return Ok(Reply { value, maybe_duplicate, changed, connection });
                }
                Err(Failure::Reply(error)) if error.code() == Some("NOSCRIPT") && call.by == By::Hash => {
                    call.by = By::Text;
                }
                Err(Failure::Reply(error)) if error::is_unsupported(&error) && native.is_some() => {
                    connection.native().zip(native).inspect(|(support, native)| support.reject(*native));
                    call.by = By::Text;
                }
                Err(Failure::Reply(error)) => {
                    match self.retry_after(&call, &mut route, &connection, &error) {
                        Some(Duration::ZERO) => {}
                        // A renewal pauses only once: thousands of leases must not keep polling a node that is in trouble.
                        Some(pause) if !(has_paused && route.lane == Lane::Renewal) => {
                            has_paused = true;
                            Box::pin(sleep(pause)).await;
                        }
                        _ => return Err(Failure::Reply(error)),
                    }
                }
                Err(Failure::Closed(error)) => {
                    self.on_closed(&call, &connection, &error)?;
                    call.resend();
                }
                Err(failure) => return Err(failure),
            }
            if call.in_doubt.has_requests() {
                call.make_idempotent();
            }
            began = Instant::now();
        }
    }

    /// Returns the pause before a retry, or `None` if the error reply is final.
    fn retry_after(
        &self,
        call: &Call<'_>,
        route: &mut Route,
        from: &Connection,
        error: &RedisError,
    ) -> Option<Duration> {
        if call.request().is_some_and(|request| request.has_fallback_for(error)) {
            return None;
        }
        match self.router.on_error(route, from, error) {
            Retry::After(pause) if pause.is_zero() || Instant::now() + pause < call.deadline.at() => {
                Some(pause)
            }
            _ => None,
        }
    }

    /// Handles a connection that failed without a reply. Returns an error unless the request may be retried.
    fn on_closed(
        &self,
        call: &Call<'_>,
        connection: &Connection,
        error: &RedisError,
    ) -> Result<(), StoreError> {
        connection.close();
        self.router.on_disconnect();
        // An external connection may have a timeout of its own.
        if !self.router.reconnects() && error.is_timeout() {
            return Err(call.deadline.error());
        }
        let error = error::failed(error);
        // A peer that speaks another protocol would do so again.
        if call.is_resent || error.kind() == StoreErrorKind::Nonsense || !self.router.reconnects() {
            return Err(error);
        }
        Ok(())
    }

    /// Races an attempt on a stalled connection against a hedge on a new one. Closes the stalled connection if it loses.
    async fn race<F>(
        &self,
        original: Pin<&mut F>,
        stalled: &Connection,
        call: Call<'_>,
        route: &Route,
    ) -> Race
    where
        F: Future<Output = Result<Value, Failure>>,
    {
        // If this runtime was blocked for most of the timeout, the server has not had time to reply yet.
        let deadline = call.deadline.extended_to(Instant::now() + call.deadline.timeout() / 3);
        let hedge = Hedge { stalled, is_sent: AtomicBool::new(false) };
        let mut second = Call { deadline, hedge: Some(&hedge), ..call };
        second.resend();
        let second = self.run_boxed(second, Route::to(route.slot, route.lane));
        // The hedge may have run first: `SET NX` then fails on its own token, and a release finds nothing.
        let is_usable = |result: &Result<Value, Failure>| match (result, call.request()) {
            (Ok(value), Some(request)) => {
                !(hedge.is_sent.load(Ordering::Acquire) && request.may_result_from_duplicate(value))
            }
            (result, _) => !matches!(result, Err(Failure::Closed(_))),
        };
        let race = async {
            match select(original, second).await {
                Either::Left((Err(Failure::Closed(_)), second)) => {
                    stalled.close();
                    Race::Final(second.await)
                }
                Either::Left((result, second)) => {
                    stalled.note_slow();
                    if is_usable(&result) { Race::Original(result) } else { Race::Final(second.await) }
                }
                // The hedge got no reply, but the original attempt still can.
                Either::Right((Err(failure @ Failure::Store(_)), original)) => {
                    let result = original.await;
                    if is_usable(&result) { Race::Original(result) } else { Race::Final(Err(failure)) }
                }
                Either::Right((result, _)) => {
                    stalled.close();
                    Race::Final(result)
                }
            }
        };
        await_until(deadline.at(), pin!(race)).await.unwrap_or_else(|| {
            stalled.close();
            Race::Final(Err(call.deadline.error().into()))
        })
    }
}

#[cfg(test)]
mod tests;
