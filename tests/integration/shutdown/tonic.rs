use lock_runtime::LockManager;
use std::{error::Error, net::SocketAddr, time::Duration};
use tonic::{service::Routes, transport::Server};

async fn serve(
    address: SocketAddr,
    services: Routes,
    locks: LockManager,
) -> Result<(), Box<dyn Error>> {
    let layer = locks.layer().finish_on_cancel().grpc();
    let mut server = Server::builder().layer(layer);
    server
        .add_routes(services)
        .serve_with_shutdown(address, terminated())
        .await?;
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
