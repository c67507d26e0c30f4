//! Guarantee 3: the record knows every request that may still acquire a lock.

use super::*;
use crate::backend::server_queue_entry::QueueEntry;
use crate::backend::tests::Executed;

const TTL: Duration = Duration::from_secs(10);

fn target() -> LockTarget {
    LockTarget::exclusive("key", "token", TTL)
}

#[test]
fn a_request_is_in_doubt_until_its_own_reply() {
    for order in [[0, 1], [1, 0]] {
        let in_doubt = InDoubt::default();
        let sent = [(); 2].map(|()| Arc::new(Executed) as Arc<dyn SentRequest>);
        for request in &sent {
            in_doubt.sent(Arc::clone(request)).unwrap();
        }
        for (answered, left) in order.into_iter().zip([2, 1]) {
            assert_eq!(in_doubt.requests().len(), left);
            assert!(in_doubt.has_requests() && !in_doubt.is_empty());
            in_doubt.answered(request_id(&sent[answered]));
        }
        assert!(in_doubt.is_empty() && !in_doubt.has_requests());
    }
}

#[test]
fn a_queue_position_is_in_doubt_until_it_is_closed() {
    let in_doubt = InDoubt::default();
    QueueEntry::for_token(&in_doubt, &target()).note_request(true);
    assert_eq!(in_doubt.requests().len(), 1);
    QueueEntry::of(&in_doubt).unwrap().close();
    assert_eq!(in_doubt.requests().len(), 0);
}

#[test]
fn a_closed_record_keeps_its_requests_and_rejects_new_ones() {
    let in_doubt = InDoubt::default();
    in_doubt.sent(Arc::new(Executed)).unwrap();
    in_doubt.close();
    assert!(
        in_doubt
            .sent(Arc::new(Executed))
            .is_err_and(|error| error.is_unasked())
    );
    assert_eq!(in_doubt.requests().len(), 1);
}

#[test]
fn only_a_release_keeps_its_late_reply_for_the_next_attempt() {
    let token = InDoubt::default();
    token.late_release.keep_reply("acquisition");
    assert!(!token.late_release.has_reply());
    drop(token.releases());
    assert!(!token.late_release.is_pending());

    token.releases().late_release.keep_reply("release");
    assert!(token.late_release.is_pending());
    assert_eq!(token.releases().late_release.take_reply(), Some("release"));
    assert!(!token.late_release.is_pending());

    token.releases().late_release.keep_reply("release");
    token.late_release.forget();
    assert!(!token.releases().late_release.has_reply());
}

#[test]
fn the_late_reply_to_a_handoff_passes_to_the_release_of_the_holder() {
    let holder = InDoubt::default();
    let next = InDoubt::default();
    let handoff = HandoffInFlight::new(&holder, &next);
    for _ in 0..2 {
        next.sent(Arc::new(Executed)).unwrap();
    }
    next.late_release.keep_reply("handoff");
    drop(handoff);
    assert_eq!(
        next.requests().len(),
        2,
        "the next caller still needs a cleanup"
    );
    next.late_release.keep_reply("a later acquisition");
    assert!(!next.late_release.has_reply());

    let releases = holder.releases();
    assert_eq!(releases.requests().len(), 2);
    assert_eq!(releases.late_release.take_reply(), Some("handoff"));
    releases.late_release.keep_reply("late again");
    drop(releases);
    assert!(holder.late_release.is_pending());
}

/// Guarantee 5. A request without a reply can still arrive, so it is never forgotten.
#[test]
fn of_many_failed_requests_only_the_first_and_the_latest_are_kept() {
    let sent = [(); 300].map(|()| Arc::new(Executed) as Arc<dyn SentRequest>);
    for unanswered in [None, Some(0), Some(1), Some(150), Some(299)] {
        let in_doubt = InDoubt::default();
        for (index, request) in sent.iter().enumerate() {
            in_doubt.sent(Arc::clone(request)).unwrap();
            if unanswered != Some(index) {
                in_doubt.failed();
                in_doubt.replied(request_id(request));
            }
        }
        let kept = in_doubt.requests();
        assert!(kept.len() < 10, "{}", kept.len());
        for index in [0, 299].into_iter().chain(unanswered) {
            assert!(kept.iter().any(|it| Arc::ptr_eq(it, &sent[index])));
        }
        assert_eq!(in_doubt.have_all_failed(), unanswered.is_none());
    }
}
