//! The traits that public types implement, the traits that users implement, and the limits.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::future::{Future, IntoFuture};
use std::hash::Hash;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::rc::Rc;

use lock_runtime::{
    Credentials, Faults, FromLockError, HeldLock, Holder, Key, KeyFault, Lease, Listing, LockError,
    LockErrorBuilder, LockErrorKind, LockGuard, LockManager, LockManagerBuilder, LockRequest,
    Locks, MAX_KEY_BYTES, MAX_KEYS, OnDrop, OnLost, OptionFault, ReleaseOutcome, Server,
    ServerRole, Snapshot, StoreError, StoreErrorKind, StoredKind, StoredLock, Succeeded, Topology,
    TopologyKind, Unfinished, WaitingCall,
};

use super::{AppError, Reply};

macro_rules! have {
    ($($ty:ty),+ => $bounds:tt) => { $(have!(@ $ty => $bounds);)+ };
    (@ $ty:ty => [$($bound:tt)+]) => { const _: () = { const fn has<X: $($bound)+>() {} has::<$ty>() }; };
}

have!(
    Credentials, Faults, HeldLock, Holder, KeyFault, Lease, Listing, LockError, LockErrorBuilder, LockErrorKind, LockGuard,
    LockManager, LockManagerBuilder, LockRequest, Locks, OptionFault, ReleaseOutcome, Server, ServerRole, Snapshot, StoreError,
    StoreErrorKind, StoredKind, StoredLock, Topology, TopologyKind, Unfinished, WaitingCall
    => [Debug + Send + Sync + Unpin + 'static]
);
have!(Credentials, Faults, Listing, LockError, LockManager, LockManagerBuilder, StoreError => [Clone]);
have!(
    HeldLock, Holder, KeyFault, Locks, Server, Snapshot, StoredKind, StoredLock, Topology, Unfinished, WaitingCall
    => [Clone + PartialEq + Eq + UnwindSafe + RefUnwindSafe]
);
have!(
    LockErrorKind, OnDrop, OptionFault, ReleaseOutcome, ServerRole, StoreErrorKind, TopologyKind
    => [Copy + Clone + PartialEq + Eq + UnwindSafe + RefUnwindSafe]
);
have!(Key => [Debug + Clone + Eq + Ord + Hash + Send + Sync + Unpin + 'static]);
have!(Credentials => [UnwindSafe + RefUnwindSafe]);
have!(
    HeldLock, Holder, KeyFault, LockErrorKind, Locks, OnDrop, OnLost, OptionFault, ReleaseOutcome, Server, ServerRole, Snapshot,
    StoreErrorKind, StoredKind, StoredLock, Topology, TopologyKind, Unfinished, WaitingCall
    => [Eq + Hash]
);
have!(Locks => [IntoIterator<Item = StoredLock>]);
have!(&'static Locks => [IntoIterator<Item = &'static StoredLock>]);
have!(KeyFault, LockError, OptionFault, StoreError, Unfinished => [Error + Display]);
have!(HeldLock, Snapshot, StoredLock, Topology, WaitingCall => [Display]);
have!(Locks, Snapshot => [Default]);

#[allow(drop_bounds)]
mod guard {
    use super::*;
    have!(LockGuard => [Deref<Target = Lease> + Drop]);
}

have!(Listing => [IntoFuture<
    Output = Result<Locks, LockError>,
    IntoFuture = Pin<Box<dyn Future<Output = Result<Locks, LockError>> + Send>>,
>]);
have!(Result<u8, LockError>, Result<Rc<u8>, AppError>, Result<(), Box<dyn Error>> => [FromLockError]);
have!(Result<u8, ()>, Result<Rc<u8>, LockError> => [Succeeded]);

// `LockError` is documented to be one pointer wide.
const _: () = assert!(size_of::<LockError>() == size_of::<usize>());

// The limits are constants and must not shrink.
const _: [usize; 2] = [MAX_KEY_BYTES, MAX_KEYS];
const _: () = assert!(MAX_KEY_BYTES >= 1024 && MAX_KEYS >= 1000);

fn traits(error: LockError, judged: &dyn Succeeded) {
    let _: Reply = FromLockError::from_lock_error(error);
    let _: bool = judged.succeeded();
}

const _: () = {
    const fn is_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    is_unwind_safe::<LockError>();
    is_unwind_safe::<StoreError>();
    is_unwind_safe::<LockManagerBuilder>();
};
