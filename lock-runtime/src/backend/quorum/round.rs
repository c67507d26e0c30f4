//! One round of an acquisition: requests the lock from the servers, and rolls back the grants if the round is
//! lost.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::acquisition::{Acquisition, Vote};
use super::members::{Members, Pending, Replies, spawn};
use super::tally::{any_of, count, errors, errors_differ, failure};
use crate::backend::{AcquireOptions, AcquireReply, BoxFuture, Watch};
use crate::types::error::StoreError;
use crate::types::holder::Holder;
use crate::types::util::Jitter;

/// The maximum delay after a split round.
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
/// How long the lead's rejection is trusted. After that all servers are queried, because the lead may have a
/// stale key that the others lack.
const LEAD_TRUST: Duration = Duration::from_millis(100);

/// The outcome of a round.
pub(super) enum Round {
    Won,
    Lost {
        /// Some servers granted the lock, so it is possible that nobody holds it.
        is_split: bool,
        /// Only the lead replied.
        by_lead: bool,
        /// The index of a key that is held.
        key: usize,
        watch: Watch,
    },
    /// Too few servers replied.
    Unknown(StoreError),
}

/// The details of the rejections in a round.
#[derive(Default)]
struct Rejections {
    key: Option<usize>,
    expiries: Vec<Duration>,
    holders: Vec<Holder>,
    /// The change notification of each server, with the server's index.
    changes: Vec<(usize, BoxFuture<'static, ()>)>,
}

/// Requests the lock once from all servers, starting with `lead` if there is one.
pub(super) async fn run_round(
    members: &Arc<Members>,
    acquisition: &Arc<Acquisition>,
    options: AcquireOptions<'_>,
    lead: Option<usize>,
) -> Round {
    let request = |server| {
        let server_options = AcquireOptions {
            watch: options.watch,
            names_holder: options.names_holder,
            ..AcquireOptions::default()
        };
        Arc::clone(acquisition).request_vote(server, server_options, options.dead.to_vec())
    };
    let majority = members.majority();
    let is_refused_by_lead = |replies: &Replies<Vote>| {
        let refusal = |server: usize| matches!(&replies[server], Some(Ok(reply)) if !reply.is_granted());
        lead.is_some_and(refusal) && replies.iter().flatten().count() == 1
    };
    let decided = |replies: &Replies<Vote>| {
        let grants = count(replies, Vote::is_granted);
        let (responders, errors) = (count(replies, |_| true), errors(replies).count());
        let is_lost = responders - grants + errors >= majority;
        let is_clear = !errors_differ(replies) || !members.has_unsuspected_pending(replies);
        // An error is not a rejection: the lock is only known to be held once a majority has replied.
        grants >= majority
            || is_lost && (responders >= majority || errors >= majority && is_clear)
            || is_refused_by_lead(replies)
    };
    let (mut replies, mut pending) = members.broadcast(lead, request, |_| true, decided).await;
    if count(&replies, Vote::is_granted) >= majority {
        acquisition.mark_granted();
        pending.detach();
        return Round::Won;
    }
    let by_lead = is_refused_by_lead(&replies);
    if !by_lead && count(&replies, Vote::is_granted) == 0 {
        // More replies give a better retry time. With grants, skip this so that their rollback is not
        // delayed.
        members.collect_stragglers(&mut replies, &mut pending).await;
    }
    let (responders, error) = (count(&replies, |_| true), failure(&replies));
    let grants = count(&replies, Vote::is_granted);
    let rejections = roll_back_grants(members, acquisition, replies, pending).await;
    if responders < majority && !by_lead {
        return Round::Unknown(error);
    }
    let key = rejections.key.unwrap_or(0);
    let watch = acquisition.contention(|contention| {
        if by_lead {
            contention.refused_by_lead.get_or_insert_with(Instant::now);
            return rejections.after_lead(acquisition);
        }
        contention.refused_by_lead = None;
        contention.splits = if grants > 0 { contention.splits + 1 } else { 0 };
        let pause = random_pause(members, acquisition, contention.splits);
        rejections.after_several(members.lead(&acquisition.claim.keys[0]), majority - grants, pause)
    });
    Round::Lost { is_split: grants > 0, by_lead, key, watch }
}

/// Returns the server to query first under contention, or `None` if it has been rejecting alone for too long.
pub(super) fn lead(members: &Members, acquisition: &Acquisition) -> Option<usize> {
    let is_doubtful = acquisition.contention(|contention| {
        contention.refused_by_lead.is_some_and(|since| since.elapsed() >= LEAD_TRUST)
    });
    (!is_doubtful).then(|| members.lead(&acquisition.claim.keys[0]))
}

/// Returns the delay before retrying a split round.
pub(super) fn pause(members: &Members, acquisition: &Acquisition) -> Duration {
    random_pause(members, acquisition, acquisition.contention(|contention| contention.splits))
}

/// Returns a random delay of 1 to 1.5 round trips, which doubles with each consecutive split.
fn random_pause(members: &Members, acquisition: &Acquisition, splits: u32) -> Duration {
    let round_trips = members.round_trip() * (1 << (splits.clamp(1, 8) - 1));
    let mut hasher = DefaultHasher::new();
    (&acquisition.claim.token, splits).hash(&mut hasher);
    // Jitter removes up to half of `round_trips`.
    (round_trips / 2 + Jitter::new(hasher.finish()).shorten(round_trips)).min(LONGEST_PAUSE)
}

/// Rolls back the grants of a lost round, including those that arrive later, and returns the rejections. Slow
/// rollbacks continue in the background.
async fn roll_back_grants(
    members: &Arc<Members>,
    acquisition: &Arc<Acquisition>,
    replies: Replies<Vote>,
    mut pending: Pending<Vote>,
) -> Rejections {
    let is_awaited = members.expects_more_soon(&replies);
    let in_flight = (0..replies.len()).filter(|server| replies[*server].is_none());
    let mut in_flight: Vec<_> = in_flight.map(|server| acquisition.late_request(server)).collect();
    let mut rejections = Rejections::default();
    let mut rollback: Vec<BoxFuture<'static, ()>> = Vec::new();
    for Vote { attempt, permit } in replies.into_iter().flatten().flatten() {
        match attempt {
            AcquireReply::Granted { .. } => rollback.push(Box::pin(permit.roll_back())),
            AcquireReply::Held { key, watch } => rejections.add(permit.server(), key, watch),
        }
    }
    let late = async move {
        while let Some((server, reply)) = pending.next().await {
            if let Ok(Vote { attempt: AcquireReply::Granted { .. }, permit }) = reply {
                spawn(permit.roll_back());
            }
            in_flight.retain(|request| request.server() != server);
        }
    };
    if is_awaited {
        rollback.push(Box::pin(late));
    } else {
        spawn(late);
    }
    let mut all = Box::pin(join_all(rollback));
    if timeout(members.grace_period(), all.as_mut()).await.is_err() {
        spawn(async move { drop(all.await) });
    }
    rejections
}

impl Rejections {
    fn add(&mut self, server: usize, key: usize, watch: Watch) {
        self.key.get_or_insert(key);
        self.expiries.extend(watch.expires_in);
        self.holders.extend(watch.holder.map(|holder| *holder));
        self.changes.extend(watch.changed.map(|changed| (server, changed)));
    }

    /// Returns when to retry after a rejection by the lead alone. A change of its key shows that the key was
    /// not stale, so the lead is trusted again.
    fn after_lead(mut self, acquisition: &Arc<Acquisition>) -> Watch {
        let expires_in = self.expiries.pop().map_or(LEAD_TRUST, |expiry| expiry.min(LEAD_TRUST));
        let changed = self.changes.pop().map(|(_, changed)| -> BoxFuture<'static, ()> {
            let acquisition = Arc::clone(acquisition);
            Box::pin(async move {
                changed.await;
                acquisition.contention(|contention| contention.refused_by_lead = None);
            })
        });
        Watch {
            expires_in: Some(expires_in),
            holder: self.holders.pop().map(Box::new),
            changed,
            is_queued: false,
        }
    }

    /// Returns when to retry after rejections by several servers, of which `needed` must become free.
    fn after_several(mut self, lead: usize, needed: usize, pause: Duration) -> Watch {
        self.expiries.sort_unstable();
        let expires_in = self.expiries.get(needed - 1).or(self.expiries.last()).copied();
        // The lead is queried first, so its notification triggers a retry immediately. A notification from
        // another server is delayed, to let the release reach the lead.
        let (from_lead, others): (Vec<_>, Vec<_>) =
            self.changes.into_iter().partition(|(server, _)| *server == lead);
        let changes = |of: Vec<(usize, _)>| of.into_iter().map(|(_, changed)| changed).collect();
        let from_lead = any_of(changes(from_lead), Duration::ZERO);
        let both = [from_lead, any_of(changes(others), pause)].into_iter().flatten().collect();
        let is_first = |holder: &Holder| holder.token() == self.holders[0].token();
        let is_agreed = self.holders.iter().all(is_first);
        let holder = self.holders.pop().filter(|_| is_agreed).map(Box::new);
        Watch { expires_in, holder, changed: any_of(both, Duration::ZERO), is_queued: false }
    }
}
