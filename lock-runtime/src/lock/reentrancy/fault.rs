//! The causes of a `Reentrant` error.

use crate::types::error::LockError;
use crate::types::request::Request;

/// Why a nested call cannot join its caller's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReentryFault {
    Lost,
    Permit,
    Upgrade,
    MissingKeys,
    NotFenced,
    RetainsOtherKeys,
    ProlongsOtherKeys,
    PastMaxHold,
    Abandoned,
    NotPolled,
}

impl ReentryFault {
    pub(super) fn error(self, request: &Request) -> LockError {
        let why = match self {
            Self::Lost => "the caller's lease is lost",
            Self::Permit => "the caller holds only a permit",
            Self::Upgrade => "the caller holds a read lock, which cannot be upgraded",
            Self::MissingKeys => "the caller's lease has only some of this call's keys",
            Self::NotFenced => "this call is `fenced`, but the caller's lease is not",
            Self::RetainsOtherKeys => {
                "this call's `hold_after_ok` would retain the caller's other keys too"
            }
            Self::ProlongsOtherKeys => {
                "this call's `hold_at_least` would retain the caller's other keys too; make the call before or after \
                 the function that locks them"
            }
            Self::PastMaxHold => {
                "this call needs a longer lease, but the caller's `max_hold` has elapsed"
            }
            Self::Abandoned => {
                "an earlier nested call was dropped midway, and its `on_cancel` keeps the lock"
            }
            Self::NotPolled => "an earlier nested call is no longer polled",
        };
        LockError::reentrant(request.name(), why)
    }
}
