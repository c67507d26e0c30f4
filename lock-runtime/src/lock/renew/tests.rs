use std::time::Duration;

use tokio::time::{advance, sleep};

use super::*;
use crate::backend::tests::{RESPONSE_TIMEOUT, lease_of, spec};
use crate::lock::tests::{MS, ROUND_TRIP, Refusing, Reply, Scripted, TTL, remaining_after};
use crate::types::error::StoreErrorKind;
use crate::types::options::Mode;
use crate::types::renewal::TimeLimit;
use crate::util::clock::tests::ONE_CLOCK;

/// Renews leases with these ttls on a failing backend, until the first one is lost.
async fn renew_until_lost(ttls: &[Duration]) -> Arc<Refusing> {
    let server = Arc::<Refusing>::default();
    let first = server.lease(ttls[0]);
    let manager = &first.manager;
    let task = tokio::spawn(ONE_CLOCK.scope(
        (),
        run(
            Arc::clone(&manager.renewal_schedule),
            Arc::downgrade(manager),
        ),
    ));
    let leases =
        std::iter::once(first.clone()).chain(ttls[1..].iter().map(|ttl| manager.granted(*ttl)));
    let _renewals: Vec<_> = leases
        .map(|lease| Renewal::start(&lease, RenewPolicy::default()))
        .collect();
    sleep(ttls[0] * 2).await;
    assert!(first.is_lost() && !manager.renewal_schedule.contains(1));
    task.abort();
    server
}

/// Guarantee 5.
#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_ten_times_a_second_until_the_deadline() {
    let server = renew_until_lost(&[Duration::from_secs(6)]).await;
    assert!(
        (30..=40).contains(&server.requests()),
        "{}",
        server.requests()
    );
    assert!(server.busiest_second() <= 10);
}

/// Guarantee 1: a stalled connection is detected while there is time to use another one.
#[tokio::test(start_paused = true)]
async fn the_timeout_grows_with_the_batch_up_to_the_renewal_period() {
    assert_eq!(
        renew_until_lost(&[TTL; 50]).await.within(),
        RESPONSE_TIMEOUT + TIME_PER_KEY * 50
    );
    assert_eq!(
        renew_until_lost(&[Duration::from_millis(600); 50])
            .await
            .within(),
        Duration::from_millis(200)
    );
}

/// Starts to renew a lease, and returns the batch that is due after `time`.
async fn due_after(
    lease: &LeaseRef,
    plan: impl Into<RenewalPlan>,
    time: Duration,
) -> (Renewal, Batch) {
    let renewal = Renewal::start(lease, plan).unwrap();
    advance(time).await;
    (
        renewal,
        lease
            .manager
            .renewal_schedule
            .next(lease.now())
            .ok()
            .unwrap(),
    )
}

/// Guarantee 3.
#[tokio::test(start_paused = true)]
async fn a_renewal_that_may_arrive_after_the_release_is_marked_unconfirmed() {
    for case in ["confirmed", "resent", "timed out", "body ended"] {
        let lease = Arc::<Refusing>::default().lease(TTL);
        lease.retention().add_nested(lease.now() + TTL);
        let (renewal, mut batch) = due_after(&lease, RenewPolicy::default(), TTL / 3).await;
        if case == "body ended" {
            drop(renewal);
        }
        let timeout = StoreError::new(StoreErrorKind::Timeout, "no reply");
        let answers = vec![if case == "timed out" {
            Err(timeout)
        } else {
            Ok(true)
        }];
        let mut reports = Reports::default();
        record(
            &lease.manager,
            &mut batch,
            lease.now(),
            Extended {
                answers,
                resent: case == "resent",
            },
            &mut reports,
        );
        assert_eq!(lease.may_outlive_retention(), case != "confirmed", "{case}");
        assert_eq!(
            (reports.failed.is_some(), reports.each.len()),
            (case == "timed out", 0),
            "{case}"
        );
    }
}

/// Guarantee 4: with a high limit, nothing else reports a hung request in time.
#[tokio::test(start_paused = true)]
async fn layer_reports_a_lease_as_still_held_only_if_its_limit_was_raised() {
    for (limit, events) in [(None, 0), (Some(Duration::MAX), 1)] {
        let lease = Arc::<Refusing>::default().lease(TTL);
        let (now, limit) = (Instant::now(), TimeLimit(limit));
        let plan = RenewalPlan::of_layer(now, now + limit.get(), None);
        let (_renewal, mut batch) = due_after(&lease, plan, TTL * 10).await;
        let extended = Extended {
            answers: vec![Ok(true)],
            resent: false,
        };
        let mut reports = Reports::default();
        record(
            &lease.manager,
            &mut batch,
            lease.now(),
            extended,
            &mut reports,
        );
        assert_eq!(reports.each.len(), events);
    }
}

/// Guarantee 5: even if it joins a batch just before that time.
#[tokio::test(start_paused = true)]
async fn a_lease_is_not_renewed_at_the_end_of_max_hold() {
    let server = Arc::<Refusing>::default();
    let lease = server.lease(TTL);
    let policy = RenewPolicy {
        max_hold: Some(TTL / 2 + EARLY),
    };
    let (_renewal, batch) = due_after(&lease, policy, TTL / 2).await;
    assert!(lease.is_renewed() && !lease.is_past_max_hold());
    renew(Arc::clone(&lease.manager), batch).await;
    assert!(!lease.is_renewed() && lease.is_past_max_hold() && !lease.is_lost());
    assert_eq!(server.requests(), 0);
}

/// Guarantee 1, guarantee 4, guarantee 14.
#[tokio::test(start_paused = true)]
async fn each_lease_of_a_batch_gets_its_own_reply_and_ttl() {
    let replies = [Reply::Granted, Reply::Gone, Reply::Granted, Reply::Timeout];
    let (_, manager) = Scripted::start(&replies);
    let ttls = [0, 1, 2, 3].map(|index| TTL + MS * 300 * index);
    let leases = ttls.map(|ttl| manager.granted(ttl));
    let _renewals = leases
        .each_ref()
        .map(|lease| Renewal::start(lease, RenewPolicy::default()));
    advance(TTL / 2).await;
    let sent = leases[0].now();
    let batch = manager.renewal_schedule.next(sent).ok().unwrap();
    assert_eq!(batch.leases.len(), leases.len());
    renew(manager, batch).await;
    assert_eq!(
        leases.each_ref().map(|lease| lease.remaining()),
        [
            remaining_after(ttls[0], ROUND_TRIP),
            Duration::ZERO,
            remaining_after(ttls[2], ROUND_TRIP),
            remaining_after(ttls[3], TTL / 2 + ROUND_TRIP),
        ]
    );
    // The renewal without a reply may have extended its key.
    assert_eq!(leases[3].expired_by().instant(), sent.instant() + ttls[3]);
}

/// Guarantee 1: the size of a batch is limited by its number of keys, not of leases. So the server
/// can reply to each batch in time, and a single-key lease does not wait behind all 60,000 keys.
#[tokio::test(start_paused = true)]
async fn multi_key_leases_are_renewed_in_small_batches() {
    let (_, manager) = Scripted::start(&[]);
    let mut spec = spec(TTL, Mode::Exclusive);
    spec.target.keys = (0..300).map(|key| key.to_string().into()).collect();
    let leases = [(); 200].map(|()| LeaseRef {
        manager: Arc::clone(&manager),
        state: lease_of(spec.clone(), Instant::now()),
    });
    let _renewals = leases
        .each_ref()
        .map(|lease| Renewal::start(lease, RenewPolicy::default()));
    advance(TTL / 3).await;
    let mut batches = Vec::new();
    while let Ok(batch) = manager.renewal_schedule.next(leases[0].now()) {
        batches.push(batch.leases.len());
        assert!(
            manager.renewal_schedule.next(leases[0].now()).is_err(),
            "two batches are in flight"
        );
        renew(Arc::clone(&manager), batch).await;
    }
    assert_eq!(batches, [33, 33, 33, 33, 33, 33, 2]);
    assert!(leases.iter().all(|lease| lease.remaining() > TTL * 9 / 10));
}
