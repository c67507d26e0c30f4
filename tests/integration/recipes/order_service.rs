#[redis_lock(key = order_key(order_id), ttl = "30s", or_else = refuse)]
async fn cancel_order(State(shop): State<Shop>, Path(order_id): Path<u64>) -> Response {
    let cancelled = shop.cancel(order_id).await;
    cancelled.map(|()| StatusCode::NO_CONTENT).into_response()
}

impl Shop {
    #[redis_lock(key = "stock:<self.warehouse>:<sku>", ttl = "5s", wait = "10s")]
    async fn buy(&self, sku: &str) -> Result<Receipt, AppError> {
        self.sell(sku).await
    }
}
