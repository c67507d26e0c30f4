//! A waiter preempts a head that is not being polled, or whose lease is lost.

use super::*;

#[test]
fn a_woken_waiter_that_is_not_polled_in_time_is_preempted() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let stalled = key.waiter(waiting());
    let next = key.waiter(waiting());
    let last = key.waiter(waiting());
    assert_eq!(woken(&key.release(holder)), [stalled.id, next.id]);
    key.advance(TIMEOUT / 2);
    assert_eq!(key.waits(&next), Some(TIMEOUT / 2));
    key.advance(TIMEOUT / 2);
    let head = key.admitted(&next);

    // The preempted waiter is polled again. It has its old position, so it is the first waiter.
    assert_eq!(key.waits(&stalled), Some(STALLED));
    assert_eq!(key.waits(&last), Some(STALLED + TIMEOUT));
    assert_eq!(woken(&key.release(head)), [stalled.id, last.id]);
    key.admitted(&stalled);
}

#[test]
fn a_head_that_does_not_report_its_reply_is_preempted() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let next = key.waiter(waiting());
    key.advance(STALLED / 2);
    assert!(key.queue.resume(head, key.now), "the head retries");
    key.advance(STALLED / 2);
    assert_eq!(key.waits(&next), Some(STALLED / 2));
    key.advance(STALLED / 2);
    key.admitted(&next);
    assert!(!key.queue.resume(head, key.now));
}

#[test]
fn a_sleeping_head_that_is_not_polled_is_preempted() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let next = key.waiter(waiting());
    drop(key.queue.on_sleep(head, Some(key.now + RECHECK), key.now));
    assert_eq!(key.waits(&next), Some(RECHECK));
    key.advance(RECHECK);
    key.admitted(&next);
    assert!(!key.queue.resume(head, key.now));
}

#[test]
fn a_preempted_head_cannot_change_the_queue() {
    let mut key = Key::new();
    let preempted = key.head(waiting());
    let head = key.waiter(waiting());
    let waiter = key.waiter(waiting());
    key.advance(STALLED);
    key.admitted(&head);
    let now = key.now;
    drop(key.queue.on_sleep(preempted, Some(now), key.now));
    assert_eq!(
        woken(&key.queue.on_held(preempted, None, true, now)),
        [] as [u64; 0]
    );
    assert_eq!(
        woken(&key.queue.on_unreachable(preempted, &timeout())),
        [] as [u64; 0]
    );
    assert_eq!(woken(&key.queue.on_release(preempted, now)), [] as [u64; 0]);
    assert_eq!(woken(&key.release(preempted)), [] as [u64; 0]);
    assert_eq!(
        key.waits(&waiter),
        Some(STALLED),
        "still waits for the new head"
    );
}

#[test]
fn a_preempted_head_returns_to_its_old_position() {
    let mut key = Key::new();
    let preempted = key.head(waiting());
    let head = key.waiter(waiting());
    let later = key.waiter(waiting());
    key.advance(STALLED);
    let head = key.admitted(&head);
    let Access::Head(id) = preempted else {
        unreachable!()
    };
    let preempted = key.waiter(returning_at(waiting(), id));
    assert_eq!(woken(&key.release(head)), [preempted.id, later.id]);
}

/// It returns when the new head has stalled. The waiters arrived later, so they are behind it.
#[test]
fn a_returning_caller_preempts_the_head_before_later_waiters() {
    let mut key = Key::new();
    let preempted = key.head(waiting());
    let head = key.waiter(waiting());
    let later = key.waiter(waiting());
    key.advance(STALLED);
    key.admitted(&head);
    key.advance(STALLED);
    let Access::Head(id) = preempted else {
        unreachable!()
    };
    assert_eq!(key.head(returning_at(waiting(), id)), preempted);
    assert_eq!(key.waits(&later), Some(STALLED));
}

#[test]
fn a_grant_makes_a_preempted_caller_the_head_again_if_its_successor_has_stalled() {
    let mut key = Key::new();
    let preempted = key.head(waiting());
    let head = key.waiter(waiting());
    let later = key.waiter(waiting());
    key.advance(STALLED);
    let head = key.admitted(&head);
    let lease = granted_lease(TTL);
    drop(key.queue.step_aside(head, lease.granted.instant()));
    assert_eq!(woken(&key.queue.on_grant(preempted, &lease)), [later.id]);
    assert_eq!(key.waits(&later), Some(RECHECK), "waits for the lease");

    assert!(!key.queue.resume(head, key.now));
    assert_eq!(woken(&key.release(head)), [] as [u64; 0]);
    let Access::Head(id) = head else {
        unreachable!()
    };
    let head = key.waiter(returning_at(waiting(), id));
    assert_eq!(woken(&key.release(preempted)), [head.id, later.id]);
}

#[test]
fn a_holder_whose_lease_is_lost_is_preempted() {
    let mut key = Key::new();
    let (holder, lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    lease.mark_lost(Loss::Deleted);
    assert_eq!(woken(&key.queue.wake_first()), [first.id]);
    assert_eq!(key.waits(&second), Some(TIMEOUT));
    let Checked::Admitted { wake, .. } = key.check(&first) else {
        panic!("not admitted")
    };
    assert_eq!(
        woken(&wake),
        [second.id],
        "the new first waiter watches the head"
    );
    assert!(
        woken(&key.release(holder)).is_empty(),
        "the old holder cannot release the new head's guard"
    );
    assert_eq!(key.waits(&second), Some(STALLED));
}

#[test]
fn a_holder_whose_lease_was_dropped_is_preempted() {
    let mut key = Key::new();
    let (_holder, lease) = key.holder();
    drop(lease);
    key.head(try_only());
}

#[test]
fn a_holder_whose_release_gets_no_reply_is_preempted() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    assert_eq!(key.waits(&first), Some(RECHECK));
    assert_eq!(
        woken(&key.queue.on_release(holder, key.now)),
        [first.id],
        "its next check is now earlier"
    );
    key.advance(TIMEOUT / 2);
    // A retry does not restart the time limit.
    key.queue.on_release(holder, key.now).notify();
    assert_eq!(key.waits(&first), Some(TIMEOUT / 2));
    key.advance(TIMEOUT / 2);
    key.admitted(&first);
}

#[test]
fn a_caller_preempts_a_release_after_its_own_timeout() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    key.queue.on_release(holder, key.now).notify();
    key.head(Caller {
        timeout: Duration::ZERO,
        ..try_only()
    });
}

/// Guarantee 10: the late release of a lost lease does not affect the next holder's guard.
#[test]
fn a_preempted_holder_cannot_release_or_hand_off_the_guard() {
    let mut key = Key::new();
    let (old, lost) = key.holder();
    lost.mark_lost(Loss::Deleted);
    let (_successor, _lease) = key.holder();
    let waiter = key.waiter(waiting());
    key.queue.on_release(old, key.now).notify();
    assert!(key.queue.next_request(old).is_none());
    assert_eq!(
        key.queue
            .hand_off(old, waiter.id, "late", key.now)
            .unclaimed,
        Some("late")
    );
    assert_eq!(key.waits(&waiter), Some(RECHECK));
}

/// The second waiter preempts one response timeout later than the first waiter would.
#[test]
fn the_second_waiter_preempts_if_the_head_and_the_first_waiter_stall() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    assert_eq!(
        key.waits(&second),
        Some(STALLED + TIMEOUT),
        "the latest time for its next check"
    );
    key.advance(STALLED);
    assert_eq!(
        key.waits(&second),
        Some(TIMEOUT),
        "the first waiter may preempt the head"
    );
    key.advance(TIMEOUT);
    let access = key.admitted(&second);
    let lease = granted_lease(TTL);
    key.queue.on_grant(access, &lease).notify();
    // When the stalled callers resume, they find the lock held.
    assert!(!key.queue.resume(head, key.now));
    assert_eq!(key.waits(&first), Some(RECHECK));
}

/// Guarantee 13: on a slow server, a second caller must not send because the head has yielded.
#[test]
fn time_limit_of_the_head_counts_from_its_request() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let next = key.waiter(waiting());
    key.advance(TIMEOUT);
    key.queue.on_send(head, key.now);
    assert_eq!(key.waits(&next), Some(STALLED));
}

#[test]
fn request_does_not_take_back_a_key_that_the_head_has_offered() {
    let mut key = Key::new();
    let head = key.head(waiting());
    drop(key.queue.step_aside(head, key.now));
    key.queue.on_send(head, key.now);
    assert!(matches!(key.arrive(waiting()), Arrived::Admitted(..)));
}
