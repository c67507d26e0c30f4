#![allow(unused)]

use lock_runtime::{Key, lock_key};

const WALLET: &str = "wallet:<id>";

fn lookalikes(id: u64) -> [Key; 5] {
    [
        lock_key!("order:{id}"),
        lock_key!("order:{0}"),
        lock_key!("order:<id>:#line"),
        lock_key!("order:$id"),
        lock_key!("<id>-<id>"),
    ]
}

fn arguments(id: u64) -> [Key; 2] {
    [lock_key!(WALLET), lock_key!("order:{}", id)]
}

fn unknown(order_id: u64) -> Key {
    lock_key!("order:<oder_id>")
}

fn without_display(id: Option<u64>) -> Key {
    lock_key!("order:<id>")
}

fn consumed(name: String) -> Key {
    lock_key!("order:<name.into_boxed_str()>")
}

fn main() {}
