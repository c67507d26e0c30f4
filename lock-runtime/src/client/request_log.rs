//! How the client reports what became of each attempt.

use std::sync::Arc;

use super::connection::Connection;
use super::connection::exchange::Suspended;
use super::connection::external::ExternalRequest;
use crate::types::error::StoreError;

/// An attempt that may reach a server.
pub(crate) enum InFlight<'a> {
    /// It is ordered with the other requests on this connection.
    Owned(&'a Connection),
    External(Arc<ExternalRequest>),
}

/// The caller's record of attempts whose effect is unknown. It can outlive a call. The defaults
/// record nothing.
pub(crate) trait RequestLog: Sync {
    /// Records an attempt before it can reach a server, and returns its id. After an error it is
    /// not sent.
    fn begin(&self, _attempt: InFlight<'_>) -> Result<usize, StoreError> {
        Ok(0)
    }

    /// Removes an attempt, because its effect is known.
    fn resolve(&self, _id: usize) {}

    /// Removes all attempts on this connection.
    fn resolve_all(&self, _connection: &Connection) {}

    /// Records that an attempt got an error reply that does not show whether it was executed.
    fn note_unclear_error(&self) {}

    /// Records that an attempt stays in the log although its reply has arrived.
    fn note_reply(&self, _id: usize) {}

    /// Returns `true` if an attempt has no reply and may have been executed.
    fn has_unresolved(&self) -> bool {
        false
    }

    /// Offers the reply to an attempt whose caller has stopped waiting.
    fn suspend(&self, _attempt: Suspended) {}

    /// Returns a suspended attempt. The client waits for its reply instead of sending the command
    /// again.
    fn resume(&self) -> Option<Suspended> {
        None
    }

    /// Records that a request has to wait in the process, or that its retries must be paced.
    fn begin_delay(&self) {}

    /// Records that the request is about to be sent after its delay.
    fn end_delay(&self) {}

    /// Returns `true` after [`begin_delay`](Self::begin_delay): the caller is part of a backlog.
    fn has_been_delayed(&self) -> bool {
        false
    }
}

/// The log of commands that need no cleanup.
pub(crate) struct Unlogged;

impl RequestLog for Unlogged {}
