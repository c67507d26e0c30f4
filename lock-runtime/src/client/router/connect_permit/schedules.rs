//! Concurrent callers that need a connection, in random schedules: see [`crate::util::sync`].

use futures_util::FutureExt as _;
use shuttle::future::{block_on, spawn, yield_now};
use shuttle::rand::{Rng as _, thread_rng};
use shuttle::sync::atomic::AtomicUsize;

use super::*;
use crate::util::sync::tests::play;

/// The number of connections that have been opened.
type Opened = Arc<AtomicUsize>;

fn connection(opened: &Opened) -> Option<()> {
    (opened.load(Ordering::Acquire) > 0).then_some(())
}

/// Up to four callers retry until there is a connection, and the first few attempts fail. Another
/// caller starts to wait during an earlier attempt, and is never polled again.
fn connect<F>(wait: fn(Arc<Connecting>, Opened) -> F)
where
    F: Future<Output = Result<ConnectPermit, ()>> + Send + 'static,
{
    let (connecting, opened) = (Arc::<Connecting>::default(), Opened::default());
    let wait = {
        let opened = Arc::clone(&opened);
        move || wait(Arc::clone(&connecting), Arc::clone(&opened))
    };
    let earlier_attempt = block_on(wait());
    let mut parked = Box::pin(wait());
    assert!(parked.as_mut().now_or_never().is_none());

    let failures = thread_rng().gen_range(0..3);
    let attempts = Arc::new(AtomicUsize::new(0));
    let caller = |_| {
        let (wait, opened, attempts) = (wait.clone(), Arc::clone(&opened), Arc::clone(&attempts));
        spawn(async move {
            while let Ok(_permit) = wait().await {
                yield_now().await;
                if attempts.fetch_add(1, Ordering::AcqRel) >= failures {
                    opened.fetch_add(1, Ordering::AcqRel);
                }
            }
        })
    };
    let callers: Vec<_> = (0..thread_rng().gen_range(1..=4)).map(caller).collect();
    drop(earlier_attempt);
    for caller in callers {
        block_on(caller).unwrap();
    }
    assert_eq!(opened.load(Ordering::Acquire), 1, "connections");
}

/// Guarantees 9 and 13.
#[test]
fn every_caller_is_woken_and_one_connection_is_opened() {
    play(|| connect(|connecting, opened| connecting.permit_unless(move || connection(&opened))));
}

/// Negative control: trying the permit before subscribing to its end loses a wake-up.
#[test]
#[should_panic(expected = "deadlock")]
fn attempt_that_ends_before_the_sleep_is_missed() {
    play(|| {
        connect(|connecting, opened| async move {
            while connecting.is_taken.swap(true, Ordering::AcqRel) {
                connecting.ended.notified().await;
            }
            let permit = ConnectPermit(connecting);
            connection(&opened).map_or(Ok(permit), Err)
        });
    });
}
