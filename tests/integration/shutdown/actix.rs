async fn serve(listener: TcpListener, locks: LockManager) -> Result<(), Box<dyn Error>> {
    let server = HttpServer::new(|| App::new().configure(routes)).listen(listener)?;
    server.shutdown_timeout(15).run().await?; // actix-web handles SIGTERM and Ctrl-C itself
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
