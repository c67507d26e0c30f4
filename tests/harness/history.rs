//! Records critical sections and checks them for violations of mutual exclusion.
//!
//! All times are nanoseconds on the machine's monotonic clock, so the histories of several
//! processes can be merged.
//!
//! No conflicting critical section may start while a section runs and the local deadline that the
//! library reported for it has not passed. If the test also records the [`Call`], the section is
//! protected for its full ttl, even if the library reported an earlier deadline.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write as _};
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::clock::{instant_ns, now_ns, wall_clock_jumped};
use crate::lock;

/// The mode in which a key is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Mode {
    /// Excludes every other holder.
    #[default]
    Exclusive,
    /// Admits any number of non-exclusive holders.
    Shared,
    /// Acquired only while there are fewer than this many other holders, none of them exclusive.
    Permits(u32),
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => write!(f, "exclusive"),
            Self::Shared => write!(f, "shared"),
            Self::Permits(most) => write!(f, "permits:{most}"),
        }
    }
}

impl FromStr for Mode {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match (text, text.strip_prefix("permits:")) {
            ("exclusive", _) => Ok(Self::Exclusive),
            ("shared", _) => Ok(Self::Shared),
            (_, Some(most)) => most.parse().map(Self::Permits).map_err(drop),
            _ => Err(()),
        }
    }
}

/// The time and ttl of a lock request, as recorded by the caller rather than reported by the
/// library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// When the lock was requested, in nanoseconds.
    pub at: u64,
    /// The requested ttl, in nanoseconds.
    pub ttl: u64,
}

impl Call {
    /// Returns the earliest time at which a full lease can end: the ttl after the call, less the
    /// drift allowance.
    ///
    /// The lease counts from the last request, which a caller cannot observe. That request was not
    /// sent before the call, so this bound is always safe. It is too early by the time that the
    /// call spent waiting.
    fn full_lease_end(self) -> u64 {
        let drift = self.ttl / 100 + 2_000_000;
        self.at.saturating_add(self.ttl.saturating_sub(drift))
    }
}

/// One execution of a critical section. A multi-key call has one interval for each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interval {
    /// The locked key.
    pub key: String,
    /// When the body started, in nanoseconds.
    pub start: u64,
    /// When the body ended, in nanoseconds, or `u64::MAX` if no end was recorded.
    pub end: u64,
    /// The holder's local deadline, in nanoseconds.
    pub deadline: u64,
    /// The token of the acquisition.
    pub token: String,
    /// The fencing token, if there is one.
    pub fence: Option<u64>,
    /// The lock mode.
    pub mode: Mode,
    /// When the successful request was sent, in nanoseconds. Redis granted the lock between this
    /// time and `start`.
    pub requested: u64,
    /// The call that acquired the lock, if it was recorded with [`Section::require_full_lease`].
    pub call: Option<Call>,
}

impl Interval {
    // Returns the end of the body or of its lease, whichever comes first. A body may outlive its
    // lease, and another body that starts after the lease has ended is not a violation.
    fn valid_until(&self) -> u64 {
        self.end.min(
            self.deadline
                .max(self.call.map_or_default(Call::full_lease_end)),
        )
    }

    fn was_valid(&self) -> bool {
        self.start < self.valid_until()
    }

    fn is_exclusive(&self) -> bool {
        self.mode == Mode::Exclusive
    }

    fn is_valid_at(&self, at: u64) -> bool {
        (self.start..self.valid_until()).contains(&at)
    }
}

/// A violation of the lock's guarantees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The second body started while the first was running with a valid lease, and at least one of
    /// them is exclusive.
    Overlap {
        /// The earlier holder.
        first: Interval,
        /// The later holder.
        second: Interval,
    },
    /// The second body started within the ttl of the first, after the library had reported an
    /// earlier deadline.
    ShortLease {
        /// The holder whose lease was too short.
        first: Interval,
        /// The next holder.
        second: Interval,
    },
    /// The second body started later, but its fencing token is not greater.
    Fence {
        /// The earlier holder with the greatest fencing token so far.
        first: Interval,
        /// The later holder.
        second: Interval,
    },
    /// A semaphore permit was granted while all permits were taken.
    TooManyHolders {
        /// The holders that left no permit for `second`. Normally this is the smallest set of other
        /// holders at any moment between the request of `second` and the start of its body. If that
        /// set left a permit free, this is the set at the start of the body, which exceeds the
        /// limit in every possible order of acquisition.
        others: Vec<Interval>,
        /// The holder that exceeded the limit.
        second: Interval,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, earlier, second) = match self {
            Self::Overlap { first, second } => ("overlap", std::slice::from_ref(first), second),
            Self::ShortLease { first, second } => (
                "overlap within the ttl",
                std::slice::from_ref(first),
                second,
            ),
            Self::Fence { first, second } => (
                "fencing token did not increase",
                std::slice::from_ref(first),
                second,
            ),
            Self::TooManyHolders { others, second } => ("too many", &others[..], second),
        };
        write!(f, "{}: {what}", second.key)?;
        let zero = earlier.first().unwrap_or(second).start;
        for interval in earlier.iter().chain([second]) {
            let from_first = |at: u64| (i128::from(at) - i128::from(zero)) / 1_000;
            write!(
                f,
                "; {} was there from {} µs",
                interval.token,
                from_first(interval.start)
            )?;
            match interval.end {
                u64::MAX => write!(f, " and never left")?,
                end => write!(f, " to {} µs", from_first(end))?,
            }
            write!(
                f,
                ", its lease valid to {} µs",
                from_first(interval.deadline)
            )?;
            if let Some(call) = interval.call {
                write!(
                    f,
                    ", a full lease to {} µs",
                    from_first(call.full_lease_end())
                )?;
            }
            if !interval.is_exclusive() {
                write!(f, ", {}", interval.mode)?;
            }
            if let Some(fence) = interval.fence {
                write!(f, ", fence {fence}")?;
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Held {
    mode: Mode,
    requested: u64,
}

/// A history of critical sections. Clones share the same history.
#[derive(Clone, Default)]
pub struct History {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    intervals: Mutex<Vec<Interval>>,
    file: Option<File>,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty history that is also appended to a file. Several processes can share the
    /// file.
    ///
    /// A line is written when a section starts and when it ends, so the file shows what a killed
    /// process was doing.
    ///
    /// # Panics
    ///
    /// If the file cannot be opened.
    #[must_use]
    pub fn to_file(path: &Path) -> Self {
        let file = OpenOptions::new().create(true).append(true).open(path);
        let file =
            file.unwrap_or_else(|error| panic!("{} cannot be written: {error}", path.display()));
        Self {
            shared: Arc::new(Shared {
                file: Some(file),
                ..Shared::default()
            }),
        }
    }

    /// Loads a file that was written through [`to_file`](Self::to_file).
    ///
    /// If a section has no recorded end because its process was killed, it lasts until its lease
    /// expires.
    ///
    /// # Panics
    ///
    /// If the file cannot be read or is not a history.
    #[must_use]
    pub fn load(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_else(|error| {
            panic!("the history {} cannot be read: {error}", path.display())
        });
        let mut open: HashMap<&str, usize> = HashMap::new();
        let mut intervals: Vec<Interval> = Vec::new();
        // Ignore an incomplete last line. Its process is still writing it or was killed.
        let whole = text.rfind('\n').map_or_default(|end| &text[..end]);
        for line in whole.lines() {
            apply(line, &mut open, &mut intervals).unwrap_or_else(|| {
                panic!(
                    "the history {} has an invalid line: {line:?}",
                    path.display()
                )
            });
        }
        let history = Self::new();
        *lock(&history.shared.intervals) = intervals;
        history
    }

    /// Records a completed exclusive section.
    ///
    /// # Panics
    ///
    /// If the file of this history cannot be written.
    pub fn record(
        &self,
        key: &str,
        start: Instant,
        end: Instant,
        deadline: Instant,
        token: &str,
        fence: Option<u64>,
    ) {
        let held = Held {
            mode: Mode::Exclusive,
            requested: instant_ns(start),
        };
        self.enter_at(
            held,
            key,
            instant_ns(start),
            instant_ns(deadline),
            token,
            fence,
        )
        .leave_at(instant_ns(end));
    }

    /// Records a completed section in any mode, which was granted at `start`.
    ///
    /// # Panics
    ///
    /// If the file of this history cannot be written.
    pub fn record_as(
        &self,
        mode: Mode,
        key: &str,
        start: Instant,
        end: Instant,
        deadline: Instant,
        token: &str,
    ) {
        let held = Held {
            mode,
            requested: instant_ns(start),
        };
        self.enter_at(
            held,
            key,
            instant_ns(start),
            instant_ns(deadline),
            token,
            None,
        )
        .leave_at(instant_ns(end));
    }

    /// Records that a body starts now. It ends when the returned section is dropped.
    ///
    /// Call it when the lock is held, and drop the section before the lock is released.
    ///
    /// # Panics
    ///
    /// If the file of this history cannot be written.
    #[must_use = "the section ends when this is dropped"]
    pub fn enter(&self, key: &str, deadline: Instant, token: &str, fence: Option<u64>) -> Section {
        let start = now_ns();
        let held = Held {
            mode: Mode::Exclusive,
            requested: start,
        };
        self.enter_at(held, key, start, instant_ns(deadline), token, fence)
    }

    /// Like [`enter`](Self::enter), for any mode. A multi-key call enters once for each key.
    ///
    /// `requested` is when the successful request was sent. Other holders may acquire and release
    /// the lock between the grant and this call, so a permit is a violation only if none was free
    /// at any moment since `requested`.
    ///
    /// # Panics
    ///
    /// If the file of this history cannot be written.
    #[must_use = "the section ends when this is dropped"]
    pub fn enter_as(
        &self,
        mode: Mode,
        key: &str,
        requested: Instant,
        deadline: Instant,
        token: &str,
    ) -> Section {
        let start = now_ns();
        let held = Held {
            mode,
            requested: instant_ns(requested).min(start),
        };
        self.enter_at(held, key, start, instant_ns(deadline), token, None)
    }

    fn enter_at(
        &self,
        held: Held,
        key: &str,
        start: u64,
        deadline: u64,
        token: &str,
        fence: Option<u64>,
    ) -> Section {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let Held { mode, requested } = held;
        let id = format!("{}-{}", process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let fence_text = fence.map_or_else(|| "-".into(), |fence| fence.to_string());
        let start_text = start.to_string();
        let deadline_text = deadline.to_string();
        let mode_text = mode.to_string();
        let asked_text = requested.to_string();
        let words = [
            "enter",
            &id,
            key,
            &start_text,
            &deadline_text,
            token,
            &fence_text,
            &mode_text,
            &asked_text,
        ];
        // An exclusive section omits the mode and the request time.
        self.write(if mode == Mode::Exclusive {
            &words[..7]
        } else {
            &words
        });
        let key = key.into();
        let token = token.into();
        let interval = Interval {
            key,
            start,
            end: u64::MAX,
            deadline,
            token,
            fence,
            mode,
            requested,
            call: None,
        };
        let mut intervals = lock(&self.shared.intervals);
        intervals.push(interval);
        Section {
            history: self.clone(),
            index: intervals.len() - 1,
            id,
            left: false,
        }
    }

    // Each line is a single `write`, so that the lines of several processes do not interleave.
    fn write(&self, words: &[&str]) {
        let Some(mut file) = self.shared.file.as_ref() else {
            return;
        };
        let line = line(words);
        file.write_all(line.as_bytes())
            .expect("failed to write the history file");
    }

    /// Returns the smallest part of this history that shows a violation.
    #[must_use]
    pub fn part(&self, violation: &Violation) -> Self {
        let intervals = match violation {
            Violation::Overlap { first, second }
            | Violation::ShortLease { first, second }
            | Violation::Fence { first, second } => {
                vec![first.clone(), second.clone()]
            }
            // Keep every holder that was present at a moment when the permit could have been
            // granted.
            Violation::TooManyHolders { second, .. } => {
                let overlaps = |one: &Interval| {
                    one.key == second.key
                        && one.start <= second.start
                        && one.valid_until() > second.requested
                };
                self.intervals().into_iter().filter(overlaps).collect()
            }
        };
        let part = Self::new();
        *lock(&part.shared.intervals) = intervals;
        part
    }

    /// Returns all intervals, in the order in which they were recorded.
    #[must_use]
    pub fn intervals(&self) -> Vec<Interval> {
        lock(&self.shared.intervals).clone()
    }

    /// Returns the number of intervals.
    #[must_use]
    pub fn len(&self) -> usize {
        lock(&self.shared.intervals).len()
    }

    /// Returns whether there are no intervals.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns all violations.
    ///
    /// An interval lasts until its body ends or its lease expires, whichever is first. A body that
    /// starts after its lease has expired is ignored. An exclusive holder must be alone, and a
    /// permit holder must find fewer other holders than its limit. The exact time of a grant is
    /// unknown, so only certain violations are reported.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        let all = lock(&self.shared.intervals);
        let mut keys: BTreeMap<&str, Vec<&Interval>> = BTreeMap::new();
        for interval in all.iter().filter(|interval| interval.was_valid()) {
            keys.entry(&interval.key).or_default().push(interval);
        }
        let mut violations = Vec::new();
        for mut intervals in keys.into_values() {
            intervals.sort_by_key(|interval| interval.start);
            let mut last_to_leave: Option<&Interval> = None;
            let mut last_exclusive: Option<&Interval> = None;
            let mut highest_fence: Option<&Interval> = None;
            let mut shared_holders = SharedHolders::new(&intervals);
            for second in intervals {
                let conflicting = if second.is_exclusive() {
                    last_to_leave
                } else {
                    last_exclusive
                };
                if let Some(first) = conflicting.filter(|first| second.start < first.valid_until())
                {
                    let first = first.clone();
                    let second = second.clone();
                    violations.push(if second.start < first.deadline {
                        Violation::Overlap { first, second }
                    } else {
                        Violation::ShortLease { first, second }
                    });
                }
                let outlasts = |last: Option<&Interval>| {
                    last.is_none_or(|first| first.valid_until() < second.valid_until())
                };
                if outlasts(last_to_leave) {
                    last_to_leave = Some(second);
                }
                if second.is_exclusive() && outlasts(last_exclusive) {
                    last_exclusive = Some(second);
                }
                violations.extend(shared_holders.admit(second));
                if second.fence.is_some() {
                    if let Some(first) = highest_fence.filter(|first| first.fence >= second.fence) {
                        violations.push(Violation::Fence {
                            first: first.clone(),
                            second: second.clone(),
                        });
                    } else {
                        highest_fence = Some(second);
                    }
                }
            }
        }
        violations
    }

    /// Asserts that there are no violations.
    ///
    /// # Panics
    ///
    /// If there is a violation, or if the history is empty, which would prove nothing.
    #[track_caller]
    pub fn assert_clean(&self) {
        assert!(
            !self.is_empty(),
            "the history is empty: no critical section was recorded"
        );
        let violations = self.violations();
        let first: Vec<String> = violations
            .iter()
            .take(10)
            .map(ToString::to_string)
            .collect();
        assert!(
            violations.is_empty(),
            "{} violations in {} sections, starting with: {first:#?}\nThe wall clock, by which Redis expires keys, jumped forward by \
             {:.3} s during the test.",
            violations.len(),
            self.len(),
            wall_clock_jumped()
        );
    }
}

/// Uses the file format that [`History::load`] reads.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, interval) in self.intervals().iter().enumerate() {
            let Interval {
                key,
                start,
                end,
                deadline,
                token,
                fence,
                mode,
                requested,
                call,
            } = interval;
            let fence = fence.map_or_else(|| "-".into(), |fence| fence.to_string());
            let numbers =
                [id as u64, *start, *deadline, *requested, *end].map(|number| number.to_string());
            let [id, start, deadline, requested, end] = numbers.each_ref().map(String::as_str);
            f.write_str(&line(&[
                "enter",
                id,
                key,
                start,
                deadline,
                token,
                &fence,
                &mode.to_string(),
                requested,
            ]))?;
            if let Some(Call { at, ttl }) = call {
                f.write_str(&line(&["call", id, &at.to_string(), &ttl.to_string()]))?;
            }
            if interval.end != u64::MAX {
                f.write_str(&line(&["leave", id, end]))?;
            }
        }
        Ok(())
    }
}

fn line(words: &[&str]) -> String {
    let mut line = String::new();
    for word in words {
        let word = word
            .replace('%', "%25")
            .replace('\t', "%09")
            .replace('\n', "%0A")
            .replace('\r', "%0D");
        write!(line, "{word}\t").expect("writing to a String does not fail");
    }
    line.push('\n');
    line
}

/// The non-exclusive holders of one key.
struct SharedHolders<'a> {
    /// The earlier holders that may still overlap with the request for a permit.
    others: Vec<&'a Interval>,
    /// The longest time from a permit request to the start of its body. `None` if there are no
    /// permit holders, in which case nothing is tracked.
    longest: Option<u64>,
}

impl<'a> SharedHolders<'a> {
    fn new(intervals: &[&Interval]) -> Self {
        let permit_holders = intervals
            .iter()
            .filter(|interval| matches!(interval.mode, Mode::Permits(_)));
        let longest = permit_holders
            .map(|interval| interval.start.saturating_sub(interval.requested))
            .max();
        Self {
            others: Vec::new(),
            longest,
        }
    }

    /// Adds a holder and checks its permit. Holders must be added in order of their start times.
    fn admit(&mut self, second: &'a Interval) -> Option<Violation> {
        let longest = self.longest.filter(|_| !second.is_exclusive())?;
        let from = second.start.saturating_sub(longest);
        self.others.retain(|other| other.valid_until() > from);
        let violation = match second.mode {
            Mode::Permits(most) => {
                let fewest = self
                    .fewest(second)
                    .filter(|others| others.len() >= most as usize);
                fewest.or_else(|| self.over_limit_in_any_order(second, most))
            }
            Mode::Shared | Mode::Exclusive => None,
        };
        self.others.push(second);
        violation.map(|others| Violation::TooManyHolders {
            others: others.into_iter().cloned().collect(),
            second: second.clone(),
        })
    }

    /// Returns the smallest set of other holders at any moment between the request of `second` and
    /// the start of its body. The set shrinks only when a holder's section or lease ends, so only
    /// those moments and the time of the request are examined.
    fn fewest(&self, second: &Interval) -> Option<Vec<&'a Interval>> {
        let leaving = self.others.iter().map(|other| other.valid_until());
        let moments = leaving
            .filter(|at| (second.requested..=second.start).contains(at))
            .chain([second.requested]);
        let there = |at| {
            self.others
                .iter()
                .copied()
                .filter(|other| other.is_valid_at(at))
                .collect::<Vec<&Interval>>()
        };
        moments.map(there).min_by_key(Vec::len)
    }

    /// Returns the other holders at the start of `second` if no order of acquisition could have
    /// admitted all of them and `second`. Whichever holder acquired its permit last did so while
    /// all the others held theirs, so at least one holder's `permits` limit must allow that many
    /// holders.
    fn over_limit_in_any_order(&self, second: &Interval, most: u32) -> Option<Vec<&'a Interval>> {
        let number = |other: &Interval| match other.mode {
            Mode::Permits(number) if other.is_valid_at(second.start) => Some(number),
            _ => None,
        };
        let within = |limit: u32| {
            let counts =
                move |other: &&Interval| number(other).is_some_and(|number| number <= limit);
            self.others.iter().copied().filter(counts)
        };
        let greater = self
            .others
            .iter()
            .filter_map(|other| number(other))
            .filter(|limit| *limit > most);
        let mut limits = [most].into_iter().chain(greater);
        limits
            .find(|limit| within(*limit).count() >= *limit as usize)
            .map(|limit| within(limit).collect())
    }
}

/// A body that is running.
pub struct Section {
    history: History,
    index: usize,
    id: String,
    left: bool,
}

impl Section {
    /// Updates the local deadline.
    ///
    /// # Panics
    ///
    /// If the file of the history cannot be written.
    pub fn set_deadline(&self, deadline: Instant) {
        let deadline = instant_ns(deadline);
        self.history
            .write(&["deadline", &self.id, &deadline.to_string()]);
        lock(&self.history.shared.intervals)[self.index].deadline = deadline;
    }

    /// Records that the lock was requested at `called` with this `ttl`, which enables the
    /// full-lease check for this section.
    ///
    /// # Panics
    ///
    /// If the file of the history cannot be written.
    pub fn require_full_lease(&self, called: Instant, ttl: Duration) {
        let call = Call {
            at: instant_ns(called),
            ttl: u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX),
        };
        self.history.write(&[
            "call",
            &self.id,
            &call.at.to_string(),
            &call.ttl.to_string(),
        ]);
        lock(&self.history.shared.intervals)[self.index].call = Some(call);
    }

    fn leave_at(mut self, end: u64) {
        self.leave(end);
    }

    fn leave(&mut self, end: u64) {
        if !self.left {
            self.left = true;
            lock(&self.history.shared.intervals)[self.index].end = end;
            self.history.write(&["leave", &self.id, &end.to_string()]);
        }
    }
}

impl Drop for Section {
    fn drop(&mut self) {
        self.leave(now_ns());
    }
}

fn apply<'a>(
    line: &'a str,
    open: &mut HashMap<&'a str, usize>,
    intervals: &mut Vec<Interval>,
) -> Option<()> {
    let decoded = |word: &str| {
        word.replace("%0D", "\r")
            .replace("%0A", "\n")
            .replace("%09", "\t")
            .replace("%25", "%")
    };
    let mut words = line.split('\t');
    let kind = words.next()?;
    let id = words.next()?;
    match kind {
        "enter" => {
            open.insert(id, intervals.len());
            let key = decoded(words.next()?);
            let start = words.next()?.parse().ok()?;
            let deadline = words.next()?.parse().ok()?;
            let token = decoded(words.next()?);
            let fence = match words.next()? {
                "-" => None,
                fence => Some(fence.parse().ok()?),
            };
            // The `enter` line of an exclusive section may omit the mode and the request time.
            let (mode, requested) = match words.next() {
                None | Some("") => (Mode::Exclusive, start),
                Some(mode) => (mode.parse().ok()?, words.next()?.parse().ok()?),
            };
            intervals.push(Interval {
                key,
                start,
                end: u64::MAX,
                deadline,
                token,
                fence,
                mode,
                requested,
                call: None,
            });
        }
        "call" => {
            let call = Call {
                at: words.next()?.parse().ok()?,
                ttl: words.next()?.parse().ok()?,
            };
            intervals[*open.get(id)?].call = Some(call);
        }
        "deadline" => intervals[*open.get(id)?].deadline = words.next()?.parse().ok()?,
        "leave" => intervals[*open.get(id)?].end = words.next()?.parse().ok()?,
        _ => return None,
    }
    Some(())
}
