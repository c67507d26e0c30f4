#![allow(unused)]

use std::time::Duration;

use lock_runtime::{IntoKey, LockManager};

fn without_bound<K>(locks: &LockManager, key: K) {
    locks.lock(key, Duration::from_secs(30));
}

struct OrderId(u64);

impl IntoKey for OrderId {}

fn main() {}
