//! Clients leave in mid-payment and retry, on the protocols on which the server notices that.

use std::time::Duration;

use hyper::Version;
use lock_runtime::LockManager;
use tokio::time::{sleep, timeout};

use crate::clients::{listen, post};
use crate::shop::{PATIENCE, count, record, wait_for};

/// Waits until the global manager, which a service without the middleware uses, holds no lock for
/// this order. `body_cancelled` is logged too rarely to wait for it.
async fn wait_until_dropped(order: &str) -> LockManager {
    let locks = LockManager::current().unwrap();
    let is_held = || {
        let mut held = locks.snapshot().held.into_iter();
        held.any(|lock| lock.keys[0].ends_with(order))
    };
    let dropped = async {
        while is_held() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(PATIENCE, dropped).await.unwrap();
    locks
}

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
            record(&order, "gateway replies");
            wait_for(&order, "released").await;
        } else {
            let locks = wait_until_dropped(&order).await;
            assert_eq!(post(address, version, &order).await.status(), 409);
            // Stands for the rest of the ttl.
            assert!(locks.faults().unwrap().take_away(&format!("order:{order}")));
            record(&order, "gateway replies");
        }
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
