//! Readers and semaphore callers, which may send their requests concurrently.

use super::*;

/// Adds a reader that becomes the head, as a reader does that returns after a rejection.
fn shared_head(key: &mut Key) -> Access {
    let access = key.head(Caller {
        is_returning: true,
        ..shared(waiting())
    });
    std::assert_matches!(access, Access::Head(_));
    access
}

#[test]
fn readers_send_concurrently() {
    let mut key = Key::new();
    assert_eq!(key.head(shared(try_only())), Access::Concurrent);
    assert_eq!(key.head(shared(waiting())), Access::Concurrent);
    shared_head(&mut key);
    assert_eq!(
        key.head(shared(waiting())),
        Access::Concurrent,
        "even while a reader is the head"
    );
}

/// Guarantee 10.
#[test]
fn queued_readers_are_admitted_together_after_a_local_writer() {
    let mut key = Key::new();
    let (writer, _lease) = key.holder();
    let [one, two, three] = [(); 3].map(|()| key.waiter(shared(waiting())));
    assert!(woken(&key.release(writer)).contains(&one.id));
    assert_eq!(
        key.head(shared(try_only())),
        Access::Concurrent,
        "no writer is queued"
    );
    for (reader, next) in [(&one, Some(two.id)), (&two, Some(three.id)), (&three, None)] {
        let Checked::Admitted { wake, .. } = key.check(reader) else {
            panic!("not admitted")
        };
        assert_eq!(woken(&wake), Vec::from_iter(next));
    }
}

/// Guarantee 10: once one reader is granted the lock, the readers that a remote writer blocked
/// send concurrently.
#[test]
fn rejected_readers_are_admitted_together_after_a_shared_grant() {
    let mut key = Key::new();
    let head = shared_head(&mut key);
    key.queue.on_held(head, None, true, key.now).notify();
    let returning = || Caller {
        is_returning: true,
        ..shared(waiting())
    };
    let [one, two, three] = [(); 3].map(|()| key.waiter(returning()));
    let writer = key.waiter(waiting());
    let late = key.waiter(returning());
    assert_eq!(
        key.queue
            .admit_readers(&tokio::sync::mpsc::channel(1).0)
            .len(),
        3
    );
    assert_eq!(woken(&key.release(head)), [writer.id, late.id]);
    for reader in [&one, &two, &three] {
        let Checked::Admitted { .. } = key.check(reader) else {
            panic!("not admitted")
        };
    }
}

/// Guarantee 5: if all semaphore permits are taken, these waiters do not send one after
/// another.
#[test]
fn semaphore_waiters_whose_wait_has_ended_share_the_rejection_of_a_leaving_head() {
    let mut key = Key::new();
    let head = shared_head(&mut key);
    let permit = || Caller {
        mode: Mode::Permits(3),
        is_returning: true,
        ..waiting()
    };
    let waiters = [(); 3].map(|()| key.waiter(permit()));
    for waiter in &waiters {
        assert!(key.queue.end_wait(waiter.id, key.now).is_none());
    }
    let wake = key.queue.on_held(head, None, false, key.now);
    assert_eq!(woken(&wake), waiters.each_ref().map(|waiter| waiter.id));
    assert!(waiters.iter().all(|waiter| key.is_busy(waiter)));
    drop(key.release(head));
}

#[test]
fn a_reader_queues_behind_an_exclusive_caller() {
    let mut key = Key::new();
    let head = key.head(waiting());
    key.waiter(shared(waiting()));
    key.release(head).notify();

    let mut key = Key::new();
    shared_head(&mut key);
    let writer = key.waiter(waiting());
    let reader = key.waiter(shared(waiting()));
    // The writer leaves, and the head is a reader too.
    assert_eq!(woken(&key.queue.leave(writer.id, key.now)), [reader.id]);
    assert_eq!(key.head(shared(waiting())), Access::Concurrent);
}

#[test]
fn a_reader_queues_once_the_key_is_known_to_be_held() {
    let mut key = Key::new();
    let head = shared_head(&mut key);
    key.queue.on_held(head, None, true, key.now).notify();
    key.waiter(shared(waiting()));
    assert!(matches!(
        key.arrive(shared(try_only())),
        Arrived::Rejected(_)
    ));
}

#[test]
fn a_rejected_concurrent_reader_returns_to_the_queue() {
    let mut key = Key::new();
    let one = key.head(shared(waiting()));
    let other = key.head(shared(waiting()));
    for access in [one, other] {
        assert!(
            key.queue.resume(access, key.now),
            "a concurrent reader cannot be preempted"
        );
        assert_eq!(
            woken(&key.queue.on_held(access, None, true, key.now)),
            [] as [u64; 0]
        );
        assert!(
            woken(&key.release(access)).is_empty(),
            "a concurrent reader wakes no waiter"
        );
    }
    let head = shared_head(&mut key);
    key.queue.on_held(head, None, true, key.now).notify();
    key.waiter(Caller {
        is_returning: true,
        ..shared(waiting())
    });
}

/// The reply to a caller that is not the head does not apply to the waiters.
#[test]
fn the_result_of_a_concurrent_reader_is_not_shared_with_waiters() {
    let mut key = Key::new();
    let concurrent = key.head(shared(waiting()));
    let _head = key.head(waiting());
    let waiter = key.waiter(try_only());
    assert_eq!(
        woken(&key.queue.on_held(concurrent, None, true, key.now)),
        [] as [u64; 0]
    );
    assert_eq!(
        woken(&key.queue.on_unreachable(concurrent, &timeout())),
        [] as [u64; 0]
    );
    assert_eq!(key.waits(&waiter), Some(STALLED));
}

/// Guarantee 10: callers that would only be rejected send no requests.
#[test]
fn a_writer_or_rejected_reader_queues_behind_a_shared_head() {
    for caller in [
        waiting(),
        Caller {
            is_returning: true,
            ..shared(waiting())
        },
    ] {
        let mut key = Key::new();
        shared_head(&mut key);
        let waiter = key.waiter(caller);
        assert_eq!(key.waits(&waiter), Some(STALLED));
    }
}
