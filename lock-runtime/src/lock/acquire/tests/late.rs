//! What may keep a call beyond its `wait`: a late grant, or a pending release of its process
//! (guarantee 5).

use super::*;
use crate::types::error::{StoreError, StoreErrorKind};

const CART: [&str; 3] = ["order:1", "stock:1", "stock:2"];

fn cart(manager: &Arc<ManagerInner>, ttl: Duration, wait: Duration) -> Call {
    let mut spec = spec(ttl, Mode::Exclusive);
    spec.target.keys = CART.into_iter().map(Arc::from).collect();
    let mut options = LockOptions::default();
    options.wait = wait;
    let (manager, request) = (Arc::clone(manager), Arc::new(Request::new(spec, options)));
    Box::pin(async move { acquire(&manager, &request).await })
}

/// The release takes five round trips.
#[tokio::test(start_paused = true)]
async fn cart_waits_only_for_a_release_of_the_key_that_blocks_it() {
    for (blocker, reply) in [Reply::HeldBy(1, 0), Reply::OtherKeyHeld]
        .into_iter()
        .enumerate()
    {
        for (index, key) in CART.into_iter().enumerate() {
            let (_, manager) = Scripted::start(&[reply]);
            let release = Pending::release(&manager.queue, &[key.into()]);
            tokio::spawn(sleep(ROUND_TRIP * 5).map(|()| drop(release)));
            let began = Instant::now();
            let is_granted = cart(&manager, TTL, Duration::ZERO).await.is_ok();
            let round_trips = if index == blocker { 6 } else { 1 };
            assert_eq!(
                (is_granted, began.elapsed()),
                (index == blocker, ROUND_TRIP * round_trips),
                "{key}, {reply:?}"
            );
        }
    }
}

/// The ttl is shorter than a round trip, so more requests would only keep the keys from others.
#[tokio::test(start_paused = true)]
async fn late_grant_is_requested_again_once_and_only_by_a_call_that_still_waits() {
    for (replies, wait, requests) in [
        (&[Reply::Polled][..], TTL, 3),
        (&[Reply::Polled], ROUND_TRIP * 3 / 2, 2),
        (&[], TTL, 1),
    ] {
        let (backend, manager) = Scripted::start(replies);
        let error = cart(&manager, ROUND_TRIP / 2, wait).await.unwrap_err();
        let kind = error.store_error().map(StoreError::kind);
        assert_eq!(kind, Some(StoreErrorKind::TooLate));
        assert_eq!(backend.times().len(), requests, "{replies:?}, {wait:?}");
    }
}

/// The caller has sent no request yet, so its `wait` does not limit this one.
#[tokio::test(start_paused = true)]
async fn expired_handoff_is_replaced_even_after_the_wait() {
    let (_, manager) = Scripted::with_queue_support(WITH_QUEUE, &[]);
    let held = call(&manager, TTL).await.unwrap();
    let next = parked(call(&manager, TTL / 2));
    held.release().await;
    advance(TTL).await;
    assert!(!next.await.unwrap().is_lost());
}
