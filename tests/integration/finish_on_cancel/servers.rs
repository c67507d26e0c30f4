//! Clients of real servers disconnect during a payment, and retry.

use hyper_util::rt::{TokioExecutor, TokioIo};
use tests::managers::patient;
use tests::process::ran_in_separate_process;
use tests::server::RedisServer;
use tokio::net::TcpStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};

use super::*;
use crate::frameworks::tonic_service::{self, Orders, OrdersServer};
use crate::frameworks::{send, send_until_reset};

const ORDER: u64 = 7;

#[derive(Clone, Copy, Debug)]
pub(super) enum Framework {
    Axum,
    AxumHttp2,
    Actix,
    Tonic,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Layer {
    Plain,
    FinishOnCancel,
    GiveUpAfter(Duration),
}

tokio::task_local! {
    static TENANT: u8;
}

/// The handler of every framework. It reads a task-local value after its client has left.
async fn handle(shop: &Shop) -> Result<(), LockError> {
    let checkout = async {
        shop.checkout(ORDER).await?;
        assert_eq!(TENANT.get(), 1);
        Ok(())
    };
    TENANT.scope(1, checkout).await
}

#[tonic::async_trait]
impl Orders for Shop {
    async fn pay(&self, _: tonic::Request<u64>) -> Result<tonic::Response<u64>, tonic::Status> {
        handle(self).await?;
        Ok(tonic::Response::new(ORDER))
    }
}

async fn actix_handler(
    request: actix_web::HttpRequest,
    shop: actix_web::web::Data<Shop>,
) -> Result<String, LockError> {
    handle(&shop).await?;
    // Only a worker's own thread can spawn a future that is not `Send`.
    let path = actix_web::rt::spawn(async move { request.path().to_owned() });
    Ok(path.await.unwrap())
}

/// Starts a server, which runs until the test's process exits.
pub(super) async fn serve(
    framework: Framework,
    layer: Layer,
    locks: &LockManager,
    shop: &Arc<Shop>,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shop = Arc::clone(shop);
    macro_rules! serve_with {
        ($layer:expr $(, $for_tonic:ident)?) => {{
            let layer = $layer;
            match framework {
                Framework::Axum | Framework::AxumHttp2 => {
                    let handler = axum::routing::post(async move || handle(&shop).await);
                    let routes = axum::Router::new().route("/", handler).layer(layer);
                    tokio::spawn(axum::serve(listener, routes).into_future());
                }
                Framework::Actix => {
                    let app = move || {
                        actix_web::App::new()
                            .app_data(actix_web::web::Data::from(Arc::clone(&shop)))
                            .wrap(layer.clone())
                            .route("/", actix_web::web::post().to(actix_handler))
                    };
                    let server = actix_web::HttpServer::new(app).workers(1).disable_signals();
                    tokio::spawn(server.listen(listener.into_std().unwrap()).unwrap().run());
                }
                Framework::Tonic => {
                    let server = Server::builder()
                        .layer(layer$(.$for_tonic())?)
                        .add_service(OrdersServer(shop));
                    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
                }
            }
        }};
    }
    match layer {
        Layer::Plain => serve_with!(locks.layer()),
        Layer::FinishOnCancel => serve_with!(locks.layer().finish_on_cancel()),
        Layer::GiveUpAfter(limit) => {
            serve_with!(locks.layer().finish_on_cancel().give_up_after(limit), grpc);
        }
    }
    address
}

/// A client. With HTTP/2 it keeps its connection, so dropping a request resets only that stream.
pub(super) enum Client {
    Http1(SocketAddr),
    Http2(hyper::client::conn::http2::SendRequest<String>),
    Grpc(tonic::transport::Channel),
}

impl Client {
    pub(super) async fn connect(framework: Framework, address: SocketAddr) -> Self {
        match framework {
            Framework::Axum | Framework::Actix => Self::Http1(address),
            Framework::AxumHttp2 => {
                let io = TokioIo::new(TcpStream::connect(address).await.unwrap());
                let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io);
                let (client, connection) = handshake.await.unwrap();
                tokio::spawn(connection);
                Self::Http2(client)
            }
            Framework::Tonic => {
                let endpoint = Endpoint::new(format!("http://{address}")).unwrap();
                Self::Grpc(endpoint.connect().await.unwrap())
            }
        }
    }

    /// Returns `true` for a success and `false` for a busy lock.
    async fn checkout(&self) -> bool {
        let status = match self {
            Self::Http1(address) => send(*address, "POST", "/", "").await.0,
            Self::Http2(client) => {
                let request = hyper::Request::post("http://localhost/").body(String::new());
                let response = client.clone().send_request(request.unwrap()).await;
                response.unwrap().status().as_u16()
            }
            Self::Grpc(channel) => match tonic_service::call(channel, ORDER).await {
                Ok(_) => 200,
                Err((tonic::Code::Aborted, _)) => 409,
                Err(error) => panic!("{error:?}"),
            },
        };
        std::assert_matches!(status, 200 | 409, "{status}");
        status == 200
    }

    /// Sends a request that must not end. Dropping the future makes the client leave.
    pub(super) async fn wait_for_response(&self) {
        match self {
            Self::Http1(address) => send_until_reset(*address, "/").await,
            _ => drop(self.checkout().await),
        }
    }

    pub(super) async fn leave_when_charged(&self, shop: &Shop) {
        shop.leave_when_charged(self.wait_for_response()).await;
    }
}

/// Returns the warnings, except those about the server's settings.
fn request_warnings(recorder: &Recorder) -> Vec<String> {
    let mut warnings = warnings(recorder);
    warnings.retain(|outcome| outcome != "danger");
    warnings
}

/// With each locking API, the layer gives one charge and one reserved item. The plain layer is the
/// negative control: the retry charges again once the key is free.
async fn assert_retry_is_charged_once(framework: Framework) {
    // The events of actix-web's workers reach only a global recorder.
    if ran_in_separate_process().await {
        return;
    }
    let recorder = tests::events::global();
    let moves = || {
        let events = recorder.events().into_iter();
        events
            .filter(|it| it.field("outcome") == "request_moved")
            .count()
    };
    let redis = RedisServer::start().await;
    for layer in [Layer::FinishOnCancel, Layer::GiveUpAfter(TTL), Layer::Plain] {
        for api in [Api::Attribute, Api::Guard, Api::Run] {
            let locks = patient().connect(&redis.url()).await.unwrap();
            let (shop, moves_before) = (Shop::new(api), moves());
            let address = serve(framework, layer, &locks, &shop).await;
            let client = Client::connect(framework, address).await;
            client.leave_when_charged(&shop).await;
            let (charges, new_moves) = match layer {
                Layer::FinishOnCancel | Layer::GiveUpAfter(_) => {
                    eventually("the request moves", PATIENCE, async || {
                        moves() > moves_before
                    })
                    .await;
                    assert!(!client.checkout().await, "{api:?}: the lock is still held");
                    (1, 1)
                }
                Layer::Plain => {
                    eventually("the handler is dropped", PATIENCE, async || {
                        locks.snapshot().held.is_empty()
                    })
                    .await;
                    if !matches!(api, Api::Guard) {
                        assert!(!client.checkout().await, "{api:?}: the key is kept");
                        // Stands for the rest of the ttl.
                        redis.del("lock:order:7").await;
                    }
                    wait_until_free(&locks, "order:7").await;
                    (2, 0)
                }
            };
            shop.let_gateway_reply();
            eventually("a retry succeeds", PATIENCE, async || {
                client.checkout().await
            })
            .await;
            locks.shutdown(PATIENCE).await.unwrap();
            assert_eq!(shop.totals(), (charges, 1), "{layer:?}, {api:?}");
            assert_eq!(moves() - moves_before, new_moves, "{layer:?}, {api:?}");
            assert_eq!(redis.keys("lock:*").await, [""; 0]);
        }
    }
    let warnings = request_warnings(&recorder);
    assert_eq!(warnings, ["body_cancelled"; 2], "only the controls warn");
}

#[tokio::test]
async fn axum_charges_once_after_a_disconnect() {
    assert_retry_is_charged_once(Framework::Axum).await;
}

#[tokio::test]
async fn axum_charges_once_after_an_http2_reset() {
    assert_retry_is_charged_once(Framework::AxumHttp2).await;
}

#[tokio::test]
async fn actix_charges_once_after_a_disconnect() {
    assert_retry_is_charged_once(Framework::Actix).await;
}

#[tokio::test]
async fn tonic_charges_once_after_a_cancelled_call() {
    assert_retry_is_charged_once(Framework::Tonic).await;
}

/// The gateway never replies. The limit ends the request long before its lease would expire.
async fn assert_hung_request_is_given_up(framework: Framework) {
    if ran_in_separate_process().await {
        return;
    }
    let recorder = tests::events::global();
    let redis = RedisServer::start().await;
    for api in [Api::Attribute, Api::Guard, Api::Run] {
        let locks = patient().connect(&redis.url()).await.unwrap();
        let (shop, layer) = (
            Shop::new(api),
            Layer::GiveUpAfter(Duration::from_millis(20)),
        );
        let address = serve(framework, layer, &locks, &shop).await;
        let client = Client::connect(framework, address).await;
        client.leave_when_charged(&shop).await;
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(shop.totals(), (1, 0), "{api:?}");
        assert!(redis.del("lock:order:7").await, "{api:?}: the key is kept");
    }
    assert_eq!(request_warnings(&recorder), ["request_unfinished"; 3]);
    let cause = "it exceeded the `give_up_after` limit of 20ms";
    recorder.wait_for(|it| it.message.contains(cause)).await;
}

#[tokio::test]
async fn axum_gives_up_on_a_hung_request() {
    assert_hung_request_is_given_up(Framework::Axum).await;
}

#[tokio::test]
async fn actix_gives_up_on_a_hung_request() {
    assert_hung_request_is_given_up(Framework::Actix).await;
}

#[tokio::test]
async fn tonic_gives_up_on_a_hung_request() {
    assert_hung_request_is_given_up(Framework::Tonic).await;
}

/// tonic applies its own timeout, and the client's deadline, outside every layer.
#[tokio::test]
async fn tonic_timeout_does_not_drop_the_handler() {
    let (locks, shop) = (LockManager::in_memory(), Shop::new(Api::Attribute));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder()
        .layer(locks.layer().finish_on_cancel())
        .timeout(Duration::from_millis(10))
        .add_service(OrdersServer(Arc::clone(&shop)));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    let endpoint = Endpoint::new(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    // On a busy machine, the timeout can also fire before the handler has started.
    eventually("a call times out after its charge", PATIENCE, async || {
        let (code, _) = tonic_service::call(&channel, ORDER).await.unwrap_err();
        assert_eq!(code, tonic::Code::Cancelled);
        shop.totals().0 > 0
    })
    .await;
    shop.let_gateway_reply();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(shop.totals(), (1, 1));
}
