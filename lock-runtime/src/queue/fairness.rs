//! Fairness among processes: after a burst of holds, a process yields, so that others get in.
//!
//! Without this, the process that has the lock would always be first: to hand on to the next local caller, or to loop
//! and ask again, needs no news from the server. And the server notifies its waiters of a release always in the same
//! order, so of those who wait always the same ones would be first. The rules:
//!
//! - A process's *burst* begins with a grant and lasts for [`BURST`], however many local callers hold the lock in it. After
//!   that it yields: it does not ask, counted from its last release, for longer than a woken waiter of another process
//!   needs to ask.
//! - A process cannot see whether others wait; it only meets them by being refused. So each time that it yielded and met
//!   none, its next burst lasts twice as long, up to [`BURST_ALONE`]: one that is alone loses a few per cent of its time.
//!   Once others are met, bursts are short again.
//! - A waiter that is woken counts how many bursts of others it has met since its own last one. It yields a little, and
//!   less the more there were, so that the one who has waited longest asks first. It is due when it has met as many as
//!   it had to wait for before. That number grows at once and shrinks slowly, so that all processes have nearly the same.
//!   A newcomer is due at once. One that is due sometimes lets others pass, without which those who come late in the
//!   server's order might never be met.
//!
//! So the bursts go round, whatever the number of processes, their tasks, and the length of their holds. Nothing is sent
//! for it. What is known of a key outlives its last user only for [`KEPT`], in a table of fixed size.

use std::time::Duration;

use tokio::time::Instant;

/// A process's burst where others have been met: long enough that short holds are not all hand-overs between processes.
const BURST: Duration = Duration::from_millis(6);
/// Bursts of others may be shorter, if they have no more callers; holds that begin so soon after each other are one
/// burst.
const SHORTEST_BURST: Duration = Duration::from_millis(4);
/// Its burst where none has been met for a while.
const BURST_ALONE: Duration = Duration::from_millis(64);
/// How long it yields after its burst: a woken waiter's way to the server, on a busy machine. No less than a round trip
/// of its own.
const YIELD: Duration = Duration::from_millis(3);
/// The same where none has been met for a while.
const YIELD_ALONE: Duration = Duration::from_millis(2);
/// The same where others poll, who ask every 5 to 10 ms when the key changes hands.
const YIELD_POLLING: Duration = Duration::from_millis(10);
/// A woken waiter yields so long for each burst that it is not due yet: for this many of them, since all that time the
/// lock is free. Where there are more processes, chance has to keep them apart.
const STEP: Duration = Duration::from_millis(1);
const STEPS: u32 = 3;
/// The most processes, but for itself, that a process reckons with.
const LONGEST_ROUND: u32 = 16;
/// After so many bursts that came sooner, a process reckons with one less.
const SHRINKS_AFTER: u32 = 8;
/// What is known of a key is of no use after this time. One that comes later is a newcomer, and is not to wait for those
/// who were there all the time.
const KEPT: Duration = Duration::from_millis(100);
/// For how many keys that are not in use. If two fall on the same place, the one is forgotten that was left earlier.
const PLACES: usize = 128;

/// One process's view of how a key is shared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fairness {
    /// When the present burst began; none while it is another process's.
    began: Option<Instant>,
    /// Grants in it.
    grants: u32,
    /// How long it may last.
    burst: Duration,
    /// The end of the last hold.
    released: Option<Instant>,
    /// Bursts of others that were met since the last own one.
    others: u32,
    /// There was no own burst yet.
    is_new: bool,
    /// When the last of them was met.
    met: Option<Instant>,
    /// After how many of them the next burst is due, and how many have come sooner.
    round: u32,
    sooner: u32,
    /// Others were let in, and have not shown up since.
    has_yielded: bool,
    /// The store does not notify us of releases, so perhaps the others are not notified, either.
    polls: bool,
    round_trip: Duration,
    /// When this process last took its turn in a queue of all processes: nothing of this is needed there.
    in_turn: Option<Instant>,
}

impl Default for Fairness {
    fn default() -> Self {
        Self {
            began: None,
            grants: 0,
            burst: BURST_ALONE,
            released: None,
            others: STEPS,
            is_new: true,
            met: None,
            round: 1,
            sooner: 0,
            has_yielded: false,
            polls: false,
            round_trip: Duration::ZERO,
            in_turn: None,
        }
    }
}

impl Fairness {
    /// Until when the next head yields before it asks. The seed is to differ from one acquisition to the next.
    pub(crate) fn yield_until(&mut self, now: Instant, seed: u64) -> Option<Instant> {
        if self.is_in_turn(now) {
            return None;
        }
        if self.began.is_some() {
            if self.has_time_left(now) {
                return None;
            }
            self.began = None;
            self.has_yielded = true;
        }
        let until = if self.others == 0 {
            let least = match (self.is_alone(), self.polls) {
                (true, _) => YIELD_ALONE,
                (false, true) => YIELD_POLLING,
                (false, false) => YIELD,
            };
            self.released? + least.max(self.round_trip)
        } else if self.is_alone() || self.polls {
            // Those who poll ask in no order.
            return None;
        } else {
            now + STEP * self.steps(seed)
        };
        Some(until).filter(|until| *until > now)
    }

    /// Whether the present burst goes on: the next local caller need not yield.
    pub(crate) fn has_time_left(&self, now: Instant) -> bool {
        let Some(began) = self.began else { return false };
        let had = now.saturating_duration_since(began);
        // Ended after the hold that brings it nearest to what it may last.
        let half_a_hold = if self.is_alone() { Duration::ZERO } else { had / self.grants.max(1) / 2 };
        had + half_a_hold < self.burst
    }

    /// The steps for which a woken waiter yields.
    fn steps(&self, seed: u64) -> u32 {
        let ordered = self.round.min(STEPS);
        if self.others < ordered {
            // One more than it seems: the last burst that was met may not be over.
            ordered - self.others + 1
        } else if self.others < self.round {
            u32::from(seed.is_multiple_of(2))
        } else if self.others <= self.round + STEPS {
            u32::from(seed.is_multiple_of(8))
        } else {
            0
        }
    }

    /// Whether no other process was met lately: it is worth asking without preparing to wait for one.
    pub(crate) fn is_alone_now(&self, now: Instant) -> bool {
        self.is_alone() && !self.is_in_turn(now)
    }

    fn is_alone(&self) -> bool {
        self.burst == BURST_ALONE
    }

    fn is_in_turn(&self, now: Instant) -> bool {
        self.in_turn.is_some_and(|at| now.saturating_duration_since(at) < KEPT)
    }

    /// This process waits in a queue of all processes, or was granted the lock there.
    pub(crate) fn note_turn(&mut self, now: Instant) {
        self.in_turn = Some(now);
    }

    /// A head of ours was refused: another process holds the key.
    pub(crate) fn note_refusal(&mut self, now: Instant) {
        self.began = None;
        if self.is_in_turn(now) {
            return;
        }
        // Several short holds are one burst.
        if self.others == 0 || self.met.is_none_or(|met| now.saturating_duration_since(met) >= SHORTEST_BURST)
        {
            self.others = self.others.saturating_add(1);
            self.met = Some(now);
        }
        self.burst = BURST;
        self.has_yielded = false;
    }

    /// A head of ours waits. The store notifies it of changes, or it polls.
    pub(crate) fn note_waiting(&mut self, is_notified: bool) {
        self.polls = !is_notified;
    }

    /// A head of ours got the lock, after this round trip.
    pub(crate) fn note_grant(&mut self, now: Instant, round_trip: Duration) {
        if self.began.is_none() {
            (self.began, self.grants) = (Some(now), 0);
            // If none came while it yielded, that says nothing.
            if self.others > 0 && !std::mem::take(&mut self.is_new) {
                self.learn();
            }
            self.others = 0;
        }
        self.grants += 1;
        self.in_turn = None;
        if std::mem::take(&mut self.has_yielded) {
            self.burst = (self.burst * 2).min(BURST_ALONE);
        }
        // A slow answer says more about the machine than about the way.
        let longer = if self.round_trip.is_zero() { round_trip } else { self.round_trip * 9 / 8 };
        self.round_trip = round_trip.min(longer);
    }

    /// Learns how long a round is.
    fn learn(&mut self) {
        if self.others >= self.round {
            self.round = self.others.min(STEPS.max(self.round + 1)).min(LONGEST_ROUND);
            self.sooner = 0;
        } else {
            self.sooner += 1;
            if self.sooner == SHRINKS_AFTER {
                self.round -= 1;
                self.sooner = 0;
            }
        }
    }

    /// A hold of ours has ended.
    pub(crate) fn note_release(&mut self, now: Instant) {
        self.released = Some(now);
        self.in_turn = self.in_turn.and(self.released);
    }
}

/// How keys were shared that are not in use: for a caller that comes back a moment later.
#[derive(Default)]
pub(crate) struct Past(Vec<Option<Kept>>);

#[derive(Clone, Copy)]
struct Kept {
    hash: u64,
    since: Instant,
    fairness: Fairness,
}

impl Past {
    pub(crate) fn keep(&mut self, hash: u64, fairness: Fairness, now: Instant) {
        // Made once; a manager that locks nothing has none.
        self.0.resize(PLACES, None);
        if let Some(place) = self.0.get_mut(place(hash)) {
            *place = Some(Kept { hash, since: now, fairness });
        }
    }

    pub(crate) fn recall(&self, hash: u64, now: impl FnOnce() -> Instant) -> Fairness {
        let kept = self.0.get(place(hash)).and_then(Option::as_ref);
        let kept =
            kept.filter(|kept| kept.hash == hash && now().saturating_duration_since(kept.since) < KEPT);
        kept.map(|kept| kept.fairness).unwrap_or_default()
    }
}

fn place(hash: u64) -> usize {
    usize::try_from(hash % PLACES as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLD: Duration = Duration::from_millis(5);
    const ROUND_TRIP: Duration = Duration::from_micros(200);

    /// One process, and the time.
    struct Looping {
        fairness: Fairness,
        now: Instant,
    }

    impl Looping {
        fn new() -> Self {
            Self { fairness: Fairness::default(), now: Instant::now() }
        }

        /// Yields, takes the lock, holds and releases it: how long it yielded.
        fn hold(&mut self, hold: Duration) -> Duration {
            let until = self.fairness.yield_until(self.now, 1).unwrap_or(self.now);
            let pause = until - self.now;
            self.now = until;
            self.fairness.note_grant(self.now, ROUND_TRIP);
            self.now += hold;
            self.fairness.note_release(self.now);
            pause
        }

        /// Meets a burst of another process.
        fn is_refused(&mut self) {
            self.fairness.note_refusal(self.now);
            self.now += BURST;
        }

        fn yields(&mut self, seed: u64) -> Duration {
            self.fairness.yield_until(self.now, seed).map_or(Duration::ZERO, |until| until - self.now)
        }
    }

    #[test]
    fn one_that_is_alone_loses_a_few_per_cent() {
        for hold in [Duration::from_micros(100), HOLD, HOLD * 10] {
            let (mut alone, mut yielded) = (Looping::new(), Duration::ZERO);
            let began = alone.now;
            while alone.now - began < Duration::from_secs(5) {
                yielded += alone.hold(hold);
            }
            let share = yielded.as_secs_f64() / (alone.now - began).as_secs_f64();
            assert!(share > 0.01 && share < 0.04, "{share} with holds of {hold:?}");
        }
    }

    #[test]
    fn one_that_pauses_by_itself_is_not_made_to() {
        let mut alone = Looping::new();
        for _ in 0..100 {
            assert_eq!(alone.hold(HOLD), Duration::ZERO);
            alone.now += YIELD;
        }
    }

    #[test]
    fn bursts_are_short_where_others_were_met_and_grow_again_where_none_are() {
        let mut process = Looping::new();
        process.is_refused();
        let (mut bursts, mut holds) = (Vec::new(), 0);
        while !process.fairness.is_alone() {
            if !process.hold(HOLD / 5).is_zero() {
                bursts.push(std::mem::take(&mut holds));
            }
            holds += 1;
        }
        assert_eq!(bursts, [6, 12, 24, 48], "in milliseconds");
    }

    #[test]
    fn the_one_who_has_waited_longest_asks_first() {
        let mut process = Looping::new();
        process.is_refused();
        assert_eq!(process.yields(1), Duration::ZERO, "a newcomer");
        process.fairness.round = STEPS;
        process.hold(BURST);
        assert_eq!(process.yields(1), YIELD, "it has had its burst");
        for left in [3, 2, 0, 0] {
            process.is_refused();
            // Short holds are one turn.
            process.now -= BURST;
            process.fairness.note_refusal(process.now);
            process.now += BURST;
            assert_eq!(process.yields(1), STEP * left);
        }
    }

    #[test]
    fn a_round_is_as_long_as_there_are_processes() {
        let mut process = Looping::new();
        process.is_refused();
        for (others, round) in [(1, 1), (5, 5), (3, 3)] {
            for _ in 0..40 {
                process.hold(BURST);
                (0..others).for_each(|_| process.is_refused());
            }
            assert_eq!(process.fairness.round, round);
        }
        // Two of them hand over without a break.
        for _ in 0..40 {
            process.hold(BURST);
            process.is_refused();
        }
        assert_eq!(process.yields(1), Duration::ZERO);
    }

    #[test]
    fn what_is_known_is_kept_for_a_moment_and_in_a_fixed_space() {
        let (mut past, now) = (Past::default(), Instant::now());
        let mut met = Fairness::default();
        met.note_refusal(now);
        for hash in 0..100_000 {
            past.keep(hash, met, now);
        }
        assert_eq!(past.0.len(), PLACES);
        assert!(!past.recall(99_999, || now).is_alone());
        assert!(past.recall(99_999 + PLACES as u64, || now).is_alone(), "another key");
        assert!(past.recall(99_999, || now + KEPT).is_alone());
    }

    /// Promise 10: a process that loops over several keys yields at each of them.
    #[test]
    fn what_is_known_of_one_key_leaves_room_for_others() {
        let (mut past, mut met, now) = (Past::default(), Fairness::default(), Instant::now());
        met.note_refusal(now);
        (0..10).for_each(|hash| past.keep(hash, met, now));
        assert!((0..10).all(|hash| !past.recall(hash, || now).is_alone()));
    }

    /// Promise 10: in a long round, chance lets those go first who have waited longer.
    #[test]
    fn a_waiter_yields_less_often_the_more_bursts_it_has_met() {
        let mut process = Looping::new();
        process.hold(BURST);
        process.fairness.round = 5;
        let of_eight = [(); 9].map(|()| {
            process.is_refused();
            (0..8).filter_map(|seed| process.fairness.yield_until(process.now, seed)).count()
        });
        assert_eq!(of_eight, [8, 8, 4, 4, 1, 1, 1, 1, 0]);
    }

    /// Promise 10: a burst that no other process followed says nothing about their number.
    #[test]
    fn a_round_does_not_shrink_while_no_other_comes() {
        let mut process = Looping::new();
        process.fairness.round = 5;
        for _ in 0..SHRINKS_AFTER * 2 {
            process.hold(BURST_ALONE);
        }
        assert_eq!(process.fairness.round, 5);
    }

    /// Promise 10: a process yields for a round trip, but one slow answer does not leave the lock idle for long.
    #[test]
    fn the_time_to_yield_follows_the_round_trip_slowly_up_and_at_once_down() {
        let mut process = Looping::new();
        for [round_trip, yields] in [[8, 8], [500, 9], [4, 4]].map(|row| row.map(Duration::from_millis)) {
            process.fairness.note_grant(process.now, round_trip);
            process.now += BURST_ALONE;
            process.fairness.note_release(process.now);
            assert_eq!(process.yields(1), yields);
        }
    }

    /// Promise 10: those who poll ask in no order, so there is none to keep.
    #[test]
    fn a_waiter_that_polls_does_not_yield_after_a_refusal() {
        for is_notified in [true, false] {
            let mut process = Looping::new();
            process.hold(BURST);
            process.fairness.round = STEPS;
            process.is_refused();
            process.fairness.note_waiting(is_notified);
            assert_eq!(process.yields(1).is_zero(), !is_notified);
        }
    }

    /// Promise 10: one turn that comes early does not mean that a process has left.
    #[test]
    fn a_round_shrinks_only_after_many_short_ones() {
        let mut process = Looping::new();
        process.hold(BURST);
        process.is_refused();
        process.hold(BURST);
        process.fairness.round = 5;
        let rounds = [(); 9].map(|()| {
            process.is_refused();
            process.hold(BURST);
            process.fairness.round
        });
        assert_eq!(rounds, [5, 5, 5, 5, 5, 5, 5, 4, 4]);
    }
}
