use std::collections::BTreeMap;

use super::*;
use crate::backend::tests::{granted_lease, spec};
use crate::types::clock::RECHECK_INTERVAL;
use crate::types::error::StoreErrorKind;
use crate::types::lease::Loss;
use crate::types::options::LockOptions;

/// The response timeout.
const TIMEOUT: Duration = Duration::from_secs(1);
/// When the first waiter checks a long lease again.
const RECHECK: Duration = RECHECK_INTERVAL;
const TTL: Duration = Duration::from_secs(3600);
/// The time after which a head that has sent a request is overdue.
const OVERDUE: Duration = Duration::from_millis(1500);

/// A hand-off is represented by its name.
type Handoff = &'static str;

/// The queue of one key, with a simulated clock. Dropping it asserts that the counters match the
/// waiters.
struct Key {
    queue: KeyQueue<Handoff>,
    now: Instant,
    /// The state that each waiter keeps between checks.
    open_since: BTreeMap<WaiterId, Option<Instant>>,
}

impl Key {
    fn new() -> Self {
        let queue = KeyQueue::new(TIMEOUT, Some(Fairness::default()));
        Self {
            queue,
            now: Instant::now(),
            open_since: BTreeMap::new(),
        }
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
    }

    fn arrive(&mut self, caller: Caller) -> Arrived<Handoff> {
        self.queue.arrive(
            caller,
            Some(&Arc::new(Request::new(
                spec(TTL, caller.mode),
                LockOptions::default(),
            ))),
            self.now,
        )
    }

    /// Adds a caller and expects it to be admitted.
    fn head(&mut self, caller: Caller) -> Access {
        let Arrived::Admitted(access, None) = self.arrive(caller) else {
            panic!("not admitted")
        };
        access
    }

    /// Adds a caller and expects it to be queued.
    fn waiter(&mut self, caller: Caller) -> Arc<Waiter> {
        let Arrived::Queued(waiter) = self.arrive(caller) else {
            panic!("not queued")
        };
        waiter
    }

    /// Adds a caller and grants it a long lease.
    fn holder(&mut self) -> (Access, Arc<LeaseState>) {
        let access = self.head(waiting());
        let lease = granted_lease(TTL);
        let wake = self.queue.on_grant(access, &lease);
        assert!(woken(&wake).is_empty());
        (access, lease)
    }

    fn check(&mut self, waiter: &Arc<Waiter>) -> Checked<Handoff> {
        let open_since = self.open_since.entry(waiter.id).or_default();
        self.queue.check(waiter, open_since, self.now)
    }

    /// Checks a waiter and expects it to become the head.
    fn admitted(&mut self, waiter: &Arc<Waiter>) -> Access {
        let Checked::Admitted { .. } = self.check(waiter) else {
            panic!("not admitted")
        };
        Access::Head(waiter.id)
    }

    /// Checks a waiter and expects it to stay queued. Returns the time until its next check.
    fn waits(&mut self, waiter: &Arc<Waiter>) -> Option<Duration> {
        let Checked::Queued { check_at, .. } = self.check(waiter) else {
            panic!("not queued")
        };
        check_at.map(|at| at - self.now)
    }

    fn rejected(&mut self, waiter: &Arc<Waiter>) -> Rejection {
        let Checked::Rejected(rejection) = self.check(waiter) else {
            panic!("not rejected")
        };
        rejection
    }

    fn is_busy(&mut self, waiter: &Arc<Waiter>) -> bool {
        matches!(self.rejected(waiter), Rejection::Busy(_))
    }

    fn release(&mut self, access: Access) -> Wake<Handoff> {
        self.queue.release_guard(access, || self.now)
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let count = |of: fn(&Waiter) -> bool| {
            self.queue
                .waitlist
                .waiters
                .values()
                .filter(|waiter| of(waiter))
                .count()
        };
        let counted = [count(Waiter::is_waiting), count(Waiter::is_exclusive)];
        assert_eq!(
            [self.queue.waitlist.waiting, self.queue.waitlist.exclusive],
            counted
        );
    }
}

/// Returns an exclusive caller with a `wait`.
fn waiting() -> Caller {
    let wait = Wait::Until(None);
    Caller {
        mode: Mode::Exclusive,
        is_returning: false,
        has_several_keys: false,
        wait,
        timeout: TIMEOUT,
        id: None,
    }
}

/// Returns an exclusive caller without a `wait`.
fn try_only() -> Caller {
    Caller {
        wait: Wait::No,
        ..waiting()
    }
}

/// Turns a caller into a reader.
fn shared(caller: Caller) -> Caller {
    Caller {
        mode: Mode::Shared,
        ..caller
    }
}

fn returning_at(caller: Caller, id: WaiterId) -> Caller {
    Caller {
        id: Some(id),
        is_returning: true,
        ..caller
    }
}

/// Returns the waiters that a step wakes, in this order: the new head, the rejected ones, the first
/// waiter.
fn woken(wake: &Wake<Handoff>) -> Vec<WaiterId> {
    let Wake {
        head,
        rejected,
        first,
        unclaimed,
    } = wake;
    assert_eq!(*unclaimed, None);
    head.iter()
        .chain(rejected)
        .chain(first)
        .map(|waiter| waiter.id)
        .collect()
}

fn timeout() -> StoreError {
    StoreError::new(StoreErrorKind::Timeout, "no response")
}

mod arriving {
    use super::*;

    #[test]
    fn a_caller_for_a_free_key_becomes_the_head_immediately() {
        let mut key = Key::new();
        let access = key.head(try_only());
        assert!(matches!(access, Access::Head(_)));
        assert!(woken(&key.release(access)).is_empty());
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
        assert_eq!(key.waits(&second), Some(OVERDUE));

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
        assert_eq!(key.waits(&newcomer), Some(OVERDUE));
    }

    #[test]
    fn a_newcomer_does_not_preempt_the_head_before_the_first_waiter() {
        let mut key = Key::new();
        let _overdue = key.head(waiting());
        let first = key.waiter(waiting());
        key.advance(OVERDUE);
        let newcomer = key.waiter(waiting());
        assert_eq!(
            key.waits(&newcomer),
            Some(TIMEOUT),
            "in case the first waiter is not polled"
        );
        key.admitted(&first);
    }
}

/// Callers without a `wait`.
mod try_only_callers {
    use super::*;

    /// Guarantee 4: `Busy` names the holder even if no request is sent.
    #[test]
    fn a_try_only_caller_is_rejected_immediately_behind_a_holder() {
        let mut key = Key::new();
        let (_holder, lease) = key.holder();
        assert!(matches!(key.arrive(try_only()), Arrived::Rejected(_)));
        assert!(
            matches!(key.queue.rejection(key.now), Rejection::Busy(Some(named)) if named.token() == lease.token.as_str())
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
        assert_eq!(key.waits(&waiter), Some(OVERDUE + TIMEOUT));
        assert_eq!(
            woken(&key.queue.on_held(head, None, true, key.now)),
            [caller.id, waiter.id]
        );
        assert_eq!(key.waits(&waiter), Some(OVERDUE));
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
        assert!(woken(&key.queue.on_release(holder, key.now)).is_empty());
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
        assert!(woken(&key.queue.on_held(reader, None, false, key.now)).is_empty());
        assert_eq!(woken(&key.release(reader)), [writer.id]);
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
}

mod shared_callers {
    use super::*;

    /// Adds a reader that becomes the head, as a reader does that returns after a rejection.
    fn shared_head(key: &mut Key) -> Access {
        let access = key.head(Caller {
            is_returning: true,
            ..shared(waiting())
        });
        assert!(matches!(access, Access::Head(_)));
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
            key.queue.share_turn(&tokio::sync::mpsc::channel(1).0).len(),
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
            assert!(woken(&key.queue.on_held(access, None, true, key.now)).is_empty());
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
        assert!(woken(&key.queue.on_held(concurrent, None, true, key.now)).is_empty());
        assert!(woken(&key.queue.on_unreachable(concurrent, &timeout())).is_empty());
        assert_eq!(key.waits(&waiter), Some(OVERDUE));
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
            assert_eq!(key.waits(&waiter), Some(OVERDUE));
        }
    }
}

/// The head is not being polled, or its lease is lost.
mod preemption {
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
        assert_eq!(key.waits(&stalled), Some(OVERDUE));
        assert_eq!(key.waits(&last), Some(OVERDUE + TIMEOUT));
        assert_eq!(woken(&key.release(head)), [stalled.id, last.id]);
        key.admitted(&stalled);
    }

    #[test]
    fn a_head_that_does_not_report_its_reply_is_preempted() {
        let mut key = Key::new();
        let head = key.head(waiting());
        let next = key.waiter(waiting());
        key.advance(OVERDUE / 2);
        assert!(key.queue.resume(head, key.now), "the head retries");
        key.advance(OVERDUE / 2);
        assert_eq!(key.waits(&next), Some(OVERDUE / 2));
        key.advance(OVERDUE / 2);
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
        key.advance(OVERDUE);
        key.admitted(&head);
        let now = key.now;
        drop(key.queue.on_sleep(preempted, Some(now), key.now));
        assert!(woken(&key.queue.on_held(preempted, None, true, now)).is_empty());
        assert!(woken(&key.queue.on_unreachable(preempted, &timeout())).is_empty());
        assert!(woken(&key.queue.on_release(preempted, now)).is_empty());
        assert!(woken(&key.release(preempted)).is_empty());
        assert_eq!(
            key.waits(&waiter),
            Some(OVERDUE),
            "still waits for the new head"
        );
    }

    #[test]
    fn a_preempted_head_returns_to_its_old_position() {
        let mut key = Key::new();
        let preempted = key.head(waiting());
        let head = key.waiter(waiting());
        let later = key.waiter(waiting());
        key.advance(OVERDUE);
        let head = key.admitted(&head);
        let Access::Head(id) = preempted else {
            unreachable!()
        };
        let preempted = key.waiter(returning_at(waiting(), id));
        assert_eq!(woken(&key.release(head)), [preempted.id, later.id]);
    }

    /// It returns when the new head is overdue. The waiters arrived later, so they are behind it.
    #[test]
    fn a_returning_caller_preempts_the_head_before_later_waiters() {
        let mut key = Key::new();
        let preempted = key.head(waiting());
        let head = key.waiter(waiting());
        let later = key.waiter(waiting());
        key.advance(OVERDUE);
        key.admitted(&head);
        key.advance(OVERDUE);
        let Access::Head(id) = preempted else {
            unreachable!()
        };
        assert_eq!(key.head(returning_at(waiting(), id)), preempted);
        assert_eq!(key.waits(&later), Some(OVERDUE));
    }

    #[test]
    fn a_grant_makes_a_preempted_caller_the_head_again_if_its_successor_is_overdue() {
        let mut key = Key::new();
        let preempted = key.head(waiting());
        let head = key.waiter(waiting());
        let later = key.waiter(waiting());
        key.advance(OVERDUE);
        let head = key.admitted(&head);
        let lease = granted_lease(TTL);
        drop(key.queue.step_aside(head, lease.granted.instant()));
        assert_eq!(woken(&key.queue.on_grant(preempted, &lease)), [later.id]);
        assert_eq!(key.waits(&later), Some(RECHECK), "waits for the lease");

        assert!(!key.queue.resume(head, key.now));
        assert!(woken(&key.release(head)).is_empty());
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
        assert_eq!(key.waits(&second), Some(OVERDUE));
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
}

/// The holder's release also carries the next waiter's request.
mod hand_offs {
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
        assert!(woken(&key.queue.leave(try_only_waiter.id, key.now)).is_empty());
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
            assert_eq!(key.waits(&first), Some(OVERDUE), "back in the queue");
        }
    }

    /// A delayed reply shows that the backend granted the lock to a preempted caller.
    #[test]
    fn a_hand_off_is_unclaimed_after_a_grant_to_another_caller() {
        let mut key = Key::new();
        let preempted = key.head(waiting());
        let head = key.waiter(waiting());
        key.advance(OVERDUE);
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
}

mod leaving {
    use super::*;

    #[test]
    fn the_first_waiter_wakes_the_next_waiter_when_it_leaves() {
        let mut key = Key::new();
        let (_holder, _lease) = key.holder();
        let first = key.waiter(waiting());
        let second = key.waiter(waiting());
        assert_eq!(woken(&key.queue.leave(first.id, key.now)), [second.id]);
        assert_eq!(key.waits(&second), Some(RECHECK));
        assert!(woken(&key.queue.leave(second.id, key.now)).is_empty());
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
        assert!(woken(&key.queue.leave(first.id, key.now)).is_empty());
        assert_eq!(key.waits(&second), Some(OVERDUE));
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
        assert!(woken(&key.queue.leave(stalled.id, key.now)).is_empty());
        assert!(key.queue.resume(head, key.now));
    }

    #[test]
    fn a_rejected_waiter_that_leaves_before_its_check_is_not_leaked() {
        let mut key = Key::new();
        let head = key.head(waiting());
        let caller = key.waiter(try_only());
        key.queue.on_held(head, None, true, key.now).notify();
        assert!(woken(&key.queue.leave(caller.id, key.now)).is_empty());
        assert_eq!(Arc::strong_count(&caller), 1);
    }
}

#[test]
fn an_unreachable_backend_fails_all_current_waiters() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let waiters = [
        key.waiter(try_only()),
        key.waiter(waiting()),
        key.waiter(shared(waiting())),
    ];
    assert_eq!(
        woken(&key.queue.on_unreachable(head, &timeout())),
        waiters.each_ref().map(|waiter| waiter.id)
    );
    for waiter in &waiters {
        let Rejection::Unavailable(error) = key.rejected(waiter) else {
            panic!("busy")
        };
        assert_eq!(error.kind(), StoreErrorKind::Timeout);
    }
    // Later callers send their own requests.
    let later = key.waiter(waiting());
    assert_eq!(woken(&key.release(head)), [later.id]);
}

#[test]
fn a_request_lists_only_the_newest_abandoned_tokens() {
    let mut key = Key::new();
    let tokens: Vec<Arc<str>> = (0..100).map(|n| Arc::from(n.to_string())).collect();
    for token in &tokens {
        key.queue.abandoned.push(Arc::clone(token));
    }
    let named: Vec<_> = key.queue.newest_abandoned().map(|token| &**token).collect();
    assert_eq!(
        (named.len(), named[0], named[31]),
        (MAX_ABANDONED, "99", "68")
    );
    key.queue.remove_abandoned(&tokens[0]);
    assert!(
        key.queue
            .newest_abandoned()
            .eq(tokens.iter().rev().take(MAX_ABANDONED)),
        "removing an old token keeps the newest ones"
    );
    for token in &tokens[1..] {
        key.queue.remove_abandoned(token);
    }
    assert_eq!(key.queue.newest_abandoned().count(), 0);
}

/// The fairness rules have their own tests in `fairness.rs`.
#[test]
fn the_queue_reports_rejections_grants_and_releases_to_its_fairness_state() {
    let mut key = Key::new();
    let is_alone = |key: &Key| {
        key.queue
            .fairness
            .is_some_and(|fairness| !fairness.is_contended(key.now))
    };
    let head = key.head(waiting());
    assert!(is_alone(&key));
    key.queue.on_held(head, None, true, key.now).notify();
    assert!(!is_alone(&key), "another process holds the key");

    let lease = granted_lease(TTL);
    key.queue.on_grant(head, &lease).notify();
    key.advance(RECHECK);
    key.release(head).notify();
    let until = key
        .queue
        .fairness
        .as_mut()
        .and_then(|fairness| fairness.yield_until(key.now, 1));
    assert!(
        until.is_some_and(|until| until > key.now),
        "the process yields after its burst"
    );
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
        Some(OVERDUE + TIMEOUT),
        "the latest time for its next check"
    );
    key.advance(OVERDUE);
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

/// Explores every interleaving of the steps of three callers. No time passes, so a timer cannot
/// hide a missed wake-up.
mod in_any_order {
    use std::collections::{HashSet, VecDeque};
    use std::mem::discriminant;

    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Step {
        Arrive,
        Check,
        Grant,
        Reject,
        DropGuard,
        HandOff,
        Leave,
    }

    /// The progress of one caller.
    enum Phase {
        NotArrived,
        Queued {
            waiter: Arc<Waiter>,
            is_woken: bool,
        },
        Requesting(Access),
        /// The caller remains the head while its lease is alive.
        Holding {
            access: Access,
            _lease: Arc<LeaseState>,
        },
        Finished,
    }

    struct Callers {
        key: Key,
        each: [(Caller, Phase); 3],
        /// Injected bug: a waiter leaves without telling the queue.
        leave_silently: bool,
    }

    impl Callers {
        /// Returns the state after `steps`.
        fn after(callers: [Caller; 3], leave_silently: bool, steps: &[(usize, Step)]) -> Self {
            let each = callers.map(|caller| (caller, Phase::NotArrived));
            let mut all = Self {
                key: Key::new(),
                each,
                leave_silently,
            };
            for (at, step) in steps {
                all.play(*at, *step);
            }
            all
        }

        fn wake(&mut self, wake: &Wake<Handoff>) {
            for woken in wake.head.iter().chain(&wake.rejected).chain(&wake.first) {
                for (_, phase) in &mut self.each {
                    if let Phase::Queued { waiter, is_woken } = phase {
                        *is_woken |= waiter.id == woken.id;
                    }
                }
            }
        }

        fn play(&mut self, at: usize, step: Step) {
            let (caller, phase) = &mut self.each[at];
            let caller = *caller;
            let phase = std::mem::replace(phase, Phase::Finished);
            let (next, wake) = match (phase, step) {
                (_, Step::Arrive) => match self.key.arrive(caller) {
                    Arrived::Admitted(access, _) => (Phase::Requesting(access), Wake::default()),
                    Arrived::Queued(waiter) => (
                        Phase::Queued {
                            waiter,
                            is_woken: true,
                        },
                        Wake::default(),
                    ),
                    Arrived::Rejected(_) => (Phase::Finished, Wake::default()),
                },
                (Phase::Queued { waiter, .. }, Step::Check) => match self.key.check(&waiter) {
                    Checked::Admitted { access, wake, .. } => (Phase::Requesting(access), wake),
                    Checked::Rejected(_) => (Phase::Finished, Wake::default()),
                    Checked::Queued { .. } => (
                        Phase::Queued {
                            waiter,
                            is_woken: false,
                        },
                        Wake::default(),
                    ),
                },
                (Phase::Queued { .. }, _) if self.leave_silently => {
                    (Phase::Finished, Wake::default())
                }
                (Phase::Queued { waiter, .. }, _) => {
                    let mut leave = || self.key.queue.leave(waiter.id, self.key.now);
                    let wake = leave();
                    (
                        Phase::Finished,
                        if wake.unclaimed.is_some() {
                            leave()
                        } else {
                            wake
                        },
                    )
                }
                (Phase::Requesting(access), Step::Grant) => {
                    let lease = granted_lease(TTL);
                    let wake = self.key.queue.on_grant(access, &lease);
                    (
                        Phase::Holding {
                            access,
                            _lease: lease,
                        },
                        wake,
                    )
                }
                (Phase::Requesting(access), Step::Reject) => (
                    Phase::Requesting(access),
                    self.key.queue.on_held(access, None, true, self.key.now),
                ),
                (Phase::Holding { access, .. }, Step::HandOff) => {
                    match self.key.queue.next_request(access) {
                        Some((next, ..)) => (
                            Phase::Finished,
                            self.key
                                .queue
                                .hand_off(access, next, "attempt", self.key.now),
                        ),
                        None => (Phase::Finished, self.key.release(access)),
                    }
                }
                (Phase::Requesting(access) | Phase::Holding { access, .. }, _) => {
                    (Phase::Finished, self.key.release(access))
                }
                (Phase::NotArrived | Phase::Finished, _) => (Phase::Finished, Wake::default()),
            };
            self.each[at].1 = next;
            self.wake(&wake);
        }

        fn steps(&self) -> Vec<(usize, Step)> {
            let per_caller = self.each.iter().enumerate().flat_map(|(at, (_, phase))| {
                let steps: &[Step] = match phase {
                    Phase::NotArrived => &[Step::Arrive],
                    Phase::Queued { is_woken: true, .. } => &[Step::Check, Step::Leave],
                    Phase::Queued { .. } => &[Step::Leave],
                    Phase::Requesting(_) => &[Step::Grant, Step::Reject, Step::DropGuard],
                    Phase::Holding { .. } => &[Step::DropGuard, Step::HandOff],
                    Phase::Finished => &[],
                };
                steps.iter().map(move |step| (at, *step))
            });
            per_caller.collect()
        }

        /// Returns `true` if callers are waiting and no caller will wake them.
        fn are_stuck(&self) -> bool {
            let waits = |(_, phase): &(_, Phase)| matches!(phase, Phase::Queued { .. });
            let can_run = |(_, phase): &(_, Phase)| {
                matches!(
                    phase,
                    Phase::Queued { is_woken: true, .. }
                        | Phase::Requesting(_)
                        | Phase::Holding { .. }
                )
            };
            self.each.iter().any(waits) && !self.each.iter().any(can_run)
        }

        /// Returns a value that is equal for two states with the same possible futures.
        fn signature(&self) -> String {
            let KeyQueue {
                state,
                waitlist,
                last_id,
                ..
            } = &self.key.queue;
            let owner = match state {
                State::Free => None,
                State::Requesting(head) => Some((&head.id, head.mode, head.is_blocked)),
                State::Woken {
                    id, mode, handoff, ..
                } => Some((id, *mode, handoff.is_some())),
                State::Holding { id, .. } => Some((id, Mode::Exclusive, false)),
            };
            let phases = self.each.each_ref().map(|(_, phase)| match phase {
                Phase::Queued { waiter, is_woken } => (
                    discriminant(phase),
                    Some((waiter.id, waiter.rejection.get().is_some())),
                    *is_woken,
                ),
                Phase::Requesting(Access::Head(id))
                | Phase::Holding {
                    access: Access::Head(id),
                    ..
                } => (discriminant(phase), Some((*id, false)), false),
                _ => (discriminant(phase), None, false),
            });
            let queue: Vec<_> = waitlist.waiters.keys().collect();
            format!(
                "{:?} {owner:?} {phases:?} {queue:?} {last_id}",
                discriminant(state)
            )
        }
    }

    /// Returns a sequence of steps after which callers are stuck, if there is one.
    fn search(callers: [Caller; 3], leave_silently: bool) -> Option<Vec<(usize, Step)>> {
        let mut seen = HashSet::new();
        let mut open = VecDeque::from([Vec::new()]);
        while let Some(steps) = open.pop_front() {
            let all = Callers::after(callers, leave_silently, &steps);
            if all.are_stuck() {
                return Some(steps);
            }
            if seen.insert(all.signature()) {
                open.extend(
                    all.steps()
                        .into_iter()
                        .map(|step| [&*steps, &[step]].concat()),
                );
            }
        }
        None
    }

    #[test]
    fn no_interleaving_leaves_a_waiter_stuck() {
        let kinds = [waiting(), try_only(), shared(waiting())];
        for (a, b, c) in (0..27).map(|n| (n / 9, n / 3 % 3, n % 3)) {
            assert_eq!(
                search([kinds[a], kinds[b], kinds[c]], false),
                None,
                "callers {a}, {b}, {c}"
            );
        }
    }

    /// Negative control.
    #[test]
    fn the_search_detects_a_waiter_that_leaves_without_telling_the_queue() {
        assert!(search([waiting(); 3], true).is_some());
    }
}

/// Guarantee 13: on a slow server, a second caller must not send because the head has yielded.
#[test]
fn time_limit_of_the_head_counts_from_its_request() {
    let mut key = Key::new();
    let head = key.head(waiting());
    let next = key.waiter(waiting());
    key.advance(TIMEOUT);
    key.queue.on_send(head, key.now);
    assert_eq!(key.waits(&next), Some(OVERDUE));
}

#[test]
fn request_does_not_take_back_a_key_that_the_head_has_offered() {
    let mut key = Key::new();
    let head = key.head(waiting());
    drop(key.queue.step_aside(head, key.now));
    key.queue.on_send(head, key.now);
    assert!(matches!(key.arrive(waiting()), Arrived::Admitted(..)));
}
