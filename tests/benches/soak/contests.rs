//! Contended locks. One task in every process requests each of these locks in a loop, so that every
//! lock mode has waiters in several processes.

use std::time::Duration;

use lock_runtime::{LockError, redis_lock};
use tests::history::Mode;

use crate::calls::{Call, HAND_OFF_TTL, HAND_OFF_WAIT, PlannedCall, run_fenced, run_retained};
use crate::child::Worker;
use crate::topology::Topology;
use crate::workload::Body;

/// The `hold_at_least` period. About half of the bodies finish within it, so some releases retain
/// the key and others hand it off to a waiter.
const RETENTION: Duration = Duration::from_millis(10);

/// The mode of a contended lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Plain,
    Permits,
    Fenced,
    /// Readers and writers.
    Shared,
    /// Multi-key calls that lock two of three keys, mixed with single-key calls.
    Several,
    HoldAtLeast,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] = [
        Self::Plain,
        Self::Permits,
        Self::Fenced,
        Self::Shared,
        Self::Several,
        Self::HoldAtLeast,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Permits => "permits",
            Self::Fenced => "fenced",
            Self::Shared => "shared",
            Self::Several => "several keys",
            Self::HoldAtLeast => "hold_at_least",
        }
    }
}

/// The mode of each contended lock. Task `n` of every process competes for lock `n`.
const KINDS: [Kind; 10] = [
    Kind::Plain,
    Kind::Plain,
    Kind::Plain,
    Kind::Plain,
    Kind::Permits,
    Kind::Permits,
    Kind::Fenced,
    Kind::Shared,
    Kind::Several,
    Kind::HoldAtLeast,
];

/// A contended lock. Its keys use `number` as their hash tag, so they are in one Cluster slot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contest {
    number: usize,
    pub(crate) kind: Kind,
}

impl Contest {
    pub(crate) const COUNT: usize = KINDS.len();
    /// The prefix of every contended key.
    const PREFIX: &str = "lock:contest:{";

    pub(crate) fn new(number: usize) -> Self {
        Self {
            number,
            kind: KINDS[number],
        }
    }

    /// Returns the lock that the task with this index competes for, if any.
    pub(crate) fn of_task(task: u64, topology: Topology) -> Option<Self> {
        let contest = Self::new(
            usize::try_from(task)
                .ok()
                .filter(|task| *task < Self::COUNT)?,
        );
        let is_supported = topology.supports_permits_and_fencing()
            || !matches!(contest.kind, Kind::Permits | Kind::Fenced);
        is_supported.then_some(contest)
    }

    /// Returns the lock that a key in Redis belongs to, if any.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Some(Self::new(
            key.strip_prefix(Self::PREFIX)?
                .split_once('}')?
                .0
                .parse()
                .ok()?,
        ))
    }

    /// Returns a key in the same Cluster slot as this lock.
    pub(crate) fn key(self) -> String {
        format!("{}{}}}", Self::PREFIX, self.number)
    }

    /// Returns the keys of all contended locks.
    pub(crate) fn all_keys() -> Vec<String> {
        let keys = |contest: Self| {
            let count = if contest.kind == Kind::Several { 3 } else { 1 };
            (0..count).map(move |key| format!("{}:{key}", contest.key()))
        };
        (0..Self::COUNT).map(Self::new).flat_map(keys).collect()
    }

    /// Builds a call that acquires this contended lock and runs a body of random length.
    pub(crate) fn call(self, worker: &mut Worker) -> PlannedCall {
        let mode = match self.kind {
            Kind::Permits => Mode::Permits(2),
            Kind::Shared if !worker.random.one_in(3) => Mode::Shared,
            _ => Mode::Exclusive,
        };
        let mut keys = vec![if self.kind == Kind::Several {
            worker.random.below(3)
        } else {
            0
        }];
        if self.kind == Kind::Several && !worker.random.one_in(4) {
            keys.push((keys[0] + 1) % 3);
        }
        let mut body = self.body(worker).of(mode);
        let longest = body.wait + body.length * 2;
        let names: Vec<_> = keys
            .iter()
            .map(|key| format!("{}:{key}", self.key()))
            .collect();
        let record = body.log(&worker.calls, &names);
        let number = self.number;
        let call: Call = match (self.kind, &keys[..]) {
            (Kind::Permits, _) => Box::pin(one_of_two(number, body)),
            (Kind::Fenced, _) => Box::pin(fenced(number, body)),
            (Kind::Shared, _) if mode == Mode::Shared => Box::pin(shared(number, body)),
            (Kind::Several, &[first, second]) => Box::pin(several(number, [first, second], body)),
            (Kind::HoldAtLeast, _) => Box::pin(held_at_least(number, body)),
            _ => Box::pin(exclusive(number, keys[0], body)),
        };
        PlannedCall {
            name: self.kind.name(),
            call,
            longest,
            record,
        }
    }

    fn body(self, worker: &mut Worker) -> Body {
        let mut body = Body::any(worker);
        if self.kind == Kind::Permits {
            // Hold the permit long enough that a third holder would overlap if the limit of two
            // permits were ignored.
            body.length = worker.random.millis(20, 60);
            return body;
        }
        body.ttl = body.ttl.max(HAND_OFF_TTL);
        body.wait = HAND_OFF_WAIT;
        // Keep most bodies short. After a long body, the library briefly leaves the lock free for
        // clients that do not queue, instead of handing it off to the next waiter.
        if !worker.random.one_in(8) {
            body.length = if self.kind == Kind::Plain {
                Duration::ZERO
            } else {
                worker.random.millis(0, 20)
            };
        }
        body
    }
}

#[redis_lock(key = "contest:{<number>}:<key>", ttl = body.ttl, wait = body.wait, on_cancel = release, lease = lock)]
async fn exclusive(number: usize, key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "contest:{<number>}:0", ttl = body.ttl, wait = body.wait, permits = 2, on_cancel = release, lease = lock)]
async fn one_of_two(number: usize, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "contest:{<number>}:0", ttl = body.ttl, wait = body.wait, fenced, on_cancel = release, lease = lock)]
async fn fenced(number: usize, body: Body) -> Result<(), LockError> {
    run_fenced(body, lock).await;
    Ok(())
}

#[redis_lock(key = "contest:{<number>}:0", ttl = body.ttl, wait = body.wait, shared, on_cancel = release, lease = lock)]
async fn shared(number: usize, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "contest:{<number>}:<key>", for key in keys, ttl = body.ttl, wait = body.wait, on_cancel = release, lease = lock)]
async fn several(number: usize, keys: [u64; 2], body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "contest:{<number>}:0", ttl = body.ttl, wait = body.wait, hold_at_least = RETENTION, on_cancel = release, lease = lock)]
async fn held_at_least(number: usize, body: Body) -> Result<(), LockError> {
    run_retained(body, lock, RETENTION).await;
    Ok(())
}
