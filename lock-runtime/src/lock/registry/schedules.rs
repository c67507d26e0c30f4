//! A shutdown of the registry, in random schedules: see [`crate::util::sync`].

use shuttle::future::{block_on, spawn, yield_now};
use shuttle::rand::{Rng as _, thread_rng};
use shuttle::sync::atomic::AtomicUsize;

use super::*;
use crate::backend::tests::schedules::request;
use crate::util::sync::tests::play;

/// Up to three calls, each with a clean-up that outlives it, and a shutdown at some time. `idle`
/// waits for what is left.
fn shutdown<F: Future<Output = ()>>(idle: fn(Arc<Registry>) -> F) {
    let registry = Arc::new(Registry::default());
    let in_progress = Arc::new(AtomicUsize::new(0));
    for _ in 0..thread_rng().gen_range(1..=3) {
        let registry = Arc::clone(&registry);
        let in_progress = Arc::clone(&in_progress);
        spawn(async move {
            let call = request(["k".into()]);
            in_progress.fetch_add(1, Ordering::AcqRel);
            let Ok(entry) = registry.admit(&call, || Caller::Other) else {
                in_progress.fetch_sub(1, Ordering::AcqRel);
                return;
            };
            yield_now().await;
            let clean_up = registry.insert(Activity::Cleanup(
                Arc::new((**call).clone()),
                Instant::now(),
            ));
            drop(entry);
            yield_now().await;
            in_progress.fetch_sub(1, Ordering::AcqRel);
            drop(clean_up);
        });
    }
    block_on(async {
        registry.close();
        idle(Arc::clone(&registry)).await;
        assert!(
            registry.list().is_empty()
                && registry
                    .admit(&request(["k".into()]), || Caller::Other)
                    .is_err()
        );
    });
}

/// A shutdown ends, and not before the last call and clean-up have.
#[test]
fn shutdown_ends_with_the_last_activity() {
    play(|| shutdown(|registry| async move { registry.idle().await }));
}

/// A body's waiting call is woken when the shutdown stops sparing it, and is counted once.
#[test]
fn waiting_call_of_a_body_fails_when_it_is_no_longer_spared() {
    play(|| {
        let registry = Arc::new(Registry::default());
        let waiter = spawn({
            let registry = Arc::clone(&registry);
            async move {
                let never = pin!(std::future::pending::<()>());
                registry.unless_closed(never, || Caller::Body).await
            }
        });
        block_on(async {
            let spared = registry.spare_bodies();
            registry.close();
            yield_now().await;
            assert_eq!(registry.take_rejected_in_bodies(), 0);
            drop(spared);
            waiter.await.unwrap().unwrap_err();
            assert_eq!(registry.take_rejected_in_bodies(), 1);
        });
    });
}

/// Negative control: checking before subscribing to the notification loses a wake-up.
#[test]
#[should_panic(expected = "deadlock")]
fn a_wake_up_between_the_check_and_the_sleep_is_lost() {
    play(|| {
        shutdown(|registry| async move {
            while !registry.list().is_empty() {
                registry.emptied.notified().await;
            }
        });
    });
}
