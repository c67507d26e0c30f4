use axum::{Router, extract::Path, response::Result, routing::post};
use lock_runtime::{LockManager, redis_lock};
use std::time::Duration;

#[redis_lock(key = "order:<order_id>", ttl = "30s")]
async fn pay(Path(order_id): Path<u64>) -> Result<String> {
    if !is_paid(order_id).await? { // a retry gets the lock too
        let idempotency_key = format!("order-{order_id}");
        charge(order_id, &idempotency_key).await?;
        set_paid(order_id).await?;
    }
    Ok(format!("paid order {order_id}"))
}

fn app(locks: &LockManager) -> Router {
    let routes = Router::new().route("/orders/{order_id}/pay", post(pay));
    routes.layer(locks.layer().finish_on_cancel().give_up_after(Duration::from_secs(60)))
}
