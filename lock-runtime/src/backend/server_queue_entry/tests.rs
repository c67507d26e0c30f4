//! When a waiter sends its next request.

use super::*;
use crate::backend::tests::spec;
use crate::waiting::tuning::{ENTRY_RENEWAL, LAG};

const MS: Duration = Duration::from_millis(1);

fn new_entry() -> QueueEntry {
    QueueEntry::new(&spec(ENTRY_RENEWAL, Mode::Exclusive).target)
}

fn first() -> QueuePosition {
    QueuePosition {
        holder_queues: true,
        ..QueuePosition::default()
    }
}

fn queued_at(position: QueuePosition) -> QueueEntry {
    let entry = new_entry();
    entry.note_position(position);
    entry
}

fn changed() -> KeyChangeSignal {
    let signal = KeyChangeSignal::default();
    signal.notify();
    signal
}

/// Returns how long the waiter sleeps before its next request.
async fn sleeps(entry: &QueueEntry, signal: &KeyChangeSignal) -> Duration {
    let began = Instant::now();
    entry.ready(signal).await;
    entry.take_messages();
    began.elapsed()
}

#[test]
fn request_without_a_reply_may_have_joined_the_queue() {
    let entry = new_entry();
    entry.note_request(true);
    assert!(!entry.is_over());
    entry.note_request(false);
    assert!(entry.is_over(), "the request was rejected");
    entry.note_position(first());
    assert!(!entry.is_over());
    entry.close();
    assert!(entry.is_over());
}

#[tokio::test(start_paused = true)]
async fn only_the_first_waiter_reacts_to_a_key_change() {
    for (position, expected) in [
        (
            QueuePosition {
                holder_queues: false,
                ..first()
            },
            Duration::ZERO,
        ),
        (first(), LAG),
        (
            QueuePosition {
                ahead: 1,
                ..first()
            },
            ENTRY_RENEWAL,
        ),
    ] {
        assert_eq!(
            sleeps(&queued_at(position), &changed()).await,
            expected,
            "{position:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_or_disconnection_wakes_any_waiter() {
    let entry = queued_at(QueuePosition {
        ahead: 9,
        ..first()
    });
    let signal = KeyChangeSignal::default();
    entry.on_message(Message::Reserved(7));
    assert_eq!(sleeps(&entry, &signal).await, Duration::ZERO);
    signal.notify_urgently();
    assert_eq!(sleeps(&entry, &signal).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn waiter_retries_when_its_obstacle_expires_or_after_a_second() {
    for (retry_in, expected) in [(MS * 500, MS * 501), (ENTRY_RENEWAL * 30, ENTRY_RENEWAL)] {
        let entry = queued_at(QueuePosition {
            retry_in: Some(retry_in),
            ..first()
        });
        assert_eq!(sleeps(&entry, &KeyChangeSignal::default()).await, expected);
    }
}

/// Returns how many requests the first waiter sends in 10 s while the key changes all the time, and
/// its longest sleep.
async fn retries_beside_constant_changes(holder_queues: bool) -> (u32, Duration) {
    let entry = new_entry();
    let began = Instant::now();
    let (mut requests, mut longest) = (0, Duration::ZERO);
    while began.elapsed() < Duration::from_secs(10) {
        entry.note_position(QueuePosition {
            holder_queues,
            ..first()
        });
        longest = longest.max(sleeps(&entry, &changed()).await);
        requests += 1;
        assert!(requests < 10_000, "the retries have no limit");
    }
    (requests, longest)
}

#[tokio::test(start_paused = true)]
async fn retries_after_key_changes_by_another_client_are_rate_limited() {
    let (requests, longest) = retries_beside_constant_changes(false).await;
    assert!(requests <= 190, "{requests}");
    assert!(longest <= MS * 55, "{longest:?}");
}

/// A key change is the only sign of a release that sends no message, so a long sleep leaves the lock idle.
#[tokio::test(start_paused = true)]
async fn retries_after_key_changes_by_this_library_are_prompt_and_rate_limited() {
    let (requests, longest) = retries_beside_constant_changes(true).await;
    assert!(requests <= 1_010, "{requests}");
    assert!(longest <= MS * 10, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn key_change_does_not_shorten_a_free_window() {
    let entry = queued_at(first());
    entry.on_message(Message::Free);
    assert_eq!(sleeps(&entry, &changed()).await, Duration::from_millis(4));
}
