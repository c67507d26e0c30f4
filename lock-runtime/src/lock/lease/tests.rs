use futures_util::future::join;
use tokio::time::sleep;

use super::*;
use crate::OnDrop;
use crate::api::manager::LockManager;
use crate::backend::memory::MemoryBackend;
use crate::lock::guard::LockGuard;
use crate::lock::tests::{MS, ROUND_TRIP, Refusing, Reply, Scripted, TTL, remaining_after};
use crate::types::error::LockErrorKind;

/// Guarantee 5.
#[tokio::test(start_paused = true)]
async fn loss_watcher_retries_a_failing_server_about_once_a_second() {
    let server = Arc::<Refusing>::default();
    server.lease(TTL).lost().await;
    assert!(
        (30..=40).contains(&server.requests()),
        "{}",
        server.requests()
    );
}

/// Guarantee 3.
#[tokio::test(start_paused = true)]
async fn only_an_extension_without_a_reply_can_outlive_the_retention() {
    let locks = LockManager::in_memory();
    let guard = locks
        .lock("order:1", TTL)
        .hold_at_least(TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    guard.extend(TTL * 2).await.unwrap();
    assert!(!guard.lease().may_outlive_retention());

    let lease = Arc::<Refusing>::default().lease(TTL);
    let sent = Instant::now();
    lease.retention().add_nested(lease.now() + TTL);
    assert!(lease.extend(TTL * 2).await.is_err());
    assert!(lease.may_outlive_retention());
    assert_eq!(lease.expired_by().instant(), sent + TTL * 2);
}

async fn hold(locks: &LockManager) -> LockGuard {
    locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap()
}

/// Deletes the key as another process would, without telling the manager.
fn delete_key(guard: &LockGuard) {
    let memory = guard.lease().manager.backend_as::<MemoryBackend>().unwrap();
    assert!(memory.delete(guard.key()));
}

#[tokio::test(start_paused = true)]
async fn lease_reports_its_key_token_and_remaining_time() {
    let locks = LockManager::in_memory();
    let guard = hold(&locks).await;
    assert_eq!(guard.key(), "lock:order:1");
    assert_eq!(guard.remaining(), Duration::from_millis(29_698));
    assert!(!guard.is_lost());
    assert!(format!("{guard:?}").contains("lock:order:1"), "{guard:?}");
    assert!(locks.remove("order:1", guard.token()).await.unwrap());
    assert!(guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn only_fenced_locks_have_increasing_fencing_tokens() {
    let locks = LockManager::in_memory();
    let mut fences = Vec::new();
    for _ in 0..2 {
        let guard = locks
            .lock("order:1", TTL)
            .fenced()
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        fences.push(guard.fence().unwrap());
        guard.release().await;
    }
    assert!(fences[0] < fences[1], "{fences:?}");
    assert_eq!(hold(&locks).await.fence(), None);
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn deleted_key_is_noticed_immediately_unless_the_lock_is_shared() {
    for (is_shared, noticed_after) in [(false, MS), (true, SHARED_CHECK_INTERVAL)] {
        let locks = LockManager::in_memory();
        let request = locks.lock("order:1", TTL);
        let request = if is_shared { request.shared() } else { request };
        let guard = request.acquire(OnDrop::Release).await.unwrap();
        let began = Instant::now();
        let delete = async {
            sleep(MS).await;
            delete_key(&guard);
        };
        join(guard.lost(), delete).await;
        assert_eq!(began.elapsed(), noticed_after, "shared: {is_shared}");
        assert!(guard.is_lost());
    }
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn loss_is_signalled_at_the_deadline_if_the_server_never_replies() {
    let lease = Scripted::start(&[]).1.granted(TTL);
    let began = Instant::now();
    let valid_for = lease.remaining();
    lease.expired_within(TTL / 2).await;
    assert_eq!(began.elapsed(), TTL / 2);
    lease.lost().await;
    assert_eq!(began.elapsed(), valid_for);
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn check_reports_a_loss_only_after_the_key_was_removed() {
    let locks = LockManager::in_memory();
    let guard = hold(&locks).await;
    guard.lease().check().await;
    assert!(!guard.is_lost());
    delete_key(&guard);
    guard.lease().check().await;
    assert!(guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn own_release_is_not_reported_as_a_loss() {
    let locks = LockManager::in_memory();
    let guard = hold(&locks).await;
    let lease = guard.lease().clone();
    guard.release().await;
    lease.check().await;
    assert!(timeout(TTL / 2, lease.lost()).await.is_err());
    assert!(!lease.is_lost());
}

/// Guarantee 4.
#[tokio::test(start_paused = true)]
async fn extension_moves_the_deadline_and_fails_once_the_key_is_removed() {
    let locks = LockManager::in_memory();
    let guard = hold(&locks).await;
    guard.extend(TTL * 2).await.unwrap();
    assert!(guard.remaining() > TTL);
    delete_key(&guard);
    let error = guard.extend(TTL).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Lost);
    assert!(
        error
            .to_string()
            .contains("an extension found its key absent"),
        "{error}"
    );
}

/// Guarantee 4: the key still exists, but only within the drift allowance.
#[tokio::test(start_paused = true)]
async fn extension_fails_if_its_reply_arrives_after_the_deadline() {
    let locks = LockManager::in_memory();
    let ttl = Duration::from_millis(100);
    let guard = locks
        .lock("order:1", ttl)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    locks.faults().unwrap().slow_down(guard.remaining() + MS);
    let error = guard.extend(ttl).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Lost);
    assert!(error.to_string().contains("local deadline"), "{error}");
}

/// Guarantee 1.
#[tokio::test(start_paused = true)]
async fn extension_lasts_its_own_ttl_from_before_its_request() {
    for ttl in [TTL / 2, TTL * 2] {
        let lease = Scripted::start(&[]).1.granted(TTL);
        sleep(TTL * 3 / 4).await;
        lease.extend(ttl).await.unwrap();
        assert_eq!(lease.remaining(), remaining_after(ttl, ROUND_TRIP));
    }
}

/// Guarantee 4: the key still exists, but the holder may have seen the loss.
#[tokio::test(start_paused = true)]
async fn lease_is_not_extended_after_its_deadline() {
    let lease = Scripted::start(&[]).1.granted(TTL);
    sleep(lease.remaining()).await;
    let error = lease.extend(TTL).await.unwrap_err();
    assert!(error.kind() == LockErrorKind::Lost && lease.is_lost());
}

/// Guarantee 3: the first copy can still arrive after the release.
#[tokio::test(start_paused = true)]
async fn resent_extension_can_outlive_the_retention() {
    let lease = Scripted::start(&[Reply::GrantedAgain]).1.granted(TTL);
    lease.retention().add_nested(lease.now() + TTL);
    lease.extend(TTL * 2).await.unwrap();
    assert!(lease.may_outlive_retention());
}

/// Guarantee 1, guarantee 4.
#[tokio::test(start_paused = true)]
async fn failed_check_or_extension_leaves_the_deadline_unchanged() {
    let lease = Arc::<Refusing>::default().lease(TTL);
    let began = Instant::now();
    lease.check().await;
    assert!(lease.extend(TTL * 2).await.unwrap_err().is_unavailable());
    assert_eq!(lease.remaining(), remaining_after(TTL, began.elapsed()));
}

/// Guarantee 1, guarantee 12.
#[tokio::test(start_paused = true)]
async fn lease_in_memory_ends_just_before_its_key() {
    for (path, ttl) in [
        ("extended", TTL * 2),
        ("shortened", TTL),
        ("nested", TTL * 3 / 2),
        ("renewed", TTL),
    ] {
        let locks = LockManager::in_memory();
        let body = async |lease: &Lease| {
            let nested = locks.lock("order:1", ttl);
            match path {
                "extended" => lease.extend(ttl).await,
                "shortened" => lease.extend(ttl / 2).await,
                "nested" => nested.run_with_lease(async |_| ()).await,
                _ => {
                    nested
                        .renew()
                        .run_with_lease(async |_| sleep(ttl * 2).await)
                        .await
                }
            }
            .unwrap();
            assert_eq!(
                lease.remaining(),
                remaining_after(ttl, Duration::ZERO),
                "{path}"
            );
            let backend = &lease.held().unwrap().manager.backend;
            let mut keys = backend.read_keys(&[lease.key().into()]).await.unwrap();
            assert_eq!(
                keys.remove(0).unwrap().unwrap().expires_in,
                Some(ttl),
                "{path}"
            );
        };
        locks
            .lock("order:1", TTL)
            .run_with_lease(body)
            .await
            .unwrap();
    }
}

/// Guarantee 1.
#[tokio::test(start_paused = true)]
async fn nested_call_does_not_join_a_lease_that_gives_it_less() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("a", TTL);
    for (outer, nested) in [
        (lock(), locks.lock_all(["a", "b"], TTL)),
        (lock(), lock().fenced()),
        (lock().shared(), lock()),
        (lock().permits(2), lock()),
        (lock().permits(5), lock().permits(2)),
    ] {
        let nested = nested.run(async { Ok::<_, LockError>(()) });
        assert_eq!(
            outer.run(nested).await.unwrap_err().kind(),
            LockErrorKind::Reentrant
        );
    }
}

#[tokio::test(start_paused = true)]
async fn fencing_counter_lasts_at_least_as_long_as_its_lock() {
    let locks = LockManager::builder().fence_expiry(TTL).build_in_memory();
    for (ttl, expiry) in [(TTL / 2, TTL), (TTL * 2, TTL * 2)] {
        let guard = locks
            .lock("order:1", ttl)
            .fenced()
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert_eq!(guard.lease().target.fence, Some(expiry));
    }
}

/// Guarantee 12.
#[tokio::test(start_paused = true)]
async fn nested_call_starts_with_its_whole_ttl_despite_renewal() {
    let locks = LockManager::in_memory();
    let lock = |ttl| locks.lock("a", ttl);
    for (outer, nested) in [
        (lock(TTL).renew(), lock(TTL * 2)),
        (lock(TTL), lock(TTL * 2).renew()),
    ] {
        let nested = nested.run_with_lease(async |lease| lease.remaining());
        let remaining = outer.run(nested).await.unwrap();
        assert_eq!(remaining, remaining_after(TTL * 2, Duration::ZERO));
    }
}
