//! A new caller becomes the head, or queues in FIFO order.

use super::*;

#[test]
fn a_caller_for_a_free_key_becomes_the_head_immediately() {
    let mut key = Key::new();
    let access = key.head(try_only());
    std::assert_matches!(access, Access::Head(_));
    assert_eq!(woken(&key.release(access)), [] as [u64; 0]);
    key.head(waiting());
}

#[test]
fn waiters_behind_a_holder_are_woken_in_fifo_order() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    let second = key.waiter(waiting());
    assert_eq!(
        key.waits(&first),
        Some(RECHECK),
        "checks when the lease may have expired"
    );
    assert_eq!(
        key.waits(&second),
        Some(RECHECK + TIMEOUT),
        "in case the first waiter is not polled"
    );

    let wake = key.release(holder);
    assert_eq!(
        (wake.head.unwrap().id, wake.first.unwrap().id),
        (first.id, second.id)
    );
    assert_eq!(
        key.waits(&second),
        Some(TIMEOUT),
        "the woken waiter may not be polled"
    );
    let head = key.admitted(&first);
    assert_eq!(key.waits(&second), Some(STALLED));

    assert_eq!(woken(&key.release(head)), [second.id]);
    key.admitted(&second);
}

#[test]
fn a_newcomer_queues_behind_a_woken_waiter() {
    let mut key = Key::new();
    let (holder, _lease) = key.holder();
    let first = key.waiter(waiting());
    assert_eq!(woken(&key.release(holder)), [first.id]);
    let newcomer = key.waiter(waiting());
    key.admitted(&first);
    assert_eq!(key.waits(&newcomer), Some(STALLED));
}

#[test]
fn a_newcomer_does_not_preempt_the_head_before_the_first_waiter() {
    let mut key = Key::new();
    let _stalled = key.head(waiting());
    let first = key.waiter(waiting());
    key.advance(STALLED);
    let newcomer = key.waiter(waiting());
    assert_eq!(
        key.waits(&newcomer),
        Some(TIMEOUT),
        "in case the first waiter is not polled"
    );
    key.admitted(&first);
}

#[test]
fn a_duplicate_checks_a_retained_key_itself_unless_the_retention_could_end_first() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let token = crate::types::token::Token::nil().another().unwrap();
    let holder = Holder::retained(token.as_str(), TIMEOUT * 2);
    drop(key.queue.on_held(head, Some(&holder), true, key.now));
    drop(key.queue.on_sleep(head, None, key.now));
    let duplicate = || Caller {
        runs_once: true,
        ..waiting()
    };
    assert_eq!(key.head(duplicate()), Access::Concurrent);
    key.advance(TIMEOUT * 3 / 2);
    assert!(matches!(key.arrive(duplicate()), Arrived::Rejected(_)));
}
