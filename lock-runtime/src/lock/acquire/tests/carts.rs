//! Overlapping multi-key calls of one process, in memory and on a quorum (guarantee 10).

use tokio::task::JoinSet;

use super::*;
use crate::backend::Backend;
use crate::backend::memory::MemoryBackend;
use crate::backend::quorum::Quorum;
use crate::{Key, LockManager, OnDrop};

fn managers() -> [(&'static str, LockManager); 2] {
    let server = || Arc::<MemoryBackend>::default() as Arc<dyn Backend>;
    let quorum = Quorum::new(vec![server(), server(), server()], RESPONSE_TIMEOUT);
    [
        ("in memory", LockManager::on(server())),
        ("quorum", LockManager::on(Arc::new(quorum))),
    ]
}

/// Holds the keys for `body`. Returns `false` if they stay busy for the whole `wait`.
async fn hold(locks: LockManager, keys: Vec<String>, wait: Duration, body: Duration) -> bool {
    let request = locks.lock_all(keys.into_iter().map(Key::verbatim), TTL);
    match request.wait(wait).acquire(OnDrop::Release).await {
        Ok(guard) => {
            sleep(body).await;
            guard.release().await;
            true
        }
        Err(error) => {
            assert!(error.is_busy(), "{error}");
            false
        }
    }
}

async fn count_rejected(calls: JoinSet<bool>) -> usize {
    let served = calls.join_all().await;
    served.into_iter().filter(|is_served| !is_served).count()
}

/// Each shop has a cart that needs two products. Two loops of orders keep each product busy, so the
/// two are never free together. Returns the number of rejected carts.
async fn rejected_beside_orders(locks: &LockManager, shops: usize) -> usize {
    const WAIT: Duration = Duration::from_millis(400);
    let end = Instant::now() + WAIT * 2;
    let (mut orders, mut carts) = (JoinSet::new(), JoinSet::new());
    for shop in 0..shops {
        let products = ["a", "b"].map(|product| format!("stock:{shop}:{product}"));
        for (product, body_ms) in products.iter().zip([31, 37]).cycle().take(4) {
            let keys = vec![format!("order:{}", orders.len()), product.clone()];
            let locks = locks.clone();
            orders.spawn(async move {
                while Instant::now() < end {
                    assert!(hold(locks.clone(), keys.clone(), TTL, MS * body_ms).await);
                }
            });
        }
        let cart = hold(locks.clone(), products.into(), WAIT, MS);
        carts.spawn(async move {
            sleep(MS * 10).await;
            cart.await
        });
    }
    orders.join_all().await;
    count_rejected(carts).await
}

/// Each cart has up to three of 20 products. The wait suffices only if several run at a time.
#[tokio::test(start_paused = true)]
async fn carts_of_a_burst_do_not_block_each_other_on_free_keys() {
    let mut rejected = Vec::new();
    for (backend, locks) in managers() {
        let mut carts = JoinSet::new();
        for cart in 0..600_u64 {
            let digits = cart * 4_999;
            let products = [digits, digits / 20, digits / 400];
            let keys = products.map(|product| format!("stock:{}", product % 20));
            carts.spawn(hold(locks.clone(), keys.into(), MS * 4_000, MS * 20));
        }
        rejected.push((backend, count_rejected(carts).await));
    }
    assert_eq!(rejected, [("in memory", 0), ("quorum", 0)]);
}

#[tokio::test(start_paused = true)]
async fn cart_acquires_keys_that_other_carts_never_leave_free_together() {
    for (backend, locks) in managers() {
        assert_eq!(rejected_beside_orders(&locks, 1).await, 0, "{backend}");
    }
}

#[tokio::test(start_paused = true)]
async fn carts_with_unrelated_keys_do_not_starve_each_other() {
    for (backend, locks) in managers() {
        assert_eq!(rejected_beside_orders(&locks, 40).await, 0, "{backend}");
    }
}
