//! Clients leave in mid-payment and retry, on the protocols on which the server notices that.

use hyper::Version;
use lock_runtime::LockManager;

use crate::clients::{listen, post};
use crate::shop::{PATIENCE, count, record, wait_for};

/// Returns the number of charges for 20 orders. The service has the middleware if it has `locks`.
async fn charges(version: Version, locks: Option<&LockManager>) -> usize {
    let (listener, address) = listen().await;
    crate::serve(listener, locks);
    let batch = format!("batch-{}-", address.port());
    for order in (10..30).map(|number| format!("{batch}{number}")) {
        tokio::select! {
            response = post(address, version, &order) => panic!("{response:?}"),
            () = wait_for(&order, "charged") => {}
        }
        if let Some(locks) = locks {
            wait_for(&order, "request_moved").await;
            assert_eq!(locks.snapshot().held.len(), 1);
            assert_eq!(post(address, version, &order).await.status(), 409);
        } else {
            wait_for(&order, "released").await;
        }
        record(&order, "gateway replies");
        wait_for(&order, "released").await;
        assert_eq!(post(address, version, &order).await.status(), 200);
    }
    count(&batch, "charged")
}

/// Guarantee 3.
#[tokio::test]
async fn each_order_is_charged_once_and_twice_without_the_middleware() {
    for &version in crate::CANCELLING_VERSIONS {
        let locks = LockManager::in_memory();
        assert_eq!(charges(version, Some(&locks)).await, 20, "{version:?}");
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(charges(version, None).await, 40, "{version:?}");
    }
}
