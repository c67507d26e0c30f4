//! A common interface to the library and to the hand-written lock that it is compared with.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{Key, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::control::Control;
use super::{Calls, Scenario};

/// The ttl of each call's lock. It is longer than `Scenario::observation`, so an orphaned key
/// cannot expire before it is counted.
const TTL: Duration = Duration::from_secs(30);
const WAIT: Duration = Duration::from_secs(2);
const READER_WAIT: Duration = Duration::from_secs(3);
const BODY: Duration = Duration::from_millis(10);
/// How long a contended call holds its lock. This is longer than the interval between two calls, so
/// that they overlap.
const CONTENDED_BODY: Duration = Duration::from_millis(40);

#[derive(Clone)]
pub(super) enum Client {
    Control(Control),
    Library(LockManager),
}

/// A lease that is renewed in the background.
pub(super) enum Renewed {
    /// The renewal task, which ends when the lease is lost.
    Control(JoinHandle<()>),
    Library(LockGuard),
}

impl Client {
    /// Acquires the lock, holds it briefly and releases it. Returns whether the lock was acquired.
    pub(super) async fn call(&self, key: &str, scenario: &Scenario) -> bool {
        let calls = scenario.calls;
        let mut keys = vec![key.to_owned()];
        keys.extend(scenario.has_two_keys.then(|| format!("{key}:second")));
        let (wait, body) = match calls {
            Calls::Plain => (Duration::ZERO, BODY),
            Calls::Waiting => (WAIT, BODY),
            Calls::Contended => (WAIT, CONTENDED_BODY),
            Calls::Reading => (READER_WAIT, BODY),
        };
        match self {
            Self::Control(control) => {
                let claims = join_all(keys.iter().map(|key| control.acquire(key, TTL, wait))).await;
                let is_granted = claims.iter().all(Option::is_some);
                if is_granted {
                    sleep(body).await;
                }
                join_all(claims.iter().flatten().map(|claim| control.release(claim))).await;
                is_granted
            }
            Self::Library(locks) => {
                let request = locks.lock_all(keys.into_iter().map(Key::verbatim), TTL);
                let request = if calls == Calls::Reading {
                    request.shared()
                } else {
                    request
                };
                let request = if wait.is_zero() {
                    request
                } else {
                    request.wait(wait)
                };
                let Ok(guard) = request.acquire(OnDrop::Release).await else {
                    return false;
                };
                sleep(body).await;
                guard.release().await;
                true
            }
        }
    }

    pub(super) async fn hold(&self, key: &str, ttl: Duration) -> Option<Renewed> {
        match self {
            Self::Control(control) => {
                let claim = control.acquire(key, ttl, Duration::ZERO).await?;
                let control = control.clone();
                Some(Renewed::Control(tokio::spawn(async move {
                    control.renew(&claim).await;
                })))
            }
            Self::Library(locks) => locks
                .lock(Key::verbatim(key), ttl)
                .renew()
                .acquire(OnDrop::Release)
                .await
                .ok()
                .map(Renewed::Library),
        }
    }
}

impl Renewed {
    /// Ends the renewal, and returns whether the lease had been lost.
    pub(super) async fn end(self) -> bool {
        match self {
            Self::Control(renewal) => {
                let is_lost = renewal.is_finished();
                renewal.abort();
                is_lost
            }
            Self::Library(guard) => {
                guard.is_lost() || guard.release().await == ReleaseOutcome::NotHeld
            }
        }
    }
}
