async fn serve(address: SocketAddr, services: Routes, locks: LockManager) -> Result<(), Box<dyn Error>> {
    Server::builder().add_routes(services).serve_with_shutdown(address, terminated()).await?;
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
