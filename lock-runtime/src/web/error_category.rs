//! Classifies a [`LockError`] for remote clients and maps it to an HTTP or gRPC status.

use std::time::Duration;

use crate::types::error::{LockError, LockErrorKind};
use crate::types::holder::Holder;
use crate::types::key::KeyFault;

/// The meaning of an error to a remote client, which determines whether it may retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorCategory {
    /// Another call holds the lock, so the client may retry. Holds the remaining time of a
    /// retained key. A running holder usually releases its lock long before the lease expires.
    InProgress(Option<Duration>),
    /// The work has succeeded and its key is retained. A later retry would repeat the work.
    Done,
    /// The lock is busy, but part of the work may have been done. A retry would repeat that part.
    PartlyDone,
    /// Redis is unavailable and no work has started, so the client may retry.
    Unavailable,
    /// A value from the request cannot be part of a key, and no work has started.
    BadRequest,
    /// A usage error, a lost lease, or an outage after the work started. Part of the work may have
    /// been done, so clients and proxies must not retry automatically.
    Failed,
}

/// The `Retry-After` value in seconds when no better estimate is known.
#[cfg(any(feature = "axum", feature = "actix"))]
const DEFAULT_RETRY_AFTER: u64 = 1;

impl ErrorCategory {
    pub(crate) fn of(error: &LockError) -> Self {
        match error.kind() {
            LockErrorKind::Busy if error.is_partly_done() => Self::PartlyDone,
            LockErrorKind::Busy if error.is_done() => Self::Done,
            LockErrorKind::Busy if error.holder().is_some_and(Holder::is_kept) => {
                Self::InProgress(error.retry_after())
            }
            LockErrorKind::Busy => Self::InProgress(None),
            _ if error.held().is_some() => Self::Failed,
            LockErrorKind::Unavailable => Self::Unavailable,
            LockErrorKind::InvalidKey => match error.key_fault() {
                Some(
                    KeyFault::EmptyPlaceholder(_)
                    | KeyFault::Empty
                    | KeyFault::TooLong
                    | KeyFault::NoKeys
                    | KeyFault::TooManyKeys,
                ) => Self::BadRequest,
                _ => Self::Failed,
            },
            _ => Self::Failed,
        }
    }

    /// Returns the HTTP status code and its reason phrase.
    #[cfg(any(feature = "axum", feature = "actix"))]
    pub(crate) fn http(self) -> (u16, &'static str) {
        match self {
            Self::InProgress(_) | Self::Done | Self::PartlyDone => (409, "Conflict"),
            Self::Unavailable => (503, "Service Unavailable"),
            Self::BadRequest => (400, "Bad Request"),
            Self::Failed => (500, "Internal Server Error"),
        }
    }

    /// Returns the gRPC status code.
    #[cfg(feature = "tonic")]
    pub(crate) fn grpc(self) -> ::tonic::Code {
        match self {
            Self::InProgress(_) => ::tonic::Code::Aborted,
            Self::Done => ::tonic::Code::AlreadyExists,
            Self::PartlyDone => ::tonic::Code::FailedPrecondition,
            Self::Unavailable => ::tonic::Code::Unavailable,
            Self::BadRequest => ::tonic::Code::InvalidArgument,
            Self::Failed => ::tonic::Code::Internal,
        }
    }

    /// Returns the number of seconds after which a retry makes sense.
    #[cfg(any(feature = "axum", feature = "actix"))]
    pub(crate) fn retry_after(self) -> Option<u64> {
        match self {
            Self::InProgress(Some(left)) => {
                Some(left.as_secs() + u64::from(left.subsec_nanos() > 0))
            }
            Self::InProgress(None) | Self::Unavailable => Some(DEFAULT_RETRY_AFTER),
            Self::Done | Self::PartlyDone | Self::BadRequest | Self::Failed => None,
        }
    }

    /// Returns a message for the client that reveals nothing about the lock.
    pub(crate) fn sentence(self) -> &'static str {
        match self {
            Self::InProgress(_) => {
                "Another request for the same resource is in progress. Try again later."
            }
            Self::Done => "This operation has already been completed.",
            Self::PartlyDone => {
                "The resource is locked, and part of the operation may already have been completed."
            }
            Self::Unavailable => "The service is temporarily unavailable. Try again later.",
            Self::BadRequest => "An identifier or list in the request is empty or too long.",
            Self::Failed => "The service failed to complete the operation.",
        }
    }
}

#[cfg(all(test, any(feature = "axum", feature = "actix")))]
mod tests {
    use super::*;

    /// A client that retries after this time must not arrive before the key has expired.
    #[test]
    fn seconds_are_rounded_up() {
        for (millis, seconds) in [(0, 0), (1, 1), (1_500, 2), (2_000, 2)] {
            let left = Duration::from_millis(millis);
            assert_eq!(
                ErrorCategory::InProgress(Some(left)).retry_after(),
                Some(seconds),
                "{left:?}"
            );
        }
    }
}
