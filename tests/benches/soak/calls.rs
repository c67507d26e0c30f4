//! The kinds of call in the workload: annotated functions with various options, and the guard API.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::{
    Key, Lease, LockError, LockErrorKind, LockGuard, LockManager, LockRequest, OnDrop,
    ReleaseOutcome, redis_lock,
};
use tests::call_log::CallRecord;
use tests::history::Mode;

use crate::child::Worker;
use crate::tally::Tally;
use crate::workload::{Body, STEP};

/// The retention period for `hold_at_least` and `hold_after_ok`. It must be shorter than
/// [`tests::bystanders::MARGIN`]. Otherwise the checks in that module would treat a retained key as
/// free, and report a correct `Busy` error as a bug.
const HOLD: Duration = Duration::from_millis(50);

/// The `ttl` and `wait` options of the locks that processes hand off to each other. The check for a
/// full lease (guarantee 12) counts the ttl from the start of the call, so waiting uses up part of
/// the checked time. The ttl must exceed the wait by more than the longest injected process stall,
/// so that the check covers the whole stall.
pub(crate) const HAND_OFF_TTL: Duration = Duration::from_secs(5);
pub(crate) const HAND_OFF_WAIT: Duration = Duration::from_secs(3);

pub(crate) type Call = Pin<Box<dyn Future<Output = Result<(), LockError>> + Send>>;

/// A call that has not been polled yet.
pub(crate) struct PlannedCall {
    pub(crate) name: &'static str,
    pub(crate) call: Call,
    /// The maximum time that the call spends waiting for the lock and running its body.
    pub(crate) longest: Duration,
    pub(crate) record: Arc<CallRecord>,
}

/// Returns the next call for `worker` to make: a call for its assigned contended lock if it has
/// one, or else a random kind of call on a random key.
pub(crate) fn random_call(worker: &mut Worker, locks: &LockManager) -> PlannedCall {
    if let Some(contest) = worker.contest {
        return contest.call(worker);
    }
    let keys = worker.keys;
    let key = worker.random.below(keys);
    let other = (key + 1 + worker.random.below(keys - 1)) % keys;
    let kind = match worker.random.below(22) {
        8 | 9 | 12 | 19 | 20 if !worker.topology.supports_permits_and_fencing() => 0,
        10 if !worker.topology.supports_multi_key() => 0,
        kind => kind,
    };
    let mode = match kind {
        11 | 18 => Mode::Shared,
        12 | 19 => Mode::Permits(2),
        _ => Mode::Exclusive,
    };
    let is_multi_key =
        kind == 10 || kind == 21 && worker.topology.supports_multi_key() && worker.random.one_in(2);
    let keys = if is_multi_key {
        vec![key, other]
    } else {
        vec![key]
    };
    let mut body = Body::any(worker).of(mode);
    let record = body.log(
        &worker.calls,
        &keys
            .iter()
            .map(|key| format!("k:{key}"))
            .collect::<Vec<_>>(),
    );
    // With `renew`, make more bodies run past the ttl, so that renewals are exercised.
    if (3..6).contains(&kind) && worker.random.one_in(6) {
        body.length += worker.random.millis(0, 1_200);
    }
    let longest = body.wait + body.length * 2;
    let guard_calls = GuardCalls {
        locks: locks.clone(),
        tally: Arc::clone(&worker.tally),
    };
    let (name, call): (_, Call) = match kind {
        0 | 1 => ("plain", Box::pin(plain(key, body))),
        2 => (
            "cancelled_when_lost",
            Box::pin(cancelled_when_lost(key, body)),
        ),
        3 => ("renewed", Box::pin(renewed(key, body))),
        4 => (
            "renewed_for_a_while",
            Box::pin(renewed_for_a_while(key, body)),
        ),
        5 => (
            "renewed_and_cancelled_when_lost",
            Box::pin(renewed_and_cancelled_when_lost(key, body)),
        ),
        6 | 7 => (
            "released_in_background",
            Box::pin(released_in_background(key, body)),
        ),
        8 | 9 => ("fenced", Box::pin(fenced(key, body))),
        10 => ("several", Box::pin(several([key, other], body))),
        11 => ("shared", Box::pin(shared(key, body))),
        12 => ("one_of_two", Box::pin(one_of_two(key, body))),
        13 => (
            "guard API, dropped",
            Box::pin(guard_calls.dropped(key, body)),
        ),
        14 => (
            "guard API, extended",
            Box::pin(guard_calls.extended(key, body)),
        ),
        15 => ("joined", Box::pin(joined(key, body))),
        16 => ("held_at_least", Box::pin(held_at_least(key, body))),
        17 => ("held_after_ok", Box::pin(held_after_ok(key, body))),
        18 => (
            "guard API, shared",
            Box::pin(guard_calls.released(keys, body)),
        ),
        19 => (
            "guard API, semaphore",
            Box::pin(guard_calls.released(keys, body)),
        ),
        20 => ("guard API, fenced", Box::pin(guard_calls.fenced(key, body))),
        _ => (
            "guard API, released",
            Box::pin(guard_calls.released(keys, body)),
        ),
    };
    PlannedCall {
        name,
        call,
        longest,
        record,
    }
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, on_cancel = release, lease = lock)]
async fn plain(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, on_lost = cancel, on_cancel = release, lease = lock)]
async fn cancelled_when_lost(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, renew, on_cancel = release, lease = lock)]
async fn renewed(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, renew, max_hold = body.ttl + STEP, on_cancel = release, lease = lock)]
async fn renewed_for_a_while(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, renew, on_lost = cancel, on_cancel = release, lease = lock)]
async fn renewed_and_cancelled_when_lost(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, release = background, on_cancel = release, lease = lock)]
async fn released_in_background(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, fenced, on_cancel = release, lease = lock)]
pub(crate) async fn fenced(key: u64, body: Body) -> Result<(), LockError> {
    run_fenced(body, lock).await;
    Ok(())
}

/// Runs a body, and then writes to the database with the lease's fencing token.
pub(crate) async fn run_fenced(mut body: Body, lock: &Lease) {
    let fence = lock.fence().expect("a fenced lease has a fencing token");
    let mut section = body.enter(lock);
    section.hold_for(body.length).await;
    let accepted = body.database.write(lock.key(), fence).await;
    // The database rejects this write only after a later holder has written with a higher fencing
    // token. No such holder can exist until this lease has expired.
    assert!(
        accepted || Instant::now() >= section.deadline,
        "the write of {} was rejected during its lease",
        lock.token()
    );
    body.tally.add(if accepted {
        "write accepted"
    } else {
        "write refused"
    });
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, on_cancel = release, lease = lock)]
async fn joined(key: u64, body: Body) -> Result<(), LockError> {
    let mut section = body.enter(lock);
    section.hold_for(body.length).await;
    match nested(key, body.ttl, lock.token()).await {
        Err(error) if error.kind() == LockErrorKind::Reentrant => {
            assert!(
                lock.remaining().is_zero(),
                "{error}, but the lease is still valid"
            );
            Ok(())
        }
        joined => joined,
    }
}

#[redis_lock(key = "k:<key>", ttl = ttl, lease = lock)]
async fn nested(key: u64, ttl: Duration, token: &str) -> Result<(), LockError> {
    assert_eq!(
        lock.token(),
        token,
        "a nested call re-enters the same lease"
    );
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, hold_at_least = HOLD, on_cancel = release, lease = lock)]
async fn held_at_least(key: u64, body: Body) -> Result<(), LockError> {
    run_retained(body, lock, HOLD).await;
    Ok(())
}

/// Runs a body under `hold_at_least = period`, and records the retention in the history.
pub(crate) async fn run_retained(body: Body, lock: &Lease, period: Duration) {
    let mut section = body.enter(lock);
    section.hold_for(body.length).await;
    let held_until = section.requested + period;
    section.leave(&body, held_until);
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, hold_after_ok = HOLD, on_cancel = release, lease = lock)]
async fn held_after_ok(key: u64, body: Body) -> Result<(), LockError> {
    let mut section = body.enter(lock);
    section.hold_for(body.length).await;
    section.leave(&body, Instant::now() + HOLD);
    Ok(())
}

#[redis_lock(key = "k:<key>", for key in keys, ttl = body.ttl, wait = body.wait, on_cancel = release, lease = lock)]
async fn several(keys: [u64; 2], body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, shared, on_cancel = release, lease = lock)]
async fn shared(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

#[redis_lock(key = "k:<key>", ttl = body.ttl, wait = body.wait, permits = 2, on_cancel = release, lease = lock)]
async fn one_of_two(key: u64, body: Body) -> Result<(), LockError> {
    body.run(lock).await;
    Ok(())
}

/// Calls that use the guard API.
pub(crate) struct GuardCalls {
    pub(crate) locks: LockManager,
    pub(crate) tally: Arc<Tally>,
}

impl GuardCalls {
    fn request(&self, keys: &[u64], body: &Body) -> LockRequest {
        let request = match keys {
            [key] => self.locks.lock(Key::verbatim(format!("k:{key}")), body.ttl),
            several => self.locks.lock_all(
                several
                    .iter()
                    .map(|key| format!("k:{key}"))
                    .map(Key::verbatim),
                body.ttl,
            ),
        };
        let request = match body.mode {
            Mode::Exclusive => request,
            Mode::Shared => request.shared(),
            Mode::Permits(most) => request.permits(most),
        };
        request.wait(body.wait)
    }

    async fn released(self, keys: Vec<u64>, body: Body) -> Result<(), LockError> {
        let guard = self.request(&keys, &body).acquire(OnDrop::Release).await?;
        body.run(&guard).await;
        self.release(guard).await;
        Ok(())
    }

    async fn fenced(self, key: u64, body: Body) -> Result<(), LockError> {
        let guard = self
            .request(&[key], &body)
            .fenced()
            .acquire(OnDrop::Release)
            .await?;
        body.run(&guard).await;
        self.release(guard).await;
        Ok(())
    }

    async fn dropped(self, key: u64, body: Body) -> Result<(), LockError> {
        let guard = self.request(&[key], &body).acquire(OnDrop::Release).await?;
        body.run(&guard).await;
        drop(guard);
        Ok(())
    }

    async fn extended(self, key: u64, body: Body) -> Result<(), LockError> {
        let guard = self.request(&[key], &body).acquire(OnDrop::Release).await?;
        let mut section = body.enter(&guard);
        section.hold_for(body.length).await;
        let extended = guard.extend(body.ttl).await;
        section.hold_for(body.length).await;
        drop(section);
        self.release(guard).await;
        extended
    }

    /// Releases the lock. Panics if the release reports `NotHeld` before the local deadline.
    pub(crate) async fn release(&self, guard: LockGuard) {
        let deadline = Instant::now() + guard.remaining();
        let key = guard.key().to_owned();
        let token = guard.token().to_owned();
        if guard.release().await == ReleaseOutcome::NotHeld {
            // No other client deletes keys and Redis loses no acknowledged lock in this test, so
            // the key can only be gone if the lease has expired.
            assert!(
                Instant::now() >= deadline,
                "{key} of {token} was lost before its local deadline"
            );
            self.tally.add("not held");
        }
    }
}
