//! The time that a token's requests have waited in the process for a connection that was behind.

use std::sync::Mutex;

use crate::util::clock::Moment;
use crate::util::mutex::lock;

/// Whether a request has had to wait, and when the latest one that did was admitted.
#[derive(Default)]
pub(crate) struct Delay(Mutex<(bool, Option<Moment>)>);

impl Delay {
    pub(crate) fn begin(&self) {
        lock(&self.0).0 = true;
    }

    /// Returns `true` if a request has had to wait or has had a late error, so that the caller is
    /// part of a backlog.
    pub(crate) fn has_begun(&self) -> bool {
        lock(&self.0).0
    }

    /// Records that no reply from now on belongs to a request that was sent before `admitted`. The
    /// time until then is not part of a lease.
    pub(crate) fn end(&self, admitted: Moment) {
        lock(&self.0).1 = Some(admitted);
    }

    pub(crate) fn ended_at(&self) -> Option<Moment> {
        lock(&self.0).1
    }

    pub(super) fn take(&self) -> Self {
        Self(Mutex::new(std::mem::take(&mut lock(&self.0))))
    }
}
