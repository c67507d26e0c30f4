use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::middleware::{Next, from_fn};
use actix_web::{App, HttpServer, body::MessageBody, error::ErrorGatewayTimeout};
use lock_runtime::LockManager;
use std::{error::Error, net::TcpListener, time::Duration};
use tokio::time::timeout;

async fn time_limit(
    request: ServiceRequest,
    next: Next<impl MessageBody>,
) -> actix_web::Result<ServiceResponse<impl MessageBody>> {
    timeout(Duration::from_secs(10), next.call(request))
        .await
        .map_err(ErrorGatewayTimeout)?
}

async fn serve(listener: TcpListener, locks: LockManager) -> Result<(), Box<dyn Error>> {
    let layer = locks.layer().finish_on_cancel();
    let signal = terminated();
    let stop = async move {
        signal.await;
        if let Err(unfinished) = locks.shutdown(Duration::from_secs(10)).await {
            eprintln!("{unfinished}");
        }
    };
    let server = HttpServer::new(move || {
        App::new()
            .wrap(layer.clone())
            .wrap(from_fn(time_limit))
            .configure(routes)
    });
    Ok(server
        .shutdown_signal(stop)
        .shutdown_timeout(15)
        .listen(listener)?
        .run()
        .await?)
}
