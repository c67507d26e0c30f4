use tokio::time::advance;

use super::*;
use crate::backend::tests::granted_lease;
use crate::types::error::StoreErrorKind;
use crate::types::limits::MIN_TTL;
use crate::types::retention::WorkScope;

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_lease_is_valid_for_its_ttl_less_the_drift_allowance() {
    assert!(validity(MIN_TTL) > Duration::from_millis(7));
    let lease = granted_lease(TTL);
    advance(Duration::from_millis(29_697)).await;
    assert!(!lease.is_lost() && lease.grant.is_valid(TTL, lease.now()));
    advance(Duration::from_millis(1)).await;
    assert!(lease.is_lost() && !lease.grant.is_valid(TTL, lease.now()));
    assert!(
        lease.now().is_before(lease.expired_by()),
        "Redis may keep the key a little longer"
    );
}

#[tokio::test(start_paused = true)]
async fn an_extension_never_shortens_the_lease_and_counts_from_its_send() {
    let lease = granted_lease(TTL);
    lease.on_extended(lease.now(), TTL / 2);
    assert_eq!(lease.remaining(), validity(TTL));
    let sent = lease.now();
    advance(Duration::from_secs(5)).await;
    lease.on_extended(sent, TTL * 2);
    assert_eq!(lease.remaining(), Duration::from_millis(59_398 - 5_000));
}

#[tokio::test(start_paused = true)]
async fn only_the_first_loss_is_recorded() {
    let lease = granted_lease(TTL);
    let changed = lease.changed.notified();
    assert!(lease.mark_lost(Loss::Deleted) && !lease.mark_lost(Loss::Deadline));
    assert!(lease.is_lost() && matches!(lease.loss(), Loss::Deleted));
    changed.await;
}

/// Guarantee 4: a process that was paused finds that its key has expired.
#[tokio::test(start_paused = true)]
async fn a_key_found_absent_after_the_deadline_is_blamed_on_the_deadline() {
    let lease = granted_lease(TTL);
    let sent = lease.now();
    advance(TTL).await;
    assert!(lease.mark_lost(Loss::GoneWhenRenewed));
    assert!(matches!(lease.loss(), Loss::Deadline) && lease.was_gone_at(sent));
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_blamed_only_if_renewal_was_still_running() {
    let [renewed, stopped] = [granted_lease(TTL), granted_lease(TTL)];
    for lease in [&renewed, &stopped] {
        assert!(lease.start_renewal(RenewPolicy::default().into(), false));
        assert!(
            lease.set_renewal_error(Some(StoreError::new(StoreErrorKind::Timeout, "no reply")))
        );
    }
    stopped.stop_renewal();
    advance(TTL).await;
    renewed.stop_renewal();
    std::assert_matches!(renewed.loss(), Loss::NotRenewed(_));
    std::assert_matches!(stopped.loss(), Loss::Deadline);
}

/// Guarantee 2: a duplicate acquire request can recreate the keys after another holder has had
/// the lock.
#[tokio::test(start_paused = true)]
async fn a_late_renewal_revives_a_lease_only_if_its_keys_cannot_have_been_recreated() {
    let lease = granted_lease(TTL);
    let grant = Grant {
        has_duplicate: true,
        ..lease.grant
    };
    let duplicated = LeaseState::new(
        lease.spec.clone(),
        &LockOptions::default(),
        grant,
        lease.now(),
    );
    assert!(duplicated.on_extended(lease.now(), TTL));
    advance(TTL).await;
    assert!(lease.on_extended(lease.now(), TTL) && !lease.is_lost());
    assert!(!duplicated.on_extended(lease.now(), TTL) && duplicated.is_lost());
}

#[tokio::test(start_paused = true)]
async fn in_memory_renewals_move_the_deadline_until_max_hold() {
    let lease = granted_lease(TTL);
    assert!(
        lease.start_renewal(
            RenewPolicy {
                max_hold: Some(TTL * 2)
            }
            .into(),
            true
        )
    );
    assert!(!lease.start_renewal(RenewPolicy::default().into(), true));
    advance(TTL * 2).await;
    assert!(!lease.is_lost() && lease.should_report_max_hold() && !lease.should_report_max_hold());
    advance(TTL).await;
    assert!(lease.is_lost());
    assert_eq!((lease.held_for(), lease.ttl_fraction(TTL)), (TTL * 3, None));
}

#[tokio::test(start_paused = true)]
async fn still_held_is_due_after_ten_ttls_and_then_at_each_doubling() {
    let lease = granted_lease(TTL);
    let mut due = Vec::new();
    for ttls in 1..=50 {
        advance(TTL).await;
        due.extend(lease.should_warn_still_held().then_some(ttls));
    }
    assert_eq!(due, [10, 20, 40]);
}

/// An abandoned lock is kept until the later of its expiry and the end of its retention.
#[tokio::test(start_paused = true)]
async fn only_a_retention_beyond_the_expiry_outlasts_the_lease() {
    let lease = granted_lease(TTL);
    assert!(!lease.is_retained_past_expiry());
    lease.retention().add_nested(lease.expired_by());
    assert!(!lease.is_retained_past_expiry());
    lease.retention().add_nested(lease.now() + TTL * 2);
    assert!(lease.is_retained_past_expiry());
}

#[tokio::test(start_paused = true)]
async fn an_unconfirmed_extension_matters_only_beyond_the_retention() {
    let lease = granted_lease(TTL);
    let retention = Duration::from_secs(9);
    lease.retention().add_nested(lease.now() + retention);
    lease.mark_unconfirmed(Instant::now() + retention);
    assert!(!lease.may_outlive_retention());
    lease.mark_unconfirmed(Instant::now() + TTL);
    assert!(lease.may_outlive_retention() && !lease.is_retained());
    lease.set_stage(Stage::Released);
    assert!(lease.is_retained());
    advance(retention).await;
    assert!(lease.retained_for().is_zero() && !lease.may_outlive_retention());
}

/// Guarantee 3: a release is retried until this time.
#[tokio::test(start_paused = true)]
async fn keys_may_live_until_the_end_of_any_renewal_or_extension() {
    let lease = granted_lease(TTL);
    let began = Instant::now();
    assert!(lease.start_renewal(RenewPolicy::default().into(), false));
    advance(TTL / 3).await;
    assert!(lease.on_extended(lease.now(), TTL));
    assert_eq!(lease.expired_by().instant(), began + TTL / 3 + TTL);
    lease.before_extension(TTL * 2);
    assert_eq!(lease.expired_by().instant(), began + TTL / 3 + TTL * 2);
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn keys_count_as_gone_only_after_their_expiry_or_after_they_were_found_absent() {
    let lease = granted_lease(TTL);
    assert!(!lease.was_gone_at(lease.now()));
    assert!(lease.was_gone_at(lease.now() + TTL));
    lease.mark_lost(Loss::Deadline);
    assert!(!lease.was_gone_at(lease.now()));
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn extension_does_not_revive_a_lease_whose_loss_was_reported() {
    let lease = granted_lease(TTL);
    lease.mark_lost(Loss::Deleted);
    assert!(!lease.on_extended(lease.now(), TTL));
}

#[tokio::test(start_paused = true)]
async fn ttl_usage_is_a_fraction_of_the_ttl() {
    assert_eq!(granted_lease(TTL).ttl_fraction(TTL / 4), Some(0.25));
}

#[tokio::test(start_paused = true)]
async fn only_the_first_of_consecutive_renewal_errors_is_logged() {
    let lease = granted_lease(TTL);
    let error = || Some(StoreError::new(StoreErrorKind::Timeout, "no reply"));
    assert!(lease.set_renewal_error(error()));
    assert!(!lease.set_renewal_error(error()));
}

#[tokio::test(start_paused = true)]
async fn lease_counts_as_renewed_until_max_hold() {
    let lease = granted_lease(TTL);
    assert!(!lease.is_renewed());
    assert!(lease.start_renewal(RenewPolicy::default().into(), false));
    assert!(lease.is_renewed());
    assert!(!lease.is_past_max_hold());
    lease.on_max_hold();
    assert!(!lease.is_renewed());
    assert!(lease.is_past_max_hold());
    assert!(
        !lease.should_report_max_hold(),
        "the background thread reports it"
    );
}

#[tokio::test(start_paused = true)]
async fn in_memory_lease_does_not_report_max_hold_early() {
    let lease = granted_lease(TTL);
    let policy = RenewPolicy {
        max_hold: Some(TTL * 2),
    };
    assert!(lease.start_renewal(policy.into(), true));
    advance(TTL).await;
    assert!(!lease.should_report_max_hold());
}

/// A `hold_after_ok` of a nested call takes effect when its caller releases the lock.
#[tokio::test(start_paused = true)]
async fn release_retains_the_completed_work_of_nested_calls() {
    let lease = granted_lease(TTL);
    lease
        .retention()
        .on_nested_success(&lease, &WorkScope::new(None), TTL);
    assert!(lease.retained_for().is_zero());
    lease.set_stage(Stage::Releasing);
    assert_eq!(lease.retained_for(), TTL);
}
