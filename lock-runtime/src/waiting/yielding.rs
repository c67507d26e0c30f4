//! Fairness between processes for calls that have neither an entry in the server queue nor a turn, such
//! as most with several keys and all on a quorum.
//!
//! Without it, the process that holds a lock would always win, because its next caller needs no
//! notification. The rules give every process a chance, but no order:
//!
//! - A process's *burst* starts with a grant and lasts for [`BURST`], however many local callers
//!   hold the lock in it. Then the process *yields*: after its last release it waits longer than a
//!   notified waiter of another process needs to send.
//! - A process sees other processes only when it is rejected. Each time it yields and is not
//!   rejected, its next burst doubles, up to [`BURST_ALONE`]. So a process that is alone loses only
//!   a few percent of its time.
//! - Redis notifies waiters in a fixed order, so a notified waiter yields for a random time.
//! - A waiter with a longer round trip misses these yields, so it also polls ([`polling`](super::polling)).
//!
//! Outside a turn, a multi-key call without an entry yields even where there is a server queue, because
//! a multi-key call that cannot queue, such as a reader, has no other chance.

use std::time::Duration;

use tokio::time::Instant;

use super::tuning::{
    BURST, BURST_ALONE, FIRST_ROUND_TRIP, MAX_AGE, STEP, STEPS, YIELD, YIELD_ALONE, YIELD_POLLING,
};

const CACHE_SIZE: usize = 128;

/// One process's view of how a key is shared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fairness {
    /// The start of the current burst, or `None` after it.
    began: Option<Instant>,
    burst: Duration,
    /// The last release, unless this process has been rejected since.
    released: Option<Instant>,
    /// The minimum yield after that release, in round trips.
    yield_round_trips: u32,
    /// When another process was last seen to hold the key.
    rejected: Option<Instant>,
    /// Redis does not notify this process, so the others probably poll too.
    polls: bool,
    round_trip: Duration,
    /// What the next grant may raise `round_trip` to, or `None` before the first grant.
    round_trip_limit: Option<Duration>,
}

impl Default for Fairness {
    fn default() -> Self {
        Self {
            began: None,
            burst: BURST_ALONE,
            released: None,
            yield_round_trips: 1,
            rejected: None,
            polls: false,
            round_trip: Duration::ZERO,
            round_trip_limit: None,
        }
    }
}

impl Fairness {
    /// Returns until when the next head yields before it sends.
    pub(crate) fn yield_until(&mut self, now: Instant, random: u32) -> Option<Instant> {
        if self.has_time_left(now) {
            return None;
        }
        self.began = None;
        let minimum = self.round_trip * self.yield_round_trips;
        let until = match (self.released, self.burst == BURST_ALONE, self.polls) {
            (Some(released), true, _) => released + YIELD_ALONE.max(minimum),
            (Some(released), false, true) => released + YIELD_POLLING.max(minimum),
            (Some(released), false, false) => released + YIELD.max(minimum),
            (None, false, false) => now + STEP * (random % STEPS),
            (None, ..) => now,
        };
        Some(until).filter(|until| *until > now)
    }

    /// Returns `true` if the current burst continues, so that the next local caller need not yield.
    pub(crate) fn has_time_left(&self, now: Instant) -> bool {
        self.began.is_some_and(|began| now < began + self.burst)
    }

    /// Returns `true` if another process was seen lately, so that a plain `SET` is likely to fail.
    pub(crate) fn is_contended(&self, now: Instant) -> bool {
        self.rejected.is_some_and(|at| now < at + MAX_AGE)
    }

    /// Another process holds the key.
    pub(crate) fn on_held(&mut self, now: Instant) {
        self.began = None;
        self.burst = BURST;
        self.released = None;
        self.rejected = Some(now);
    }

    /// This process passes its turn on. It is not rejected meanwhile, although others wait.
    pub(crate) fn on_turn(&mut self, now: Instant) {
        self.rejected = Some(now);
    }

    pub(crate) fn set_polling(&mut self, polls: bool) {
        self.polls = polls;
    }

    pub(crate) fn on_grant(&mut self, now: Instant, round_trip: Duration) {
        if self.began.is_none() {
            self.began = Some(now);
            if self.released.is_some() {
                self.burst = (self.burst * 2).min(BURST_ALONE);
            }
        }
        // One slow reply says more about this machine than about the network. So the first one
        // counts in full only when the second confirms it.
        let estimate = round_trip.min(self.round_trip_limit.unwrap_or(round_trip));
        self.round_trip = estimate.min(self.round_trip_limit.unwrap_or(FIRST_ROUND_TRIP));
        self.round_trip_limit = Some(estimate * 9 / 8).filter(|limit| !limit.is_zero());
    }

    pub(crate) fn on_release(&mut self, now: Instant) {
        self.released = Some(now);
        self.yield_round_trips = 1;
    }

    /// Records a release that has no reply yet. Other processes are notified about when the reply
    /// arrives, and need another round trip for their request.
    pub(crate) fn on_release_sent(&mut self, now: Instant) {
        self.released = Some(now);
        self.yield_round_trips = 2;
    }
}

/// The state of recently used keys, for a caller that returns a moment later. A colliding key
/// replaces the older one.
#[derive(Default)]
pub(crate) struct FairnessCache(Vec<Option<(u64, Instant, Fairness)>>);

impl FairnessCache {
    pub(crate) fn insert(&mut self, hash: u64, fairness: Fairness, now: Instant) {
        self.0.resize(CACHE_SIZE, None);
        self.0[index(hash)] = Some((hash, now, fairness));
    }

    pub(crate) fn get(&self, hash: u64, now: impl FnOnce() -> Instant) -> Fairness {
        match self.0.get(index(hash)) {
            Some(Some((cached, at, fairness))) if *cached == hash && now() < *at + MAX_AGE => {
                *fairness
            }
            _ => Fairness::default(),
        }
    }
}

fn index(hash: u64) -> usize {
    usize::try_from(hash % CACHE_SIZE as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLD: Duration = Duration::from_millis(5);
    const ROUND_TRIP: Duration = Duration::from_micros(200);

    /// The fairness state of one process, with a simulated clock.
    struct Process {
        fairness: Fairness,
        now: Instant,
    }

    impl Process {
        fn new() -> Self {
            Self {
                fairness: Fairness::default(),
                now: Instant::now(),
            }
        }

        /// Yields, acquires, holds and releases the lock. Returns how long the process yielded.
        fn hold(&mut self, hold: Duration) -> Duration {
            let until = self.fairness.yield_until(self.now, 1).unwrap_or(self.now);
            let pause = until - self.now;
            self.now = until;
            self.fairness.on_grant(self.now, ROUND_TRIP);
            self.now += hold;
            self.fairness.on_release(self.now);
            pause
        }

        /// Is rejected during a burst of another process.
        fn reject(&mut self) {
            self.fairness.on_held(self.now);
            self.now += BURST;
        }

        fn yields(&mut self, random: u32) -> Duration {
            self.fairness
                .yield_until(self.now, random)
                .map_or_default(|until| until - self.now)
        }
    }

    #[test]
    fn an_uncontended_process_yields_for_a_few_percent_of_its_time() {
        for hold in [Duration::from_micros(100), HOLD, HOLD * 10] {
            let mut alone = Process::new();
            let mut yielded = Duration::ZERO;
            let began = alone.now;
            while alone.now - began < Duration::from_secs(5) {
                yielded += alone.hold(hold);
            }
            let share = yielded.as_secs_f64() / (alone.now - began).as_secs_f64();
            assert!(
                share > 0.01 && share < 0.04,
                "{share} with a hold time of {hold:?}"
            );
        }
    }

    #[test]
    fn a_process_that_pauses_between_acquisitions_does_not_yield() {
        let mut alone = Process::new();
        for _ in 0..100 {
            assert_eq!(alone.hold(HOLD), Duration::ZERO);
            alone.now += YIELD;
        }
    }

    #[test]
    fn a_burst_is_short_after_a_rejection_and_doubles_without_contention() {
        let mut process = Process::new();
        process.reject();
        process.fairness.set_polling(true);
        let mut bursts = Vec::new();
        let mut holds = 0;
        while process.fairness.burst < BURST_ALONE {
            if !process.hold(HOLD / 5).is_zero() {
                bursts.push(std::mem::take(&mut holds));
            }
            holds += 1;
        }
        assert_eq!(bursts[0], BURST.as_millis());
        assert!(
            bursts.len() > 1 && bursts.is_sorted_by(|a, b| a * 2 == *b),
            "{bursts:?}"
        );
    }

    #[test]
    fn the_fairness_cache_is_bounded_and_its_entries_expire() {
        let mut cache = FairnessCache::default();
        let now = Instant::now();
        let mut contended = Fairness::default();
        contended.on_held(now);
        for hash in 0..100_000 {
            cache.insert(hash, contended, now);
        }
        assert_eq!(cache.0.len(), CACHE_SIZE);
        assert!(cache.get(99_999, || now).is_contended(now));
        assert!(
            !cache
                .get(99_999 + CACHE_SIZE as u64, || now)
                .is_contended(now),
            "another key"
        );
        assert!(!cache.get(99_999, || now + MAX_AGE).is_contended(now));
    }

    /// Guarantee 10: a process that loops over several keys yields for each of them.
    #[test]
    fn the_fairness_cache_stores_several_keys() {
        let mut cache = FairnessCache::default();
        let mut contended = Fairness::default();
        let now = Instant::now();
        contended.on_held(now);
        (0..10).for_each(|hash| cache.insert(hash, contended, now));
        assert!((0..10).all(|hash| cache.get(hash, || now).is_contended(now)));
    }

    /// Guarantee 10: a process yields for one round trip, but a single slow reply does not leave
    /// the lock idle for long.
    #[test]
    fn the_yield_time_rises_slowly_and_falls_immediately_with_the_round_trip() {
        let mut process = Process::new();
        for [round_trip, yields] in
            [[8, 8], [500, 9], [4, 4]].map(|row| row.map(Duration::from_millis))
        {
            process.fairness.on_grant(process.now, round_trip);
            process.now += BURST_ALONE;
            process.fairness.on_release(process.now);
            assert_eq!(process.yields(1), yields);
        }
    }

    /// Guarantee 10: a slow first grant does not leave the lock idle, but a slow network counts from
    /// the second grant on.
    #[test]
    fn the_first_round_trip_counts_only_when_the_second_confirms_it() {
        for grants in [[[200, 10], [3, 3]], [[200, 10], [200, 200]]] {
            let mut process = Process::new();
            for [round_trip, yields] in grants.map(|row| row.map(Duration::from_millis)) {
                process.fairness.on_grant(process.now, round_trip);
                process.now += BURST_ALONE;
                process.fairness.on_release(process.now);
                assert_eq!(process.yields(1), yields);
            }
        }
    }

    /// Guarantee 10: the notification and the other process's request need one round trip each.
    #[test]
    fn a_release_without_a_reply_yields_for_two_round_trips() {
        const SLOW: Duration = Duration::from_millis(8);
        let mut process = Process::new();
        process.fairness.on_grant(process.now, SLOW);
        process.now += BURST_ALONE;
        process.fairness.on_release_sent(process.now);
        assert_eq!(process.yields(1), SLOW * 2);
    }

    /// Guarantee 10: polling waiters send in random order, so there is no order to preserve.
    #[test]
    fn a_polling_waiter_does_not_yield_after_a_rejection() {
        for is_notified in [true, false] {
            let mut process = Process::new();
            process.hold(BURST);
            process.reject();
            process.fairness.set_polling(!is_notified);
            assert_eq!(process.yields(1).is_zero(), !is_notified);
        }
    }
}
