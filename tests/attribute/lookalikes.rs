//! A key that has no placeholder but looks as if it had one gives all calls one lock, which other
//! code does not take. It is a compile error until the text is quoted (guarantee 1).

#![cfg_attr(snapshot_compiler, deny(warnings))]

use lock_runtime::{LockError, redis_lock};
use tests::calls::run_with_keys;

use super::diagnostics::Compiler;

const REJECTED: &str = r#"
use lock_runtime::{LockError, redis_lock};

#[redis_lock(key = "order:{order}", ttl = "30s")] // fails
pub async fn braces(order_id: u64) -> Result<u64, LockError> { Ok(order_id) }

#[redis_lock(key = "order:#orderId", ttl = "30s")] // fails
pub async fn sigil(order_id: u64) -> Result<u64, LockError> { Ok(order_id) }

#[redis_lock(key = "order:id", ttl = "30s")] // fails
pub async fn parameter(id: u64) -> Result<u64, LockError> { Ok(id) }

#[redis_lock(
    key = "customer:<customer>",
    key = "order:id", // fails
    ttl = "30s"
)]
pub async fn second_key(customer: u64, id: u64) -> Result<u64, LockError> { Ok(id) }

#[async_trait::async_trait]
pub trait Shop {
    #[redis_lock(key = "order:id", ttl = "30s")] // fails
    async fn method(&self, id: u64) -> Result<u64, LockError> { Ok(id) }
}

pub async fn caller(shop: &(impl Shop + Sync)) -> Result<u64, LockError> {
    shop.method(parameter(1).await?).await
}
"#;

#[test]
fn lookalike_in_a_key_without_a_placeholder_is_an_error() {
    Compiler::find().assert_marked_lines_fail(REJECTED, "on", "has no placeholder");
}

macro_rules! assert_key {
    ($template:literal, $key:literal) => {{
        #[redis_lock(key = $template, ttl = "30s")]
        async fn pay(order_id: u64) -> Result<u64, LockError> {
            Ok(order_id)
        }

        assert_eq!(run_with_keys(pay(1)).1, [$key]);
    }};
}

#[test]
fn quotes_around_a_lookalike_keep_the_key() {
    assert_key!("order:<'{id}'>", "order:{id}");
    assert_key!("order:$<'{id}'>", "order:${id}");
    assert_key!("order:<'#orderId'>", "order:#orderId");
    assert_key!("order:<'order_id'>", "order:order_id");
    assert_key!("app:<'{scheduler}'>:leader", "app:{scheduler}:leader");
}

#[test]
fn quotes_keep_the_key_of_a_function_without_parameters() {
    #[redis_lock(key = "invoices:<'%s'>:<'{0}'>", ttl = "30s")]
    async fn send() -> Result<(), LockError> {
        Ok(())
    }

    assert_eq!(run_with_keys(send()).1, ["invoices:%s:{0}"]);
}

#[test]
fn usual_hash_tags_need_no_quotes() {
    assert_key!("{jobs}:leader", "{jobs}:leader");
    assert_key!("stock:{eu}:<order_id>", "stock:{eu}:1");
    assert_key!("app:{shard-1}:leader", "app:{shard-1}:leader");
}
