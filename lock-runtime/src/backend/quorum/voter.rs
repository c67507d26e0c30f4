//! One server's vote on whether a lease is still held.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::acquisition::Leases;
use super::members::Members;
use crate::backend::{Backend, Check, Extended, LockTarget};
use crate::types::error::StoreError;
use crate::util::mutex::lock;

/// The recipient of one request of a broadcast. It can outlive the caller.
pub(super) struct Voter {
    pub(super) server: usize,
    pub(super) members: Arc<Members>,
    pub(super) leases: Arc<Leases>,
}

impl Voter {
    pub(super) fn backend(&self) -> &dyn Backend {
        &*self.members.get(self.server).backend
    }

    pub(super) async fn check(&self, target: &LockTarget) -> Result<Check, StoreError> {
        let mut check = self.backend().check(target).await?;
        check.held &= self.has_vote(target);
        Ok(check)
    }

    /// Extends the targets. Fails if no target has a result.
    pub(super) async fn extend_all(
        &self,
        targets: &[LockTarget],
        within: Duration,
    ) -> Result<Extended, StoreError> {
        let all: Vec<_> = targets.iter().collect();
        let mut extended = self.backend().extend_all(&all, within).await;
        for (answer, target) in extended.answers.iter_mut().zip(targets) {
            if let Ok(is_extended) = answer {
                *is_extended &= self.has_vote(target);
            }
        }
        match extended.answers.first() {
            Some(Err(error)) if extended.answers.iter().all(Result::is_err) => Err(error.clone()),
            _ => Ok(extended),
        }
    }

    /// See [`QuorumState::has_vote`](super::acquisition::QuorumState::has_vote).
    fn has_vote(&self, target: &LockTarget) -> bool {
        if !self.members.get(self.server).may_separate(target) {
            return true;
        }
        // Dropping an acquisition locks `leases`, so the guard must end first.
        let acquisition = lock(&self.leases)
            .get(&target.token)
            .and_then(Weak::upgrade);
        acquisition.is_some_and(|acquisition| acquisition.has_vote(self.server, target))
    }
}
