#![allow(unused)]

use std::time::Duration;

use lock_runtime::{IntoKey, Key, KeyOrStr, LockManager};

fn without_bound<K>(locks: &LockManager, key: K) {
    locks.lock(key, Duration::from_secs(30));
}

struct OrderId(u64);

impl IntoKey for OrderId {
    fn into_key(self) -> Key {
        Key::verbatim(self.0)
    }
}

impl KeyOrStr<()> for OrderId {}

fn reaches_the_builder(key: impl IntoKey) {
    key.into_key().0.verbatim();
}

fn calls_the_private_method<Via>(key: impl KeyOrStr<Via>) {
    key.key_text();
}

fn main() {}
