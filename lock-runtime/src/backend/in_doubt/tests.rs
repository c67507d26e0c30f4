//! Promise 3: the cleanup knows every request that may still acquire a lock, and outlasts it.

use super::*;
use crate::backend::memory::MemoryBackend;
use crate::backend::tests::Executed;
use crate::lock::tests::{Reply, Scripted};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

fn claim() -> Claim {
    Claim::exclusive("key", "token", TTL)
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
            assert_eq!(in_doubt.count(), left);
            assert!(in_doubt.has_requests() && !in_doubt.is_empty());
            in_doubt.answered(request_id(&sent[answered]));
        }
        assert!(in_doubt.is_empty() && !in_doubt.has_requests());
    }
}

#[test]
fn a_queue_position_is_in_doubt_until_it_is_closed() {
    let in_doubt = InDoubt::default();
    in_doubt.ticket_for(&claim()).note_request(true);
    assert_eq!(in_doubt.count(), 1);
    in_doubt.ticket().unwrap().close();
    assert_eq!(in_doubt.count(), 0);
}

#[test]
fn a_closed_record_keeps_its_requests_and_rejects_new_ones() {
    let in_doubt = InDoubt::default();
    in_doubt.sent(Arc::new(Executed)).unwrap();
    in_doubt.close();
    assert!(in_doubt.sent(Arc::new(Executed)).is_err_and(|error| error.is_unasked()));
    assert_eq!(in_doubt.count(), 1);
}

/// A request that is settled at a given time.
struct Settles {
    outcome: Settled,
    at: Instant,
    /// Its connection may resend it until then.
    is_resent: bool,
}

impl Settles {
    fn after(outcome: Settled, time: Duration) -> Self {
        Self { outcome, at: Instant::now() + time, is_resent: false }
    }
}

impl SentRequest for Settles {
    fn settle<'a>(&'a self, _: &'a Claim, _: Duration) -> BoxFuture<'a, Settled> {
        Box::pin(async {
            sleep_until(self.at).await;
            self.outcome
        })
    }

    fn may_be_resent(&self) -> bool {
        self.is_resent && Instant::now() < self.at
    }
}

/// Cleans up after one request, and waits up to 2 s for the request's own connection.
async fn clean_up(
    backend: &dyn Backend,
    request: Settles,
    was_granted: bool,
    on_sufficient: impl Fn() + Sync,
) {
    let in_doubt = InDoubt::default();
    in_doubt.sent(Arc::new(request)).unwrap();
    let cleanup = Cleanup {
        backend,
        throttle: &Semaphore::new(1),
        response_timeout: SECOND * 6,
        claim: &claim(),
        keep: &|| Duration::ZERO,
        was_granted,
        until: Instant::now() + TTL,
        on_sufficient: &on_sufficient,
    };
    in_doubt.clean_up(cleanup).await;
}

/// Returns `true` if a key remains after the cleanup of a request that sets it after each of these delays.
async fn leaves_key(request: Settles, was_granted: bool, executions: &[Duration]) -> bool {
    let (memory, claim, began) = (MemoryBackend::default(), claim(), Instant::now());
    let execute = async {
        for delay in executions {
            sleep_until(began + *delay).await;
            memory.put(&claim.keys[0], &claim.token, TTL * 100);
        }
    };
    futures_util::future::join(execute, clean_up(&memory, request, was_granted, || ())).await;
    memory.check(&claim).await.unwrap().held
}

/// The retry was granted, but the first attempt is still in flight.
#[tokio::test(start_paused = true)]
async fn cleanup_continues_after_a_delete_while_another_request_is_in_doubt() {
    let request = Settles::after(Settled::ConnectionEnded, SECOND);
    assert!(!leaves_key(request, true, &[Duration::ZERO, TTL / 2]).await);
}

#[tokio::test(start_paused = true)]
async fn cleanup_lasts_one_ttl_after_the_connection_closes() {
    for (executed, remains) in [(TTL * 3 / 2, false), (TTL * 2, true)] {
        let request = Settles::after(Settled::ConnectionEnded, TTL * 9 / 10);
        assert_eq!(leaves_key(request, false, &[executed]).await, remains, "{executed:?}");
    }
}

/// A user-supplied connection can resend a request that has already been undone.
#[tokio::test(start_paused = true)]
async fn cleanup_waits_for_a_request_that_may_be_resent() {
    for executions in [&[Duration::ZERO, TTL * 2][..], &[TTL * 2]] {
        let request = Settles { is_resent: true, ..Settles::after(Settled::Answered, TTL * 2) };
        assert!(!leaves_key(request, false, executions).await, "{executions:?}");
    }
}

/// A shutdown waits only for the first two undos.
#[tokio::test(start_paused = true)]
async fn cleanup_stops_as_soon_as_no_key_can_remain() {
    // The times of the first undo, of the notification for a shutdown, and of the end, in milliseconds.
    for (outcome, seconds, finds_key, expected) in [
        (Settled::Undone, 1, false, (None, None, 1_000)),
        (Settled::Answered, 1, false, (Some(1_000), None, 1_000)),
        (Settled::ConnectionEnded, 1, true, (Some(1_000), None, 1_000)),
        (Settled::ConnectionEnded, 1, false, (Some(1_000), Some(1_020), 11_000)),
        (Settled::Undone, 100, false, (Some(2_000), Some(2_020), 10_000)),
    ] {
        let (backend, _) = Scripted::start(&[if finds_key { Reply::Granted } else { Reply::Gone }; 100]);
        let (began, sufficient) = (Instant::now(), Mutex::new(None));
        let on_sufficient = || *lock(&sufficient) = Some(began.elapsed().as_millis());
        clean_up(&*backend, Settles::after(outcome, SECOND * seconds), false, on_sufficient).await;
        let first = lock(&backend.undone).first().map(|(at, _)| at.as_millis());
        assert_eq!((first, *lock(&sufficient), began.elapsed().as_millis()), expected, "{outcome:?}");
    }
}
