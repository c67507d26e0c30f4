//! Checks an abandoned lease after the work that has continued under it has ended.
//!
//! Once a re-entered call has been dropped midway, its callers send no release, which is how most
//! losses are found. This check takes its place, and leaves the keys that are still held.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;

use super::catch_panic;
use super::lease::LeaseRef;
use super::registry::Entry;
use crate::backend::{InDoubt, Released};
use crate::observe::{self, DropContext, StoppedWork};
use crate::types::lease::Loss;
use crate::util::exit::ExitDelay;

/// A check that has yet to be made. Dropping it leaves it to the background.
pub(super) struct FinalCheck(Option<Check>);

struct Check {
    lease: LeaseRef,
    /// The dropped call, unless it is not reported.
    work: Option<StoppedWork>,
    held: Duration,
    /// Makes a shutdown wait for the report.
    entry: Option<Entry>,
}

impl FinalCheck {
    pub(super) fn new(lease: &LeaseRef, work: Option<StoppedWork>, entry: Option<Entry>) -> Self {
        Self(Some(Check {
            lease: lease.clone(),
            work,
            held: lease.held_for(),
            entry,
        }))
    }

    pub(super) async fn run(mut self) {
        if let Some(check) = &self.0 {
            check.run().await;
            self.0 = None;
        }
    }
}

impl Drop for FinalCheck {
    fn drop(&mut self) {
        let Some(check) = self.0.take() else {
            return;
        };
        // The in-memory backend replies immediately, and uses the clock of the caller's runtime.
        if !check.lease.is_remote && check.run().now_or_never().is_some() {
            return;
        }
        let exit_delay = ExitDelay::new();
        Arc::clone(&check.lease.manager).spawn(async move {
            check.run().await;
            drop(check.entry);
            observe::delay_exit_until_logged(exit_delay);
        });
    }
}

impl Check {
    /// Reports a lost lock in the same way as a release, and then the keys that remain in Redis.
    /// Nothing is reported before the last `await`, so a cancelled check can be run again.
    async fn run(&self) {
        let lease = &self.lease;
        let mut kept = lease.target.keys.to_vec();
        if let Some(found) = self.find_loss(&mut kept).await {
            lease.mark_lost(Loss::Deleted);
            observe::released(lease, self.held, &Ok(found));
        }
        if let Some(work) = self.work {
            let keys = if kept.is_empty() {
                &lease.target.keys[..]
            } else {
                &kept
            };
            observe::body_cancelled(lease, keys, work, DropContext::Alone);
        }
    }

    /// Removes the lost keys from `kept`, and returns what has replaced the first of them.
    async fn find_loss(&self, kept: &mut Vec<Arc<str>>) -> Option<Released> {
        let lease = &self.lease;
        let backend = &lease.manager.backend;
        if catch_panic(backend.check(&lease.target)).await.ok()?.held {
            return None;
        }
        *kept = match kept.len() {
            1 => Vec::new(),
            _ => lease.keys_not_known_lost().await,
        };
        // The release of a lost key changes nothing, and names the other holder.
        let lost = lease.target.keys.iter().find(|key| !kept.contains(key));
        let Some(lost) = lost.map(|key| lease.for_key(key)) else {
            return Some(Released::Expired);
        };
        let in_doubt = InDoubt::default();
        let release = backend.release(&lost.target, Duration::ZERO, &in_doubt);
        Some(
            match catch_panic(release).await.map(Released::after_the_end) {
                Ok(found @ Released::HeldByOther(_)) => found,
                _ => Released::Expired,
            },
        )
    }
}
