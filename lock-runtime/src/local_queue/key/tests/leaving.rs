//! A waiter that leaves the queue does not block the others.

use super::*;

#[test]
fn the_first_waiter_wakes_the_next_waiter_when_it_leaves() {
    let mut key = Key::new();
    let (_holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    assert_eq!(woken(&key.queue.leave(first.id, key.now)), [second.id]);
    assert_eq!(key.waits(&second), Some(RECHECK));
    assert_eq!(woken(&key.queue.leave(second.id, key.now)), [] as [u64; 0]);
    assert!(
        matches!(key.arrive(try_only()), Arrived::Rejected(_)),
        "the key is still held"
    );
}

#[test]
fn a_woken_waiter_passes_the_guard_on_when_it_leaves() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let waiters = [(); 3].map(|()| key.waiter(waiting()));
    let ids = waiters.each_ref().map(|waiter| waiter.id);
    assert_eq!(woken(&key.release(holder)), ids[..2]);
    assert_eq!(woken(&key.queue.leave(ids[0], key.now)), ids[1..]);
    key.admitted(&waiters[1]);
}

#[test]
fn leaving_the_queue_after_admission_changes_nothing() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    key.release(holder).notify();
    key.admitted(&first);
    assert_eq!(woken(&key.queue.leave(first.id, key.now)), [] as [u64; 0]);
    assert_eq!(key.waits(&second), Some(STALLED));
}

/// The waiter is woken and preempted, and cancels before it is polled again.
#[test]
fn a_preempted_waiter_that_leaves_does_not_affect_the_new_head() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let stalled = key.waiter(waiting());
    let next = key.waiter(waiting());
    key.release(holder).notify();
    key.advance(TIMEOUT);
    let head = key.admitted(&next);
    assert_eq!(woken(&key.queue.leave(stalled.id, key.now)), [] as [u64; 0]);
    assert!(key.queue.resume(head, key.now));
}

#[test]
fn a_rejected_waiter_that_leaves_before_its_check_is_not_leaked() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    key.queue.on_held(head, None, true, key.now).notify();
    assert_eq!(woken(&key.queue.leave(caller.id, key.now)), [] as [u64; 0]);
    assert_eq!(Arc::strong_count(&caller), 1);
}
