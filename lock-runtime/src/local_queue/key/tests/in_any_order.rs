//! Explores every interleaving of the steps of three callers. No time passes, so a timer cannot
//! hide a missed wake-up.

use std::collections::{HashSet, VecDeque};
use std::mem::discriminant;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Arrive,
    Check,
    Grant,
    Reject,
    DropGuard,
    HandOff,
    Leave,
}

/// The progress of one caller.
enum Phase {
    NotArrived,
    Queued {
        waiter: Arc<Waiter>,
        is_woken: bool,
    },
    Requesting(Access),
    /// The caller remains the head while its lease is alive.
    Holding {
        access: Access,
        _lease: Arc<LeaseState>,
    },
    Finished,
}

struct Callers {
    key: Key,
    each: [(Caller, Phase); 3],
    /// Injected bug: a waiter leaves without telling the queue.
    leave_silently: bool,
}

impl Callers {
    /// Returns the state after `steps`.
    fn after(callers: &[Caller; 3], leave_silently: bool, steps: &[(usize, Step)]) -> Self {
        let each = callers.map(|caller| (caller, Phase::NotArrived));
        let mut all = Self {
            key: Key::new(),
            each,
            leave_silently,
        };
        for (at, step) in steps {
            all.play(*at, *step);
        }
        all
    }

    fn wake(&mut self, wake: &Wake<Handoff>) {
        for woken in wake.head.iter().chain(&wake.rejected).chain(&wake.first) {
            for (_, phase) in &mut self.each {
                if let Phase::Queued { waiter, is_woken } = phase {
                    *is_woken |= waiter.id == woken.id;
                }
            }
        }
    }

    fn play(&mut self, at: usize, step: Step) {
        let (caller, phase) = &mut self.each[at];
        let caller = *caller;
        let phase = std::mem::replace(phase, Phase::Finished);
        let (next, wake) = match (phase, step) {
            (_, Step::Arrive) => match self.key.arrive(caller) {
                Arrived::Admitted(access, _) => (Phase::Requesting(access), Wake::default()),
                Arrived::Queued(waiter) => (
                    Phase::Queued {
                        waiter,
                        is_woken: true,
                    },
                    Wake::default(),
                ),
                Arrived::Rejected(_) => (Phase::Finished, Wake::default()),
            },
            (Phase::Queued { waiter, .. }, Step::Check) => match self.key.check(&waiter) {
                Checked::Admitted { access, wake, .. } => (Phase::Requesting(access), wake),
                Checked::Rejected(_) => (Phase::Finished, Wake::default()),
                Checked::Queued { .. } => (
                    Phase::Queued {
                        waiter,
                        is_woken: false,
                    },
                    Wake::default(),
                ),
            },
            (Phase::Queued { .. }, _) if self.leave_silently => (Phase::Finished, Wake::default()),
            (Phase::Queued { waiter, .. }, _) => {
                let mut leave = || self.key.queue.leave(waiter.id, self.key.now);
                let wake = leave();
                (
                    Phase::Finished,
                    if wake.unclaimed.is_some() {
                        leave()
                    } else {
                        wake
                    },
                )
            }
            (Phase::Requesting(access), Step::Grant) => {
                let lease = granted_lease(TTL);
                let wake = self.key.queue.on_grant(access, &lease);
                (
                    Phase::Holding {
                        access,
                        _lease: lease,
                    },
                    wake,
                )
            }
            (Phase::Requesting(access), Step::Reject) => (
                Phase::Requesting(access),
                self.key.queue.on_held(access, None, true, self.key.now),
            ),
            (Phase::Holding { access, .. }, Step::HandOff) => {
                match self.key.queue.next_request(access) {
                    Some((next, ..)) => (
                        Phase::Finished,
                        self.key
                            .queue
                            .hand_off(access, next, "attempt", self.key.now),
                    ),
                    None => (Phase::Finished, self.key.release(access)),
                }
            }
            (Phase::Requesting(access) | Phase::Holding { access, .. }, _) => {
                (Phase::Finished, self.key.release(access))
            }
            (Phase::NotArrived | Phase::Finished, _) => (Phase::Finished, Wake::default()),
        };
        self.each[at].1 = next;
        self.wake(&wake);
    }

    fn steps(&self) -> Vec<(usize, Step)> {
        let per_caller = self.each.iter().enumerate().flat_map(|(at, (_, phase))| {
            let steps: &[Step] = match phase {
                Phase::NotArrived => &[Step::Arrive],
                Phase::Queued { is_woken: true, .. } => &[Step::Check, Step::Leave],
                Phase::Queued { .. } => &[Step::Leave],
                Phase::Requesting(_) => &[Step::Grant, Step::Reject, Step::DropGuard],
                Phase::Holding { .. } => &[Step::DropGuard, Step::HandOff],
                Phase::Finished => &[],
            };
            steps.iter().map(move |step| (at, *step))
        });
        per_caller.collect()
    }

    /// Returns `true` if callers are waiting and no caller will wake them.
    fn are_stuck(&self) -> bool {
        let waits = |(_, phase): &(_, Phase)| matches!(phase, Phase::Queued { .. });
        let can_run = |(_, phase): &(_, Phase)| {
            matches!(
                phase,
                Phase::Queued { is_woken: true, .. } | Phase::Requesting(_) | Phase::Holding { .. }
            )
        };
        self.each.iter().any(waits) && !self.each.iter().any(can_run)
    }

    /// Returns a value that is equal for two states with the same possible futures.
    fn signature(&self) -> String {
        let KeyQueue {
            state,
            waitlist,
            last_id,
            ..
        } = &self.key.queue;
        let owner = match state {
            State::Free => None,
            State::Requesting(head) => Some((&head.id, head.mode, head.is_blocked)),
            State::Woken {
                id, mode, handoff, ..
            } => Some((id, *mode, handoff.is_some())),
            State::Holding { id, .. } => Some((id, Mode::Exclusive, false)),
        };
        let phases = self.each.each_ref().map(|(_, phase)| match phase {
            Phase::Queued { waiter, is_woken } => (
                discriminant(phase),
                Some((waiter.id, waiter.rejection.get().is_some())),
                *is_woken,
            ),
            Phase::Requesting(Access::Head(id))
            | Phase::Holding {
                access: Access::Head(id),
                ..
            } => (discriminant(phase), Some((*id, false)), false),
            _ => (discriminant(phase), None, false),
        });
        let queue: Vec<_> = waitlist.waiters.keys().collect();
        format!(
            "{:?} {owner:?} {phases:?} {queue:?} {last_id}",
            discriminant(state)
        )
    }
}

/// Returns a sequence of steps after which callers are stuck, if there is one.
fn search(callers: &[Caller; 3], leave_silently: bool) -> Option<Vec<(usize, Step)>> {
    let mut seen = HashSet::new();
    let mut open = VecDeque::from([Vec::new()]);
    while let Some(steps) = open.pop_front() {
        let all = Callers::after(callers, leave_silently, &steps);
        if all.are_stuck() {
            return Some(steps);
        }
        if seen.insert(all.signature()) {
            open.extend(
                all.steps()
                    .into_iter()
                    .map(|step| [&*steps, &[step]].concat()),
            );
        }
    }
    None
}

#[test]
fn no_interleaving_leaves_a_waiter_stuck() {
    let kinds = [waiting(), try_only(), shared(waiting())];
    for (a, b, c) in (0..27).map(|n| (n / 9, n / 3 % 3, n % 3)) {
        assert_eq!(
            search(&[kinds[a], kinds[b], kinds[c]], false),
            None,
            "callers {a}, {b}, {c}"
        );
    }
}

/// Negative control.
#[test]
fn the_search_detects_a_waiter_that_leaves_without_telling_the_queue() {
    assert!(search(&[waiting(); 3], true).is_some());
}
