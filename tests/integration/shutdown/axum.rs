async fn serve(listener: TcpListener, routes: axum::Router, locks: LockManager) -> Result<(), Box<dyn Error>> {
    let app = routes.layer(locks.layer().finish_on_cancel().give_up_after(Duration::from_secs(60)));
    axum::serve(listener, app).with_graceful_shutdown(terminated()).await?;
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
