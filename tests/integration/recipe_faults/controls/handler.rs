#[redis_lock(key = "order:<order_id>", ttl = "30s")]
async fn pay(Path(order_id): Path<u64>) -> Result<String, AppError> {
    charge(order_id).await?;
    Ok(format!("paid order {order_id}"))
}

fn routes(locks: &LockManager) -> Router {
    let app = Router::new().route("/orders/{order_id}/pay", post(pay));
    app.layer(locks.layer().finish_on_cancel())
}
