//! Finds the keys of a lost lease that still block other callers.
//!
//! A multi-key lease is lost as soon as one key is gone, and the reply that shows the loss does not
//! name that key. The other keys are left to expire if the loss stops the body, and only they are
//! reported.

use std::sync::Arc;

use futures_util::future::join_all;

use crate::lock::catch_panic;
use crate::lock::lease::LeaseRef;
use crate::observe::{self, DropContext, StoppedWork};

/// The keys that may have survived the loss. They are reported when this is dropped, so a caller
/// that leaves early cannot hide them.
pub(crate) struct SurvivingKeys {
    lease: LeaseRef,
    keys: Vec<Arc<str>>,
    work: StoppedWork,
}

impl SurvivingKeys {
    /// Returns `None` if all keys are known to be lost.
    pub(super) fn of(lease: &LeaseRef, work: StoppedWork) -> Option<Self> {
        lease.may_have_valid_keys().then(|| Self {
            lease: lease.clone(),
            keys: lease.target.keys.to_vec(),
            work,
        })
    }

    /// Reports the keys that are not known to be gone.
    pub(crate) async fn report(mut self) {
        self.keys = self.lease.keys_not_known_lost().await;
    }
}

impl LeaseRef {
    /// Checks each key separately, in one round trip.
    pub(super) async fn keys_not_known_lost(&self) -> Vec<Arc<str>> {
        let checks = self.target.keys.iter().map(|key| async move {
            let lock = self.for_key(key);
            let check = catch_panic(self.manager.backend.check(&lock.target)).await;
            check.ok().is_none_or(|it| it.held).then(|| Arc::clone(key))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }
}

impl Drop for SurvivingKeys {
    fn drop(&mut self) {
        observe::body_cancelled(&self.lease, &self.keys, self.work, DropContext::Lost);
    }
}
