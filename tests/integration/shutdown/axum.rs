async fn serve(listener: TcpListener, app: axum::Router, locks: LockManager) -> Result<(), Box<dyn Error>> {
    axum::serve(listener, app).with_graceful_shutdown(terminated()).await?;
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
