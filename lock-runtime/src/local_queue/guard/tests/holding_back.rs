//! Only one of the multi-key callers that compete for keys holds back at a time (guarantee 10).

use futures_util::future::LocalBoxFuture;

use super::*;

const KEYS: [&str; 3] = ["b", "c", "d"];

/// A caller that has lost its first key, and queues for it again. From now on it tries to hold back.
struct Cart<'a> {
    process: &'a Process,
    keys: &'a [&'a str],
    entering: LocalBoxFuture<'a, Entered>,
    /// The guard of the caller that has taken the first key.
    first: QueueGuard<()>,
}

impl<'a> Cart<'a> {
    fn new(process: &'a Process, keys: &'a [&'a str]) -> Self {
        let last = process.head(&keys[keys.len() - 1..]);
        let mut entering = process.enter(keys, WAITS).boxed_local();
        assert!(poll_once(&mut entering).is_none());
        let first = process.head(&keys[..1]);
        drop(last);
        assert!(poll_once(&mut entering).is_none());
        Self {
            process,
            keys,
            entering,
            first,
        }
    }

    /// Makes the caller queue for its last key. Returns `true` if it keeps its first key from others.
    fn holds_back(mut self) -> bool {
        let _last = self.process.head(&self.keys[self.keys.len() - 1..]);
        drop(self.first);
        assert!(poll_once(&mut self.entering).is_none());
        poll_once(self.process.enter(&self.keys[..1], WAITS)).is_none()
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_of_two_callers_with_any_common_key_holds_back() {
    for key in KEYS {
        let (process, keys) = (Process::new(), ["a", key]);
        let first = Cart::new(&process, &keys);
        assert!(!Cart::new(&process, &KEYS).holds_back(), "{key}");
        assert!(first.holds_back(), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn caller_that_competes_only_through_a_third_one_does_not_hold_back() {
    let process = Process::new();
    let _first = Cart::new(&process, &["a", "b"]);
    let _between = Cart::new(&process, &["b", "c"]);
    assert!(!Cart::new(&process, &["c", "d"]).holds_back());
}

#[tokio::test(start_paused = true)]
async fn next_caller_holds_back_as_soon_as_the_first_has_its_keys_or_leaves() {
    for leaves in [false, true] {
        let process = Process::new();
        let first = Cart::new(&process, &["a", "c"]);
        let next = Cart::new(&process, &KEYS);
        drop(first.first);
        if leaves {
            drop(first.entering);
        } else {
            assert!(poll_once(first.entering).is_some());
        }
        assert!(next.holds_back(), "{leaves}");
    }
}

/// The second caller marks only the key that the first then queues for.
#[tokio::test(start_paused = true)]
async fn caller_that_is_not_polled_loses_the_right_to_hold_back() {
    let process = Process::new();
    let stalled = Cart::new(&process, &KEYS);
    sleep(HOLD_BACK).await;
    let next = Cart::new(&process, &["a", "d"]);
    assert!(!stalled.holds_back());
    assert!(next.holds_back());
}
