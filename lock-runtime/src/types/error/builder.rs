//! Builds [`LockError`] values for tests.

use std::panic::Location;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{
    Cause, Details, LockError, LockErrorKind, LockName, RetainedKey, StoreError, StoreErrorKind,
};
use crate::types::call_site::CallSite;
use crate::types::holder::{Holder, RETAINED, uuid};
use crate::types::key::KeyFault;
use crate::types::options::OptionFault;

impl LockError {
    /// Returns a builder for an error of the given kind, for testing an application's error
    /// handling.
    ///
    /// To make real lock calls fail in a test, use [`LockManager::faults`].
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_runtime::{LockError, LockErrorKind};
    /// use std::time::Duration;
    ///
    /// fn text(error: &LockError) -> String {
    ///     match (error.kind(), error.retry_after()) {
    ///         (LockErrorKind::Busy, Some(left)) => format!("locked for {} s", left.as_secs()),
    ///         _ => "failed".to_owned(),
    ///     }
    /// }
    ///
    /// let error = LockError::builder(LockErrorKind::Busy).retry_after(Duration::from_secs(3)).build();
    /// assert_eq!(text(&error), "locked for 3 s");
    /// let done = LockError::builder(LockErrorKind::Busy).holder("orders-7f9c", true).build();
    /// assert!(done.is_done());
    /// ```
    ///
    /// [`LockManager::faults`]: crate::LockManager::faults
    #[track_caller]
    pub fn builder(kind: LockErrorKind) -> LockErrorBuilder {
        LockErrorBuilder {
            details: Details::new(kind, None, None),
            caller: Location::caller(),
        }
    }
}

/// Builds a [`LockError`] for tests. Created by [`LockError::builder`].
///
/// Details that are not set are absent from the error.
#[must_use = "a builder does nothing until `build` is called"]
pub struct LockErrorBuilder {
    details: Details,
    caller: &'static Location<'static>,
}

impl LockErrorBuilder {
    /// Sets [`LockError::key`], which includes the manager's prefix.
    ///
    /// This also sets the template to `(by hand)` and the function to the line that created the
    /// builder.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.details.lock = Some(LockName::new(key.into(), CallSite::by_hand(self.caller)));
        self
    }

    /// Sets [`LockError::waited`].
    pub fn waited(mut self, time: Duration) -> Self {
        self.details.waited = Some(time);
        self
    }

    /// Sets [`LockError::held`].
    pub fn held(mut self, time: Duration) -> Self {
        self.details.held = Some(time);
        self
    }

    /// Sets [`LockError::retry_after`].
    pub fn retry_after(mut self, time: Duration) -> Self {
        self.details.retry_after = Some(time);
        self
    }

    /// Sets [`LockError::holder`] to a holder with this [owner](crate::LockManagerBuilder::owner),
    /// and [`LockError::is_done`] to `is_kept`.
    pub fn holder(mut self, owner: &str, is_kept: bool) -> Self {
        let id = uuid([0; 16], None, SystemTime::now());
        let value = format!("{owner}:{id}{}", if is_kept { RETAINED } else { "" });
        self.details.holder = Some(Box::new(Holder::new(value, self.details.retry_after)));
        self.details.retained = RetainedKey::of(is_kept, 1);
        self
    }

    /// Sets [`LockError::store_error`], replacing any other cause.
    pub fn store_error(mut self, kind: StoreErrorKind) -> Self {
        self.details.cause = Some(Cause::Store(StoreError::new(kind, "simulated error")));
        self
    }

    /// Sets [`LockError::key_fault`], replacing any other cause.
    pub fn key_fault(mut self, fault: KeyFault) -> Self {
        self.details.cause = Some(Cause::Key(fault.into()));
        self
    }

    /// Sets [`LockError::option_fault`], replacing any other cause.
    pub fn option_fault(mut self, fault: OptionFault) -> Self {
        self.details.cause = Some(Cause::Option(fault));
        self
    }

    /// Builds the error.
    #[must_use]
    pub fn build(self) -> LockError {
        LockError(Arc::new(self.details))
    }
}

impl std::fmt::Debug for LockErrorBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LockErrorBuilder")
            .field("kind", &self.details.kind)
            .finish_non_exhaustive()
    }
}
