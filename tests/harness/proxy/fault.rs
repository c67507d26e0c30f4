//! The faults that the proxy can inject.

use std::time::Duration;

/// How the proxy treats all traffic in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Forwards messages immediately.
    Pass,
    /// Forwards each message in order after this delay, even if the sender has disconnected.
    Delay(Duration),
    /// Buffers messages until another `Flow` is set or [`Proxy::release`](super::Proxy::release) is
    /// called. They are then delivered in order, even if the sender has disconnected.
    Hold,
    /// Discards messages.
    Swallow,
}

/// A fault that affects one request or its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is delivered after this delay, even if the client has disconnected.
    DelayRequest(Duration),
    /// The request is delivered when [`Proxy::release`](super::Proxy::release) is called, even if
    /// the client has disconnected.
    HoldRequest,
    /// The request never reaches the server.
    SwallowRequest,
    /// The connection is cut, and the request never reaches the server.
    CutRequest,
    /// The reply is delivered after this delay.
    DelayReply(Duration),
    /// The reply is held until [`Proxy::release`](super::Proxy::release) is called. If `release` is
    /// called between the request and the reply, the reply is not held.
    HoldReply,
    /// The server executes the request, but the reply is discarded.
    SwallowReply,
    /// The server executes the request, and the proxy cuts the connection instead of delivering the
    /// reply.
    CutReply,
    /// The server executes the request, but the client receives these bytes instead of the reply.
    /// This simulates, for example, a Redis proxy that returns a timeout error. The [`Flow`] of the
    /// replies applies to them.
    ReplaceReply(Vec<u8>),
    /// The client receives these bytes, such as `-LOADING ...\r\n`, and the request never reaches
    /// the server.
    Reply(Vec<u8>),
    /// This text is prepended to the command's first argument. For `EVAL`, that injects Lua code at
    /// the start of the script.
    PrependToScript(&'static str),
}

impl Fault {
    /// Returns a fault that replies with this error, such as
    /// `OOM command not allowed when used memory > 'maxmemory'.`
    #[must_use]
    pub fn error(text: &str) -> Self {
        Self::Reply(format!("-{text}\r\n").into_bytes())
    }
}
