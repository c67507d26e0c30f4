use super::*;
use crate::api::manager::LockManager;
use crate::lock::tests::{Refusing, TTL};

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
        .acquire()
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
