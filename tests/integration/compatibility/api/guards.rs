//! The guard API: requests, guards and leases.

use std::fmt::{Debug, Display};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use lock_runtime::{Lease, LockError, LockGuard, LockRequest, OnDrop, OnLost, ReleaseOutcome};

use super::{T, sends, spawns};

fn requests(request: LockRequest, tag: impl Display) {
    let request: LockRequest = request
        .wait(T)
        .renew()
        .max_hold(T)
        .shared()
        .permits(3u32)
        .fenced()
        .hold_at_least(T)
        .tag(tag);
    spawns::<Result<LockGuard, LockError>>(request.acquire(OnDrop::Release));
}

fn guards(guard: LockGuard) {
    let _: &Lease = &guard;
    spawns::<ReleaseOutcome>(guard.release());
}

fn leases<'a>(lease: &'a Lease) {
    fn keys<'a>(_: impl ExactSizeIterator<Item = &'a str> + Send + Sync) {}
    let _: &'a str = lease.key();
    keys::<'a>(lease.keys());
    let _: Option<u64> = lease.fence();
    let _: &'a str = lease.token();
    let _: Duration = lease.remaining();
    let _: bool = lease.is_lost();
    sends::<()>(lease.lost());
    sends::<Result<(), LockError>>(lease.extend(T));
}

const _: fn(LockRequest, Duration) -> LockRequest = LockRequest::hold_after_ok;
const _: fn(LockRequest, OnLost) -> LockRequest = LockRequest::on_lost;
const _: fn(LockGuard) -> String = LockGuard::detach;
const _: [OnDrop; 2] = [OnDrop::Hold, OnDrop::Release];
const _: [OnLost; 2] = [OnLost::Continue, OnLost::Cancel];
const _: fn(OnLost) -> bool = |value| matches!(value, OnLost::Continue | OnLost::Cancel);
const _: () = {
    const fn is_value<X: Debug + Copy + Eq + Default + 'static>() {}
    const fn has_markers<X: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    is_value::<OnLost>();
    has_markers::<OnLost>();
};

const _: fn(LockRequest) -> LockRequest = LockRequest::release_on_cancel;
