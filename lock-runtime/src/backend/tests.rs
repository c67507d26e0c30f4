//! Claims, leases and a failing backend for unit tests.

#[cfg(shuttle)]
pub(crate) mod schedules;

use std::future::ready;
use std::sync::{Arc, Mutex};

use tokio::time::{Instant, sleep};

use super::*;
use crate::types::call_site::CallSite;
use crate::types::error::StoreErrorKind;
use crate::types::lease::{Grant, LeaseState};
use crate::types::options::{LockOptions, Mode};
use crate::types::request::LockSpec;
use crate::types::token::Token;
use crate::types::topology::TopologyKind;
use crate::util::collections::OneOrMany;
use crate::util::mutex::lock;

pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl LockTarget {
    pub(crate) fn exclusive(key: &str, token: &str, ttl: Duration) -> Self {
        Self {
            keys: OneOrMany::from([key.into()]),
            token: token.into(),
            ttl,
            mode: Mode::Exclusive,
            fence: None,
        }
    }
}

/// Returns the spec of `lock:order:1`, measured on tokio's clock only.
pub(crate) fn spec(ttl: Duration, mode: Mode) -> LockSpec {
    let token = Token::nil();
    let target = LockTarget {
        mode,
        ..LockTarget::exclusive("lock:order:1", token.as_str(), ttl)
    };
    LockSpec {
        site: CallSite::new("order:<id>", "pay"),
        target,
        token,
        is_remote: false,
    }
}

pub(crate) fn granted_lease(ttl: Duration) -> Arc<LeaseState> {
    lease_sent_at(ttl, Instant::now())
}

/// Returns a lease that is granted now, in reply to a request that was sent at `sent`.
pub(crate) fn lease_sent_at(ttl: Duration, sent: Instant) -> Arc<LeaseState> {
    lease_of(spec(ttl, Mode::Exclusive), sent)
}

/// Like [`lease_sent_at`], for any spec.
pub(crate) fn lease_of(spec: LockSpec, sent: Instant) -> Arc<LeaseState> {
    let grant = Grant {
        sent: sent.into(),
        fence: None,
        has_duplicate: false,
    };
    Arc::new(LeaseState::new(
        spec,
        &LockOptions::default(),
        grant,
        Instant::now().into(),
    ))
}

/// A request whose reply was not seen, although it was executed.
pub(crate) struct Executed;

impl SentRequest for Executed {
    fn settle<'a>(&'a self, _: &'a LockTarget, _: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(ready(Settled::Answered))
    }
}

/// A backend that fails every request, for tests of retries.
#[derive(Default)]
pub(crate) struct Refusing {
    /// The time of each request.
    asked: Mutex<Vec<Instant>>,
    /// The longest timeout of a batch of renewals.
    within: Mutex<Duration>,
}

impl Refusing {
    pub(crate) fn within(&self) -> Duration {
        *lock(&self.within)
    }

    pub(crate) fn requests(&self) -> usize {
        lock(&self.asked).len()
    }

    /// Returns the largest number of requests within one second.
    pub(crate) fn busiest_second(&self) -> usize {
        let asked = lock(&self.asked);
        let within = |from: &Instant| {
            asked
                .iter()
                .filter(|at| (*from..*from + Duration::from_secs(1)).contains(at))
                .count()
        };
        asked.iter().map(within).max().unwrap_or(0)
    }

    async fn refuse<T>(&self) -> Result<T, StoreError> {
        lock(&self.asked).push(Instant::now());
        // Time must advance even if a caller retries without a pause.
        sleep(Duration::from_millis(1)).await;
        Err(StoreError::new(StoreErrorKind::Refused, "not now"))
    }
}

impl Backend for Refusing {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            is_remote: false,
            renews_itself: false,
            confirms_by_majority: false,
        }
    }

    fn topology(&self) -> Topology {
        Topology::new(TopologyKind::Single, Vec::new())
    }

    fn acquire<'a>(
        &'a self,
        _: &'a LockTarget,
        _: AcquireOptions<'a>,
        _: &'a InDoubt,
    ) -> StoreFuture<'a, AcquireReply> {
        Box::pin(self.refuse())
    }

    fn check<'a>(&'a self, _: &'a LockTarget) -> StoreFuture<'a, Check> {
        Box::pin(self.refuse())
    }

    fn extend_all<'a>(
        &'a self,
        targets: &'a [&'a LockTarget],
        within: Duration,
    ) -> BoxFuture<'a, Extended> {
        let mut longest = lock(&self.within);
        *longest = within.max(*longest);
        Box::pin(async move {
            let answer = self.refuse().await;
            Extended {
                answers: vec![answer; targets.len()],
                resent: false,
            }
        })
    }

    fn extend<'a>(
        &'a self,
        _: &'a LockTarget,
        _: Duration,
        _: &'a InDoubt,
    ) -> StoreFuture<'a, bool> {
        Box::pin(self.refuse())
    }

    fn release<'a>(
        &'a self,
        _: &'a LockTarget,
        _: Duration,
        _: &'a InDoubt,
    ) -> StoreFuture<'a, Released> {
        Box::pin(self.refuse())
    }

    /// Acts like a connection that closes before the reply.
    fn release_in_background(&self, _: &LockTarget, _: Duration, on_done: OnBackgroundRelease) {
        drop(on_done);
    }

    fn undo<'a>(&'a self, _: &'a LockTarget, _: Duration, _: &'a InDoubt) -> StoreFuture<'a, bool> {
        Box::pin(self.refuse())
    }

    fn read_keys<'a>(&'a self, _: &'a [Arc<str>]) -> StoreFuture<'a, Vec<InspectResult>> {
        unreachable!("no test inspects this backend")
    }

    fn search<'a>(&'a self, _: &'a str, _: usize, _: Instant) -> StoreFuture<'a, Matches> {
        unreachable!("no test inspects this backend")
    }
}
