//! Checks a [`CallHistory`] for calls that the wait queue rejected or delayed without a reason.
//! Such a call is a *bystander*. There are two checks:
//!
//! 1. A call fails with `Busy` only if one of its keys has a conflicting holder, or an earlier
//!    waiter that is about to acquire it.
//! 2. A caller does not wait for longer than a given limit while none of its keys has a holder.
//!
//! A call for a read lock or a permit need not overtake a caller that is waiting for the current
//! holders to release the lock.
//!
//! Callers cannot see when Redis executes a request, so the checks extend the time for which each
//! call held or waited for a lock by [`MARGIN`]. They also skip every *disturbance*: a period in
//! which a fault or an overloaded machine may have delayed calls, plus the time until the
//! reservations made in that period have expired.

use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::iter::successors;
use std::ops::Range;
use std::time::Duration;

use crate::call_log::{Call, CallHistory, Outcome};
use crate::history::Mode;

/// The tolerance that the checks add to each recorded hold and wait, because requests and
/// notifications can be in flight for this long on a busy machine.
pub const MARGIN: Duration = Duration::from_millis(300);
/// The longest time for which a free lock can be reserved for a waiter.
pub const RESERVATION: Duration = Duration::from_secs(1);
/// The interval at which the checks sample the history. It is shorter than [`MARGIN`], so the
/// samples include every holder.
const STEP: Duration = Duration::from_millis(20);

/// How a call was wrongly rejected or delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// The call failed with `Busy`, although no holder or earlier waiter blocked its keys.
    Refused,
    /// The call waited for this duration, although its keys had no holder.
    Delayed(Duration),
}

/// A call that was rejected or delayed without a reason.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Whether the call was rejected or delayed.
    pub harm: Harm,
    /// The call.
    pub call: Call,
}

/// The result of [`check`].
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The number of calls that were checked. A call is checked if it was granted, rejected or
    /// abandoned outside the [periods with faults or overload](CallHistory::disturbances).
    pub calls: usize,
    /// The number of checked calls that failed with `Busy`.
    pub refusals: usize,
    /// The number of calls that were not checked, because they were granted, rejected or abandoned
    /// while a fault or an overloaded machine may have delayed them.
    pub skipped: usize,
    /// The calls that were rejected or delayed without a reason.
    pub findings: Vec<Finding>,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            calls,
            refusals,
            skipped,
            findings,
        } = self;
        let refused = findings
            .iter()
            .filter(|finding| finding.harm == Harm::Refused)
            .count();
        let delayed = findings.len() - refused;
        write!(
            f,
            "{calls} calls checked ({refusals} Busy), {skipped} skipped; "
        )?;
        write!(f, "{refused} wrongly refused, {delayed} delayed")
    }
}

/// Finds the calls in `history` that were rejected or delayed without a reason. A caller may wait
/// for `longest_idle` while its keys have no holder.
#[must_use]
pub fn check(history: &CallHistory, longest_idle: Duration) -> Verdict {
    let timeline = Timeline::new(history);
    let mut verdict = Verdict::default();
    for call in &history.calls {
        let is_refused = call.outcome == Outcome::Refused;
        if timeline.is_disturbed(call.decided) {
            verdict.skipped += 1;
        } else {
            verdict.calls += 1;
            verdict.refusals += usize::from(is_refused);
        }
        if is_refused && !timeline.explains_refusal(call) {
            verdict.findings.push(Finding {
                harm: Harm::Refused,
                call: call.clone(),
            });
        }
        if let Some(idle) = timeline.excessive_delay(call, longest_idle) {
            verdict.findings.push(Finding {
                harm: Harm::Delayed(idle),
                call: call.clone(),
            });
        }
    }
    verdict
}

impl Finding {
    /// Describes the finding and lists the other calls for the same keys. Times are relative to the
    /// start of the rejected or delayed call.
    #[must_use]
    pub fn describe(&self, history: &CallHistory) -> String {
        let zero = self.call.called;
        let mut text = match self.harm {
            Harm::Refused => "was refused without a holder or a waiter that could run".to_owned(),
            Harm::Delayed(idle) => format!("waited for {idle:.1?} while its keys had no holder"),
        };
        let period = zero.saturating_sub(RESERVATION)..self.call.decided;
        for other in &history.calls {
            if shares_a_key(other, &self.call)
                && other.called <= period.end
                && other.ended >= period.start
            {
                let marker = if *other == self.call { '>' } else { ' ' };
                write!(text, "\n  {marker} {}", Relative(other, zero))
                    .expect("a String is writable");
            }
        }
        text
    }
}

/// Displays a call, with its times in milliseconds relative to the time in the second field.
struct Relative<'a>(&'a Call, Duration);

impl fmt::Display for Relative<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call {
            manager,
            keys,
            mode,
            wait,
            called,
            decided,
            ended,
            outcome,
        } = self.0;
        let ms = |at: &Duration| (at.as_secs_f64() - self.1.as_secs_f64()) * 1000.0;
        write!(
            f,
            "{:8.1} ms: manager {manager}, {mode} {keys:?}, wait {wait:?}",
            ms(called)
        )?;
        write!(f, ": {outcome:?} at {:.1}", ms(decided))?;
        if *outcome == Outcome::Granted {
            write!(f, ", released at {:.1}", ms(ended))?;
        }
        Ok(())
    }
}

fn shares_a_key(one: &Call, other: &Call) -> bool {
    one.keys.iter().any(|key| other.keys.contains(key))
}

fn excludes(one: &Call, other: &Call) -> bool {
    one.mode == Mode::Exclusive || other.mode == Mode::Exclusive
}

fn may_hold(call: &Call, at: Duration) -> bool {
    let earliest_grant = call.called.max(call.decided.saturating_sub(MARGIN));
    call.outcome == Outcome::Granted && (earliest_grant..=call.ended + MARGIN).contains(&at)
}

fn may_wait(call: &Call, at: Duration) -> bool {
    !call.wait.is_zero() && (call.called..=call.decided + MARGIN).contains(&at)
}

/// Returns the times from `from` to `to` at intervals of `STEP`, including both ends.
fn instants(from: Duration, to: Duration) -> impl Iterator<Item = Duration> {
    successors(Some(from), move |at| (*at < to).then(|| to.min(*at + STEP)))
}

/// A history that is indexed by key and time.
struct Timeline<'a> {
    keys: HashMap<&'a str, KeyCalls<'a>>,
    /// The periods that the checks skip, sorted and without overlaps.
    disturbances: Vec<Range<Duration>>,
}

#[derive(Default)]
struct KeyCalls<'a> {
    /// Sorted by the time of the call.
    calls: Vec<&'a Call>,
    longest: Duration,
}

impl<'a> Timeline<'a> {
    fn new(history: &'a CallHistory) -> Self {
        let mut keys = HashMap::<&str, KeyCalls<'_>>::new();
        for call in &history.calls {
            for key in &call.keys {
                let entry = keys.entry(key).or_default();
                entry.calls.push(call);
                entry.longest = entry.longest.max(call.ended.saturating_sub(call.called));
            }
        }
        for entry in keys.values_mut() {
            entry.calls.sort_by_key(|call| call.called);
        }

        // A call without `wait` needs only a few round trips. If it took much longer, its server
        // was slow, so the checks skip the period in which that call was pending.
        let is_slow = |call: &&Call| call.wait.is_zero() && call.decided > call.called + MARGIN / 2;
        let slow_calls = history
            .calls
            .iter()
            .filter(is_slow)
            .map(|call| call.called..call.decided);
        let mut sorted: Vec<_> = history
            .disturbances
            .iter()
            .cloned()
            .chain(slow_calls)
            .collect();
        sorted.sort_by_key(|period| period.start);
        let mut disturbances = Vec::<Range<Duration>>::new();
        for period in sorted {
            // Choose how long the checks stay suspended after the stall. After a short stall, a
            // waiter still acquires the lock that was reserved for it, only later. After a longer
            // stall, an unclaimed reservation may block the lock until it expires.
            let is_short = period.end < period.start + MARGIN;
            let aftermath = if is_short {
                MARGIN
            } else {
                RESERVATION + MARGIN
            };
            let period = period.start.saturating_sub(MARGIN)..period.end + aftermath;
            match disturbances.last_mut() {
                Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
                _ => disturbances.push(period),
            }
        }
        Self { keys, disturbances }
    }

    fn is_disturbed(&self, at: Duration) -> bool {
        let next = self.disturbances.partition_point(|period| period.end <= at);
        self.disturbances
            .get(next)
            .is_some_and(|period| period.contains(&at))
    }

    /// Returns the calls for `key` that were in progress at any time between `from - MARGIN` and
    /// `to`.
    fn calls(&self, key: &str, from: Duration, to: Duration) -> impl Iterator<Item = &'a Call> {
        let KeyCalls { calls, longest } = &self.keys[key];
        let first = calls.partition_point(|call| call.called + *longest + MARGIN < from);
        let candidates = calls[first..]
            .iter()
            .copied()
            .take_while(move |call| call.called <= to);
        candidates.filter(move |call| call.ended + MARGIN >= from)
    }

    fn holders(&self, key: &str, at: Duration) -> impl Iterator<Item = &'a Call> {
        self.calls(key, at, at)
            .filter(move |call| may_hold(call, at))
    }

    /// Returns the other calls for any key of `call` that were in progress at the time `at`.
    fn rivals(&self, call: &Call, at: Duration) -> impl Iterator<Item = &'a Call> {
        let calls = call
            .keys
            .iter()
            .flat_map(move |key| self.calls(key, at, at));
        calls.filter(move |other| !std::ptr::eq(*other, call))
    }

    /// Returns whether `key` has a holder that conflicts with `call`, or has no permit left for it.
    fn is_full(&self, key: &str, call: &Call, at: Duration) -> bool {
        let mut holders = self
            .holders(key, at)
            .filter(|holder| !std::ptr::eq(*holder, call));
        let mut count = 0;
        holders.any(|holder| {
            count += 1;
            excludes(holder, call) || matches!(call.mode, Mode::Permits(limit) if count >= limit)
        })
    }

    fn is_blocked(&self, call: &Call, at: Duration) -> bool {
        call.keys.iter().any(|key| self.is_full(key, call, at))
    }

    /// Returns whether there was a valid reason to reject `call` (check 1 in the module docs).
    fn explains_refusal(&self, call: &Call) -> bool {
        instants(call.decided.min(call.called + call.wait), call.decided).any(|at| {
            self.is_disturbed(at)
                || self.is_blocked(call, at)
                || self.is_due_to_another(call, at)
                || self.is_behind_a_writer(call, at)
        })
    }

    /// Returns the longest time for which `call` waited while its keys had no holder, if that time
    /// exceeds `limit` (check 2 in the module docs).
    fn excessive_delay(&self, call: &Call, limit: Duration) -> Option<Duration> {
        if call.decided <= call.called + limit {
            return None;
        }
        let mut idle_since = call.called;
        let mut longest = Duration::ZERO;
        for at in instants(call.called, call.decided) {
            // The margin extends only the end of each hold, so that a gap gets it once.
            let holds = |other: &Call| other.decided <= at && may_hold(other, at);
            let has_holder = || self.rivals(call, at).any(holds);
            if self.is_disturbed(at) || has_holder() {
                idle_since = at;
            }
            longest = longest.max(at.saturating_sub(idle_since));
        }
        (longest > limit).then_some(longest)
    }

    /// Returns whether an earlier caller was about to acquire one of the keys of `call`. A caller
    /// that later failed with `Busy` does not count.
    fn is_due_to_another(&self, call: &Call, at: Duration) -> bool {
        self.rivals(call, at).any(|other| {
            // Redis may grant a request just after its caller has abandoned it. That blocks `call`
            // even if the other caller arrived later.
            let may_be_granted =
                other.outcome == Outcome::Abandoned && other.decided <= at + MARGIN;
            let was_ahead = may_wait(other, at) && other.called <= call.called + MARGIN;
            (may_be_granted || was_ahead && other.outcome != Outcome::Refused)
                && !self.is_blocked(other, at)
        })
    }

    /// Returns whether, at the time `at`, another caller was waiting for the current holders to
    /// release a key of `call`. The queue does not let `call` overtake such a waiter.
    fn is_behind_a_writer(&self, call: &Call, at: Duration) -> bool {
        call.keys.iter().any(|key| {
            self.calls(key, at, at).any(|other| {
                // A manager removes a finished waiter from the queue before it sends another
                // request, so `MARGIN` does not apply to calls of the same manager.
                let has_left = other.manager == call.manager && other.decided <= call.called;
                !std::ptr::eq(other, call)
                    && may_wait(other, at)
                    && !has_left
                    && self.is_full(key, other, at)
            })
        })
    }
}
