//! Who looks whether the owner of the turn is overdue, while the owners change.
//!
//! That is the task of the first in the queue: it has a timer for the bound of the owner that it saw. To learn the bound of
//! the next owner it would have to be woken at every hand-over, and be called at the one after it. That costs as much as
//! the hand-over itself, and on a runtime with several threads a wake-up of another thread.
//!
//! So where the queue is long enough, the last in it is the *lookout*. It looks at short intervals as long as the owners
//! change. When one has stayed for a whole interval, it wakes the first, and is the lookout no longer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::queue::caller::PositionId;

/// The time between two looks. An owner that stays for less need not be watched.
const INTERVAL: Duration = Duration::from_millis(50);
/// In a shorter queue the last one would soon be the first.
const LONG_ENOUGH: usize = 3;

#[derive(Default)]
pub(super) struct Lookout {
    by: Option<OnLookout>,
    /// The owner has changed since the last look.
    has_changed: bool,
}

struct OnLookout {
    id: PositionId,
    /// It looks by then, if it is still polled.
    until: Instant,
    /// When it is to look again. None until it has looked once.
    next_look: Option<Instant>,
}

/// What the lookout does after a look.
pub(super) enum Looked {
    /// It looks again then.
    Again(Instant),
    /// The owner has stayed. The first has to be woken.
    Ends,
}

impl Lookout {
    /// The turn has another owner, or its owner another bound. Returns who has to be woken: the first, and the last to
    /// become the lookout.
    pub(super) fn note_change<T: Clone>(
        &mut self,
        queue: &BTreeMap<PositionId, T>,
        now: Instant,
    ) -> [Option<T>; 2] {
        self.has_changed = true;
        let looks = |by: &OnLookout| now < by.until && queue.contains_key(&by.id);
        if let Some(by) = self.by.as_ref().filter(|by| looks(by)) {
            // Until it has looked, it may have stopped: the first watches by itself.
            let first = queue.values().next().filter(|_| by.next_look.is_none());
            return [first.cloned(), None];
        }
        let last = queue.last_key_value().filter(|_| queue.len() >= LONG_ENOUGH);
        self.by = last.map(|(id, _)| OnLookout { id: *id, until: now + INTERVAL * 2, next_look: None });
        [queue.values().next().cloned(), last.map(|(_, waiter)| waiter.clone())]
    }

    /// One in the queue has looked. None if it is not the lookout.
    pub(super) fn note_look(&mut self, id: PositionId, is_first: bool, now: Instant) -> Option<Looked> {
        let by = self.by.as_mut().filter(|by| by.id == id)?;
        if is_first {
            self.by = None;
            return None;
        }
        // It can be woken for more than one reason, and more than once.
        if let Some(at) = by.next_look.filter(|at| now < *at) {
            return Some(Looked::Again(at));
        }
        let stayed = by.next_look.is_some() && !self.has_changed;
        (by.until, by.next_look) = (now + INTERVAL * 2, Some(now + INTERVAL));
        self.has_changed = false;
        if stayed {
            self.by = None;
        }
        Some(if stayed { Looked::Ends } else { Looked::Again(now + INTERVAL) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Promise 5, promise 8: it is not woken at every hand-over, and not relied on if it never looks.
    #[test]
    fn a_new_lookout_has_two_intervals_for_its_first_look() {
        let ids = std::iter::successors(Some(PositionId::FIRST), |id| Some(id.next()));
        let queue: BTreeMap<_, _> = ids.zip(["first", "second", "last"]).collect();
        let (mut lookout, now) = (Lookout::default(), Instant::now());
        for (intervals, woken) in [(0, Some("last")), (1, None), (2, Some("last"))] {
            assert_eq!(lookout.note_change(&queue, now + INTERVAL * intervals), [Some("first"), woken]);
        }
    }
}
