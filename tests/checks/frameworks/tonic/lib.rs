//! A gRPC service on tonic 0.12 or 0.13, built from the manual's recipes. `frameworks.sh` copies
//! them into the project's folder, and runs these tests.

#![cfg(test)]
#![deny(warnings)]

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{LockManager, redis_lock};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use self::generated::{Orders, OrdersServer, pay, upload_first_part};
use self::recipes::refuse;

mod generated;

/// Includes each recipe in a separate module, so that it has only its own imports.
mod recipes {
    macro_rules! recipe {
        ($name:literal) => {
            include!(concat!(env!("CARGO_MANIFEST_DIR"), "/", $name, ".rs"));
        };
    }

    pub use self::conversion::call as refuse;
    pub use self::server::call as serve;

    mod conversion {
        recipe!("refuse");

        pub fn call<T>(error: LockError) -> Result<T, Status> {
            refuse(error)
        }
    }

    mod signals {
        recipe!("terminated");

        pub fn call() -> impl std::future::Future<Output = ()> {
            terminated()
        }
    }

    mod server {
        use super::signals::call as terminated;

        recipe!("serve");

        pub async fn call(address: SocketAddr, services: Routes, locks: LockManager) {
            serve(address, services, locks).await.unwrap();
        }
    }
}

const PATIENCE: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_mins(1);

/// The payment of this order waits until the test lets it continue.
const SLOW: &str = "slow";

struct Shop {
    steps: mpsc::UnboundedSender<&'static str>,
    proceed: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Orders for Shop {
    #[redis_lock(key = "order:<request.get_ref()>", ttl = "30s", hold_after_ok = "10m", or_else = refuse)]
    async fn pay(&self, request: Request<String>) -> Result<Response<String>, Status> {
        if request.get_ref() == SLOW {
            self.steps.send("charged").unwrap();
            self.proceed.acquire().await.unwrap().forget();
            self.steps.send("recorded").unwrap();
        }
        reserve_stock().await?;
        Ok(Response::new("paid".to_owned()))
    }

    #[redis_lock(key = "upload", ttl = "30s", or_else = refuse)]
    async fn upload(
        &self,
        request: Request<Streaming<String>>,
    ) -> Result<Response<String>, Status> {
        let mut parts = request.into_inner();
        while parts.message().await?.is_some() {
            self.steps.send("received a part").unwrap();
        }
        self.steps.send("the stream ended normally").unwrap();
        Ok(Response::new(String::new()))
    }
}

#[redis_lock(key = "stock", ttl = "30s", or_else = refuse)]
async fn reserve_stock() -> Result<(), Status> {
    Ok(())
}

#[cfg(feature = "without-recipe")]
#[redis_lock(key = "stock", ttl = "30s")]
async fn without_or_else() -> Result<Response<String>, Status> {
    Ok(Response::new(String::new()))
}

/// A running server, whose only manager is that of its layer, and a connection to it.
struct Service {
    locks: LockManager,
    channel: Channel,
    steps: mpsc::UnboundedReceiver<&'static str>,
    proceed: Arc<Semaphore>,
}

impl Service {
    async fn start() -> Self {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let (address, locks) = (free.unwrap(), LockManager::in_memory());
        let (sender, steps) = mpsc::unbounded_channel();
        let proceed = Arc::new(Semaphore::new(0));
        let shop = Shop {
            steps: sender,
            proceed: Arc::clone(&proceed),
        };
        let services = Routes::new(OrdersServer(Arc::new(shop)));
        // The server stops with the test's runtime.
        tokio::spawn(recipes::serve(address, services, locks.clone()));
        let endpoint = Endpoint::new(format!("http://{address}")).unwrap();
        let connect = async {
            loop {
                match endpoint.connect().await {
                    Ok(channel) => return channel,
                    Err(_) => sleep(Duration::from_millis(2)).await,
                }
            }
        };
        let channel = timeout(PATIENCE, connect).await.expect("no server listens");
        Self {
            locks,
            channel,
            steps,
            proceed,
        }
    }

    async fn assert_fails(&self, order: &str, code: Code) {
        let reply = timeout(PATIENCE, pay(self.channel.clone(), order)).await;
        let status = reply.expect("the call is still running").unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        let message = status.message();
        assert!(
            !message.is_empty() && !message.contains("lock:"),
            "{status}"
        );
    }

    async fn next_step(&mut self) -> Option<&'static str> {
        timeout(PATIENCE, self.steps.recv()).await.ok()?
    }
}

/// Guarantee 4: the codes are those of tonic 0.14, and no message reveals a key.
#[tokio::test]
async fn lock_errors_become_statuses() {
    let service = Service::start().await;
    let faults = service.locks.faults().unwrap();
    assert_eq!(pay(service.channel.clone(), "1").await.unwrap(), "paid");
    service.assert_fails("1", Code::AlreadyExists).await;
    service.assert_fails(" ", Code::InvalidArgument).await;
    faults.give_to("order:2", "another process", TTL);
    service.assert_fails("2", Code::Aborted).await;
    faults.give_to("stock", "another process", TTL);
    service.assert_fails("3", Code::FailedPrecondition).await;
    faults.go_down();
    service.assert_fails("4", Code::Unavailable).await;
}

/// Guarantee 3: the layer works without `grpc()`.
#[tokio::test]
async fn request_finishes_under_its_lock_after_its_client_has_left() {
    let mut service = Service::start().await;
    let client = tokio::spawn(pay(service.channel.clone(), SLOW));
    assert_eq!(service.next_step().await, Some("charged"));
    client.abort();
    client.await.unwrap_err();
    // These calls follow the reset on its connection, and give the server time to drop the request.
    for _ in 0..20 {
        service.assert_fails(SLOW, Code::Aborted).await;
    }
    service.proceed.add_permits(1);
    assert_eq!(service.next_step().await, Some("recorded"));
    service.locks.shutdown(PATIENCE).await.unwrap();
}

/// The limit that the manual states for a layer without `grpc()`.
#[tokio::test]
async fn cancelled_upload_looks_complete() {
    let mut service = Service::start().await;
    let client = tokio::spawn(upload_first_part(service.channel.clone()));
    assert_eq!(service.next_step().await, Some("received a part"));
    client.abort();
    assert_eq!(service.next_step().await, Some("the stream ended normally"));
}
