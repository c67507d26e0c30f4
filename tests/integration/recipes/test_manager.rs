use lock_runtime::LockManager;
use std::hash::{BuildHasher, RandomState};
use tokio::net::TcpListener;

/// Locks in memory, or on Redis if `TEST_LOCKS_URL` is set.
async fn test_locks() -> LockManager {
    let Ok(url) = std::env::var("TEST_LOCKS_URL") else {
        return LockManager::in_memory();
    };
    let random = RandomState::new().hash_one(()); // keys can remain from an earlier run
    LockManager::builder()
        .prefix(format!("test:{random}:"))
        .connect(&url)
        .await
        .unwrap()
}

#[tokio::test]
async fn calls_a_function() {
    let test = async {
        ship_order(1).await.unwrap(); // your existing test
    };
    test_locks().await.scope(test).await;
}

#[tokio::test]
async fn calls_a_server() {
    let app = routes(&test_locks().await); // adds the manager's layer, as in production
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await });
    assert_eq!(post(address, "/orders/1/ship").await, 200);
}
