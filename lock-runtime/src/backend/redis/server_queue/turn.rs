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
const MAX_BODIES: u32 = 3;
/// It covers fewer if the turns of all waiting processes would have more than this many together.
/// `queue.lua` counts the processes up to this number.
const BODIES_PER_ROUND: u32 = 10;
const LONGEST_TURN: Duration = Duration::from_millis(120);

#[derive(Clone, Copy)]
pub(super) struct Turn {
    began: Instant,
    /// How long it lasts once no bodies are left.
    length: Duration,
    /// How many more bodies may start within [`LONGEST_TURN`].
    bodies_left: u32,
}

impl Turn {
    /// Begins a turn at the server time `now`, while this many processes wait. A turn of short bodies
    /// ends early if a free window is due, so that all locks are free at about the same time.
    pub(super) fn begin(now: u64, waiting: u32) -> Self {
        let bodies = (BODIES_PER_ROUND / waiting.max(1)).clamp(1, MAX_BODIES);
        let period = millis_ceil(FREE_WINDOW_INTERVAL);
        Self {
            began: Instant::now(),
            length: TURN.min(Duration::from_millis(period - now % period)),
            bodies_left: bodies - 1,
        }
    }

    pub(super) fn allows_handoff(self) -> bool {
        let is_early = self.bodies_left > 0;
        self.began.elapsed() < if is_early { LONGEST_TURN } else { self.length }
    }

    pub(super) fn after_handoff(self) -> Self {
        let bodies_left = self.bodies_left.saturating_sub(1);
        Self {
            bodies_left,
            ..self
        }
    }
}
