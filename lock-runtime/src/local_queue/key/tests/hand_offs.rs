//! The holder's release also carries the next waiter's request.

use super::*;

const HANDOFF: &str = "hand-off";

/// Wakes the first waiter with a hand-off.
fn hand_off(key: &mut Key, holder: Access) -> Wake<Handoff> {
    let (next, ..) = key.queue.next_request(holder).expect("an eligible waiter");
    key.queue.hand_off(holder, next, HANDOFF, key.now)
}

#[test]
fn the_first_waiter_receives_the_hand_off() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    assert_eq!(woken(&hand_off(&mut key, holder)), [first.id, second.id]);
    let Checked::Admitted { handoff, .. } = key.check(&first) else {
        panic!("not admitted")
    };
    assert_eq!(handoff, Some(HANDOFF));
    assert!(
        woken(&key.release(holder)).is_empty(),
        "the holder is no longer the head"
    );
}

#[test]
fn a_hand_off_requires_a_waiter_that_has_a_wait_and_has_not_sent_yet() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    assert!(key.queue.next_request(holder).is_none());
    key.queue.on_release(holder, key.now).notify();
    let try_only_waiter = key.waiter(try_only());
    assert!(key.queue.next_request(holder).is_none());
    assert_eq!(
        woken(&key.queue.leave(try_only_waiter.id, key.now)),
        [] as [u64; 0]
    );
    let has_sent = key.queue.next_id();
    key.waiter(returning_at(waiting(), has_sent));
    assert!(key.queue.next_request(holder).is_none());
    assert!(
        key.queue.next_request(Access::Head(has_sent)).is_none(),
        "only a holder can hand off"
    );
}

#[test]
fn a_hand_off_to_a_waiter_that_has_left_is_unclaimed() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    let (next, ..) = key.queue.next_request(holder).unwrap();
    key.queue.leave(first.id, key.now).notify();
    assert_eq!(
        key.queue.hand_off(holder, next, HANDOFF, key.now).unclaimed,
        Some(HANDOFF)
    );
    assert_eq!(woken(&key.release(holder)), [second.id]);

    // The same applies if the waiter leaves after it was woken.
    let head = key.admitted(&second);
    let lease = granted_lease(TTL);
    key.queue.on_grant(head, &lease).notify();
    let third = key.waiter(waiting());
    let fourth = key.waiter(waiting());
    hand_off(&mut key, head).notify();
    // The next waiter must not send before the hand-off is dropped.
    let wake = key.queue.leave(third.id, key.now);
    assert_eq!((wake.unclaimed, wake.head.is_none()), (Some(HANDOFF), true));
    assert_eq!(woken(&key.queue.leave(third.id, key.now)), [fourth.id]);
}

/// The next caller preempts the waiter, and drops the hand-off before it sends.
#[test]
fn a_hand_off_to_a_waiter_that_is_not_polled_is_unclaimed() {
    for by_newcomer in [false, true] {
        let mut key = Key::new();
        let (holder, _lease) = key.holder();
        let first = key.waiter(waiting());
        let second = (!by_newcomer).then(|| key.waiter(waiting()));
        hand_off(&mut key, holder).notify();
        key.advance(TIMEOUT);
        let unclaimed = if let Some(second) = second {
            let Checked::Admitted { wake, .. } = key.check(&second) else {
                panic!("not admitted")
            };
            wake.unclaimed
        } else {
            let Arrived::Admitted(_, unclaimed) = key.arrive(try_only()) else {
                panic!("not admitted")
            };
            unclaimed
        };
        assert_eq!(unclaimed, Some(HANDOFF));
        assert_eq!(key.waits(&first), Some(STALLED), "back in the queue");
    }
}

/// A delayed reply shows that the backend granted the lock to a preempted caller.
#[test]
fn a_hand_off_is_unclaimed_after_a_grant_to_another_caller() {
    let mut key = Key::new();
    let preempted = key.head(waiting());
    let head = key.waiter(waiting());
    key.advance(STALLED);
    let head = key.admitted(&head);
    let lease = granted_lease(TTL);
    key.queue.on_grant(head, &lease).notify();
    key.waiter(waiting());
    hand_off(&mut key, head).notify();
    assert_eq!(
        key.queue.on_grant(preempted, &lease).unclaimed,
        Some(HANDOFF)
    );
}
