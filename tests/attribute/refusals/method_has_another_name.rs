//! The compiler suggests a method by its `#[doc(alias)]`, as the search of rustdoc does.

use std::time::Duration;

use lock_runtime::{Holder, LockManager, StoredLock};

fn search(locks: &LockManager, lock: &StoredLock, holder: &Holder) {
    locks.list("*").limit(10);
    locks.list("*").timeout(Duration::from_secs(1));
    lock.retained();
    holder.retained();
    holder.age();
}

fn main() {}
