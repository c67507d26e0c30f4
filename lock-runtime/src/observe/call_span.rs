//! The span of a call, from its first request to the end of its body.

use std::mem::DropGuard;
use std::sync::Arc;

use tokio::time::Instant;
use tracing::Span;
use tracing::field::Empty;

use super::contained::{guarded, try_guarded};
use super::reporter::{logs_directly, run_or_queue};
use crate::types::request::LockSpec;
use crate::types::token::Token;
use crate::util::millis::millis_floor;

/// The span of a call, which is entered while the lock is acquired. If the subscriber panics, the
/// call continues without the span. A thread that is ending does not use the span either.
#[derive(Default)]
pub(crate) struct CallSpan(Option<Box<OpenSpan>>);

/// An enabled span. It is boxed so that calls without a span have less data to move.
struct OpenSpan {
    span: Span,
    since: Instant,
    /// The token recorded in the span.
    recorded: Arc<str>,
}

impl CallSpan {
    /// Opens the span for a request. A nested call passes the token of the lease that it re-enters.
    pub(crate) fn new(spec: &LockSpec, token: &Token) -> Self {
        let span = try_guarded(|| {
            tracing::info_span!(
                target: "lock_runtime",
                "redis_lock",
                key = spec.key(),
                template = spec.site.template(),
                function = %spec.site.function(),
                token = token.as_str(),
                tag = token.tag(),
                wait_ms = Empty,
                outcome = Empty,
            )
        });
        Self::of(span, || token.shared())
    }

    /// Returns the application's current span, for a body that may continue in another task.
    pub(crate) fn current() -> Self {
        Self::of(try_guarded(Span::current), Arc::default)
    }

    fn of(span: Option<Span>, token: impl FnOnce() -> Arc<str>) -> Self {
        // With tracing's `log` feature, even a disabled span logs each step. The events already
        // cover those steps.
        let span = span.filter(|span| !span.is_disabled());
        Self(span.map(|span| {
            Box::new(OpenSpan {
                span,
                since: Instant::now(),
                recorded: token(),
            })
        }))
    }

    #[inline]
    fn usable(&self) -> Option<&OpenSpan> {
        self.0.as_deref().filter(|_| logs_directly())
    }

    /// Records the outcome of the acquisition and the time waited. `token` is the token of the
    /// granted lease, which may differ from the token of the request.
    pub(crate) fn answered(&self, outcome: &'static str, token: Option<&Token>) {
        if let Some(OpenSpan {
            span,
            since,
            recorded,
        }) = self.usable()
        {
            guarded(|| {
                span.record("wait_ms", millis_floor(since.elapsed()));
                span.record("outcome", outcome);
                if let Some(token) = token
                    .map(Token::as_str)
                    .filter(|token| **token != **recorded)
                {
                    span.record("token", token);
                }
            });
        }
    }

    pub(crate) fn until_body_ends(self) -> BodySpan {
        BodySpan(self)
    }

    /// Runs `work` inside the span. A panic in `work` propagates.
    pub(crate) fn within<T>(&self, work: impl FnOnce() -> T) -> T {
        let _exit = self.usable().map(|OpenSpan { span, .. }| {
            DropGuard::new(try_guarded(|| span.enter()), move |entered| {
                guarded(|| match entered {
                    Some(entered) => drop(entered),
                    // A subscriber layer panicked in `enter`, after the layers below it had entered
                    // the span.
                    None => {
                        span.with_subscriber(|(id, dispatch)| dispatch.exit(id));
                    }
                });
            })
        });
        work()
    }
}

/// Keeps a call's span open while its body runs.
///
/// The body runs in its caller's span. In this one, it could not record its caller's fields, and all
/// its events would carry the key.
pub(crate) struct BodySpan(CallSpan);

impl Drop for BodySpan {
    #[inline]
    fn drop(&mut self) {
        // `tracing-opentelemetry` ends a span at its last exit.
        self.0.within(|| ());
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        let span = std::mem::replace(&mut self.span, Span::none());
        run_or_queue(|| drop(span));
    }
}
