#[redis_lock(key = "order:<id>", ttl = "30s")]
async fn pay(Path(id): Path<i64>) -> Result<&'static str, AppError> {
    charge(id, "").await?;
    Ok("paid")
}

fn routes(locks: &LockManager) -> Router {
    let app = Router::new().route("/orders/{id}/pay", post(pay));
    app.layer(locks.layer().finish_on_cancel())
}
