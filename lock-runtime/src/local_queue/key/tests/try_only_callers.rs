//! Callers without a `wait`.

use super::*;

/// Guarantee 4: `Busy` names the holder even if no request is sent.
#[test]
fn a_try_only_caller_is_rejected_immediately_behind_a_holder() {
    let mut key = Key::new();
    let (_holder, lease) = key.holder();
    assert!(matches!(key.arrive(try_only()), Arrived::Rejected(_)));
    assert!(
        matches!(key.queue.rejection(key.now), Rejection::Busy(Some(named)) if named.token() == lease.token.as_str()
        )
    );
}

#[test]
fn a_try_only_caller_is_rejected_immediately_behind_a_waiter() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let _waiter = key.waiter(waiting());
    assert!(matches!(key.arrive(try_only()), Arrived::Rejected(_)));
    assert!(
        key.queue
            .on_held(head, None, true, key.now)
            .rejected
            .is_empty(),
        "the waiter stays queued"
    );
}

#[test]
fn rejecting_a_try_only_caller_wakes_the_new_first_waiter() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    let waiter = key.waiter(waiting());
    assert_eq!(key.waits(&waiter), Some(STALLED + TIMEOUT));
    assert_eq!(
        woken(&key.queue.on_held(head, None, true, key.now)),
        [caller.id, waiter.id]
    );
    assert_eq!(key.waits(&waiter), Some(STALLED));
}

#[test]
fn a_try_only_caller_shares_the_reply_to_the_request_in_flight() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    let wake = key.queue.on_held(head, None, true, key.now);
    assert_eq!(woken(&wake), [caller.id]);
    assert!(key.is_busy(&caller));
    assert!(
        matches!(key.arrive(try_only()), Arrived::Rejected(_)),
        "the key is known to be held"
    );
}

#[test]
fn a_try_only_caller_is_rejected_when_the_head_is_granted_the_lock() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    let lease = granted_lease(TTL);
    assert_eq!(woken(&key.queue.on_grant(head, &lease)), [caller.id]);
    assert!(key.is_busy(&caller));
}

#[test]
fn a_try_only_caller_fails_as_unavailable_when_the_head_times_out() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    assert_eq!(
        woken(&key.queue.on_timeout(head, &timeout(), key.now)),
        [caller.id]
    );
    assert!(matches!(key.rejected(&caller), Rejection::Unavailable(_)));
}

/// Guarantee 4: this applies even to a grant after which the caller drops its guard.
#[test]
fn a_grant_after_a_timeout_changes_the_rejection_back_to_busy() {
    let mut key = Key::new();
    let head = key.head(waiting());
    drop(key.queue.on_timeout(head, &timeout(), key.now));
    assert!(matches!(
        key.queue.rejection(key.now),
        Rejection::Unavailable(_)
    ));
    key.queue.on_shared_grant();
    assert!(matches!(key.queue.rejection(key.now), Rejection::Busy(_)));
}

/// Guarantee 4: the timeout of a finished call is not reported to later callers.
#[test]
fn a_try_only_caller_does_not_share_the_timeout_of_an_earlier_head() {
    let mut key = Key::new();
    let head = key.head(waiting());
    drop(key.queue.on_timeout(head, &timeout(), key.now));
    drop(key.release(head));
    let head = key.head(waiting());
    drop(key.queue.on_sleep(head, Some(key.now + TIMEOUT), key.now));
    assert!(matches!(key.arrive(try_only()), Arrived::Rejected(_)));
    assert!(matches!(key.queue.rejection(key.now), Rejection::Busy(_)));
}

#[test]
fn a_try_only_caller_queues_behind_a_sleeping_head_only_once_it_is_ready_to_send() {
    let mut key = Key::new();
    let head = key.head(waiting());
    drop(key.queue.on_sleep(head, Some(key.now + TIMEOUT), key.now));
    assert!(matches!(key.arrive(try_only()), Arrived::Rejected(_)));
    key.queue.on_ready(head);
    key.waiter(try_only());
}

/// Guarantee 4: the backend may be unresponsive while the key is free.
#[test]
fn a_waiter_whose_wait_ends_shares_the_result_of_the_request_in_flight() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let waiter = key.waiter(waiting());
    assert!(key.queue.end_wait(waiter.id, key.now).is_none());
    drop(key.queue.on_timeout(head, &timeout(), key.now));
    assert!(matches!(key.rejected(&waiter), Rejection::Unavailable(_)));

    let waiter = key.waiter(waiting());
    assert!(matches!(
        key.queue.end_wait(waiter.id, key.now),
        Some(Rejection::Unavailable(_))
    ));
}

#[test]
fn a_try_only_caller_waits_for_a_release_in_flight() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    assert_eq!(
        woken(&key.queue.on_release(holder, key.now)),
        [] as [u64; 0]
    );
    let caller = key.waiter(try_only());
    assert_eq!(key.waits(&caller), Some(TIMEOUT));
    assert_eq!(woken(&key.release(holder)), [caller.id]);
    key.admitted(&caller);
}

/// A key that blocks an exclusive caller may still admit a reader.
#[test]
fn a_try_only_caller_shares_the_rejection_of_a_leaving_head_only_if_it_applies_to_its_mode() {
    let mut key = Key::new();
    let head = key.head(try_only());
    let reader = key.waiter(shared(try_only()));
    let writer = key.waiter(try_only());
    assert_eq!(
        woken(&key.queue.on_held(head, None, false, key.now)),
        [writer.id, reader.id]
    );
    assert!(key.is_busy(&writer));
    assert_eq!(woken(&key.release(head)), [reader.id]);
    let reader = key.admitted(&reader);

    let writer = key.waiter(try_only());
    assert_eq!(
        woken(&key.queue.on_held(reader, None, false, key.now)),
        [] as [u64; 0]
    );
    assert_eq!(woken(&key.release(reader)), [writer.id]);
}

/// Guarantee 4: on another thread, a caller can arrive between the head's reply and its departure.
#[test]
fn a_try_only_caller_that_arrives_while_a_rejected_head_leaves_sends_its_own_request() {
    for mode in [Mode::Shared, Mode::Permits(2), Mode::Exclusive] {
        for has_waited in [false, true] {
            let mut key = Key::new();
            let head = key.head(if has_waited { waiting() } else { try_only() });
            if has_waited {
                key.queue.on_held(head, None, true, key.now).notify();
            }
            key.queue.on_held(head, None, false, key.now).notify();
            let caller = key.waiter(Caller { mode, ..try_only() });
            assert_eq!(woken(&key.release(head)), [caller.id]);
            key.admitted(&caller);
        }
    }
}

/// Guarantee 5: a try-only caller does not wait for the head's sleep.
#[test]
fn a_try_only_caller_is_rejected_when_the_head_starts_to_sleep() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let caller = key.waiter(try_only());
    assert_eq!(woken(&key.queue.on_sleep(head, None, key.now)), [caller.id]);
    assert!(key.is_busy(&caller));
}

/// Guarantee 4: the previous rejection is stale, and the key may be free.
#[test]
fn a_waiter_whose_wait_ends_stays_for_a_retry_in_flight() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let early = key.waiter(waiting());
    let late = key.waiter(waiting());
    key.queue.on_held(head, None, true, key.now).notify();
    assert!(key.queue.end_wait(early.id, key.now).is_some());
    key.queue.on_send(head, key.now);
    assert!(key.queue.end_wait(late.id, key.now).is_none());
}

/// Guarantee 4: an operator may have removed the key.
#[test]
fn one_try_only_caller_in_a_while_checks_the_local_holder() {
    let mut key = Key::new();
    let (_holder, _lease) = key.holder();
    for _ in 0..2 {
        key.advance(TIMEOUT);
        assert!(matches!(
            key.arrive(try_only()),
            Arrived::Rejected(Rejection::Unconfirmed(_))
        ));
        assert!(matches!(
            key.arrive(try_only()),
            Arrived::Rejected(Rejection::Busy(_))
        ));
    }
}
