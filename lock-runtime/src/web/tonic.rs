//! Integration with tonic: converts a [`LockError`] into a `Status`.

use std::sync::Arc;

use ::tonic::Status;

use crate::types::error::LockError;
use crate::types::error::category::ErrorCategory;

/// Converts a lock error into the gRPC status of tonic 0.14. The manual has a conversion for
/// [older versions](crate::manual::frameworks#tonic-012-and-013).
///
/// | Error | Status |
/// |---|---|
/// | [`Busy`](crate::LockErrorKind::Busy) | `ABORTED` |
/// | `Busy`, and the work [is done](LockError::is_done) | `ALREADY_EXISTS` |
/// | `Busy` after locked work has started, or when one of several keys is retained after finished work | `FAILED_PRECONDITION` |
/// | [`Unavailable`](crate::LockErrorKind::Unavailable) before any locked function [started](LockError::held) | `UNAVAILABLE` |
/// | A blank or oversized value in a key, no keys or too many, before any locked function started | `INVALID_ARGUMENT` |
/// | any other error | `INTERNAL` |
///
/// The status is `ABORTED` or `UNAVAILABLE` exactly when the error
/// [is retryable](LockError::is_retryable).
///
/// The status message reveals nothing about the lock. The lock error is attached as its source, for
/// logging.
impl From<LockError> for Status {
    fn from(error: LockError) -> Self {
        let meaning = ErrorCategory::of(&error);
        let mut status = Self::new(meaning.grpc(), meaning.sentence());
        status.set_source(Arc::new(error));
        status
    }
}
