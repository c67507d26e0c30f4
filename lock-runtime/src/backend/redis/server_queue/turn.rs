//! A process's *turn*: the time after a grant by the queue script in which its callers pass the lock
//! on directly.
//!
//! A hand-off to another process takes one more round trip, during which the lock is idle. So a
//! longer turn shortens the mean wait, but each process ahead in the queue delays a waiter by its
//! turn and one body.

use std::time::Duration;

use tokio::time::Instant;

use super::FREE_WINDOW_INTERVAL;
use crate::util::millis::millis_ceil;

/// The length of a turn with short bodies.
pub(super) const TURN: Duration = Duration::from_millis(20);
/// A turn also covers this many bodies, if they start within [`LONGEST_TURN`]. With four, a quiet
/// process with a short `wait` fails as often as among locks that poll.
const BODIES: u8 = 3;
const LONGEST_TURN: Duration = Duration::from_millis(120);

#[derive(Clone, Copy)]
pub(super) struct Turn {
    began: Instant,
    /// How long it lasts once it has covered [`BODIES`].
    length: Duration,
    /// The bodies so far, including the current one.
    bodies: u8,
}

impl Turn {
    /// Begins a turn at the server time `now`. A turn of short bodies ends early if a free window is
    /// due, so that all locks are free at about the same time.
    pub(super) fn begin(now: u64) -> Self {
        let period = millis_ceil(FREE_WINDOW_INTERVAL);
        Self {
            began: Instant::now(),
            length: TURN.min(Duration::from_millis(period - now % period)),
            bodies: 1,
        }
    }

    pub(super) fn allows_handoff(self) -> bool {
        let is_early = self.bodies < BODIES;
        self.began.elapsed() < if is_early { LONGEST_TURN } else { self.length }
    }

    pub(super) fn after_handoff(self) -> Self {
        let bodies = self.bodies.saturating_add(1);
        Self { bodies, ..self }
    }
}
