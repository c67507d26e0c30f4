#[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = lock_runtime::axum::refuse)]
async fn checkout(State(shop): State<Arc<Shop>>, Path(order_id): Path<u64>) -> StatusCode {
    if let Err(error) = pay(&shop, order_id).await {
        eprintln!("the payment of order {order_id} may be half done: {error}");
        return StatusCode::INTERNAL_SERVER_ERROR;
    }
    StatusCode::OK
}

async fn pay(shop: &Shop, order_id: u64) -> Result<()> {
    // A retry gets the lock too.
    if !shop.is_paid(order_id).await? {
        // A fixed key also replays a decline. See "Idempotency" in lock-runtime/docs/orders.md.
        let idempotency_key = format!("order-{order_id}");
        timeout(Duration::from_secs(10), shop.charge(&idempotency_key)).await??;
        shop.set_paid(order_id).await?;
    }
    Ok(())
}
