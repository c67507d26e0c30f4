//! Contention statistics for each lock mode: how many acquisitions waited, and how many came
//! through the wait queue in Redis.

use std::collections::{BTreeMap, HashSet};

use tests::history::{History, Interval, Mode};

use crate::Scale;
use crate::claims::Reservation;
use crate::contests::{Contest, Kind};
use crate::topology::Topology;
use crate::workload::process_of;

pub(crate) struct Contention {
    pub(crate) kind: Kind,
    pub(crate) acquired: usize,
    /// The number of acquisitions that waited for another process, meaning that a body of another
    /// process ended on the same key between the call and its acquisition.
    pub(crate) waited: usize,
    /// The number of acquisitions for which the sampler saw the lock reserved in Redis, which shows
    /// that they came through the wait queue.
    pub(crate) claimed: usize,
}

impl Contention {
    /// Returns the contention statistics of each lock mode that the processes competed for in this
    /// run.
    pub(crate) fn of(
        history: &History,
        reservations: &[Reservation],
        topology: Topology,
        scale: Scale,
    ) -> Vec<Self> {
        let contests = (0..scale.tasks).filter_map(|task| Contest::of_task(task, topology));
        let used: Vec<Kind> = contests.map(|contest| contest.kind).collect();
        let sections = history.intervals();
        let kinds = Kind::ALL.into_iter().filter(|kind| used.contains(kind));
        kinds
            .map(|kind| Self::count(kind, &sections, reservations))
            .collect()
    }

    /// Returns the name of a required event (a wait or a claimed reservation) that never occurred
    /// in this mode, or `None` if nothing is missing. Multi-key calls rarely queue.
    pub(crate) fn missing(&self, topology: Topology) -> Option<String> {
        if self.waited == 0 {
            Some(format!("waiter ({})", self.kind.name()))
        } else if self.claimed == 0 && topology.has_queue() && self.kind != Kind::Several {
            Some(format!("claim of a reservation ({})", self.kind.name()))
        } else {
            None
        }
    }

    fn count(kind: Kind, sections: &[Interval], reservations: &[Reservation]) -> Self {
        let mut by_key = BTreeMap::<&str, Vec<&Interval>>::new();
        let mut by_token = BTreeMap::<&str, Vec<&Interval>>::new();
        for section in sections {
            if Contest::of_key(&section.key).is_some_and(|contest| contest.kind == kind) {
                by_key.entry(&section.key).or_default().push(section);
                by_token.entry(&section.token).or_default().push(section);
            }
        }
        for sections in by_key.values_mut() {
            sections.sort_by_key(|section| section.start);
        }
        let claims = reservations
            .iter()
            .filter_map(|reservation| reservation.claim(by_key.get(&*reservation.key)?));
        let claimed: HashSet<&str> = claims.map(|section| &*section.token).collect();
        for sections in by_key.values_mut() {
            sections.sort_by_key(|section| section.end);
        }
        // Count only readers for `Shared`, and only multi-key calls for `Several`. The writers and
        // single-key callers that compete with them use plain locks, so they do not exercise these
        // modes.
        by_token.retain(|_, sections| match kind {
            Kind::Shared => sections[0].mode == Mode::Shared,
            Kind::Several => sections.len() > 1,
            _ => true,
        });
        let has_waited = |section: &&Interval| has_waited(section, &by_key[&*section.key]);
        Self {
            kind,
            acquired: by_token.len(),
            waited: by_token
                .values()
                .filter(|sections| sections.iter().any(has_waited))
                .count(),
            claimed: by_token
                .keys()
                .filter(|token| claimed.contains(**token))
                .count(),
        }
    }
}

/// Returns whether the call that ran `section` waited for another process: one of that process's
/// critical sections ended between the call and the start of `section`. `others` must be sorted by
/// end time.
fn has_waited(section: &Interval, others: &[&Interval]) -> bool {
    let Some(call) = section.call else {
        return false;
    };
    let later = &others[others.partition_point(|other| other.end < call.at)..];
    let is_foreign = |other: &&Interval| process_of(&other.token) != process_of(&section.token);
    later
        .iter()
        .take_while(|other| other.end <= section.start)
        .any(is_foreign)
}
