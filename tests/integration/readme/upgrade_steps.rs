//! Follows upgrade steps of the changelog and of `docs/upgrading.md` literally.

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use lock_runtime::{
    Key, LockError, LockErrorKind, LockManager, Succeeded, lock_key, redis_lock, skip_done,
};

#[tokio::test]
async fn key_function_that_returns_a_result_keeps_its_key_and_rejects_a_blank_id() {
    fn stock(sku: &str) -> Result<Key, LockError> {
        let key = lock_key!("stock:<sku>");
        Ok(Key::verbatim(format!("eu:{}", key.as_str()?)))
    }

    #[redis_lock(key = stock(sku)?, ttl = "30s", lease = lock)]
    async fn locked_key(sku: &str) -> Result<String, LockError> {
        Ok(lock.key().to_owned())
    }

    let locks = LockManager::in_memory();
    let key = locks.scope(locked_key("TEE/M")).await.unwrap();
    assert_eq!(key, "lock:eu:stock:TEE%2FM");
    let error = locks.scope(locked_key(" ")).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidKey);
}

#[tokio::test]
async fn duplicate_gets_json_only_from_a_function_that_returns_json() {
    #[redis_lock(key = "json", ttl = "30s", hold_after_ok = "1h", or_else = skip_done)]
    async fn json() -> Result<Json<Vec<u32>>, LockError> {
        Ok(Json(vec![7]))
    }

    #[redis_lock(key = "response", ttl = "30s", hold_after_ok = "1h", or_else = skip_done)]
    async fn response() -> Result<Response, LockError> {
        Ok(Json(vec![7]).into_response())
    }

    let locks = LockManager::in_memory();
    for expected in [["[7]", "[7]"], ["[]", ""]] {
        let replies = async {
            [
                json().await.into_response(),
                response().await.into_response(),
            ]
        };
        for (reply, expected) in locks.scope(replies).await.into_iter().zip(expected) {
            assert_eq!(reply.status(), 200);
            let body = axum::body::to_bytes(reply.into_body(), usize::MAX).await;
            assert_eq!(body.unwrap(), expected);
        }
    }
}

#[tokio::test]
async fn borrowed_reply_that_implements_succeeded_for_every_lifetime_decides() {
    struct Reply<'a>(&'a str);

    impl Succeeded for Reply<'_> {
        fn succeeded(&self) -> bool {
            self.0 == "sent"
        }
    }

    #[redis_lock(key = "mail", ttl = "30s", hold_after_ok = "1h")]
    async fn send(status: &str) -> Result<Reply<'_>, LockError> {
        Ok(Reply(status))
    }

    let locks = LockManager::in_memory();
    for (status, is_duplicate) in [("failed", false), ("sent", false), ("sent", true)] {
        let result = locks.scope(send(status)).await;
        assert_eq!(result.is_err_and(|error| error.is_done()), is_duplicate);
    }
}
