//! `grpc()`: a call is cancelled or times out while its client streams the request.

use axum::Router;
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use lock_runtime::OnDrop;
use tests::clock::timeout;
use tests::locks::hold;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::{Layer as _, ServiceExt as _};

use super::*;
use crate::frameworks::tonic_service::Number;

mod server_timeout;

/// The explicit last message of an upload.
const END: u64 = u64::MAX;

#[derive(Clone, Copy, Debug)]
enum Host {
    Tonic,
    AxumRouter,
}

#[derive(Clone, Copy, Debug)]
enum Layer {
    Plain,
    FinishOnCancel,
    Grpc,
    /// The layer of the manual's tonic server.
    Documented,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    LocksThenReads,
    ReadsThenLocks,
    /// Reads the stream only after the client has left.
    ReadsLate,
    /// Locks and then reads, but commits only after [`END`].
    RequiresLastMessage,
}

/// The progress of a call on the server.
#[derive(Debug, PartialEq)]
enum Step {
    Started,
    Failed(Code),
    Stored(Vec<u64>),
}

type Steps = UnboundedSender<Step>;

async fn import(method: Method, mut upload: Streaming<u64>, steps: Steps) -> Result<(), Status> {
    let lock = async || {
        LockManager::current()
            .unwrap()
            .lock("import", TTL)
            .acquire(OnDrop::Release)
            .await
    };
    let _early_guard = match method {
        Method::ReadsThenLocks => None,
        _ => Some(lock().await?),
    };
    let mut rows = Vec::from_iter(upload.message().await?);
    steps.send(Step::Started).unwrap();
    if method == Method::ReadsLate {
        let locks = LockManager::current().unwrap();
        locks
            .lock("client", TTL)
            .wait(TTL)
            .acquire(OnDrop::Release)
            .await?
            .release()
            .await;
    }
    let report = |status: &Status| steps.send(Step::Failed(status.code())).unwrap();
    while let Some(row) = upload.message().await.inspect_err(report)? {
        rows.push(row);
    }
    if method == Method::RequiresLastMessage && rows.pop() != Some(END) {
        return Err(Status::data_loss("the upload has no last message")).inspect_err(report);
    }
    let _late_guard = match method {
        Method::ReadsThenLocks => Some(lock().await?),
        _ => None,
    };
    // Stands for the round trip to a database.
    tokio::task::yield_now().await;
    steps.send(Step::Stored(rows)).unwrap();
    Ok(())
}

/// Returns a service for one call. The receiver closes when the server has ended or dropped it.
fn routes(method: Method) -> (Router, UnboundedReceiver<Step>) {
    let (steps, receiver) = unbounded_channel();
    let steps = Arc::new(Mutex::new(Some(steps)));
    let service = tower::service_fn(move |request: Request<Streaming<u64>>| {
        let steps = steps.lock().unwrap().take().unwrap();
        import(method, request.into_inner(), steps).map_ok(|()| Response::new(0))
    });
    let handler = async move |request: axum::extract::Request| {
        let mut grpc = tonic::server::Grpc::new(Number);
        grpc.client_streaming(service, request).await
    };
    (Router::new().fallback(handler), receiver)
}

async fn serve(host: Host, layer: Layer, locks: &LockManager, routes: Router) -> SocketAddr {
    macro_rules! serve_with {
        ($layer:expr) => {
            match host {
                Host::AxumRouter => serve_axum(routes.layer($layer)).await,
                Host::Tonic => {
                    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
                    let address = incoming.local_addr().unwrap();
                    let server = Server::builder().layer($layer).add_routes(routes.into());
                    tokio::spawn(server.serve_with_incoming(incoming));
                    address
                }
            }
        };
    }
    match layer {
        Layer::Plain => serve_with!(locks.layer()),
        Layer::FinishOnCancel => serve_with!(locks.layer().finish_on_cancel()),
        Layer::Grpc => serve_with!(locks.layer().finish_on_cancel().grpc()),
        Layer::Documented => super::shutdown_recipes::with_tonic::start(routes, locks).await,
    }
}

/// Sends two rows, and cancels the call once the method has started. Returns the method's last step.
async fn cancel_upload(
    host: Host,
    layer: Layer,
    method: Method,
    is_complete: bool,
) -> Option<Step> {
    let (recorder, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let client_is_present = hold(locks.lock("client", TTL)).await;
    let (routes, mut steps) = routes(method);
    let address = serve(host, layer, &locks, routes).await;
    let endpoint = Endpoint::new(format!("http://{address}")).unwrap();
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
    client.ready().await.unwrap();

    let rest = stream::pending().take(usize::from(!is_complete));
    let rows = Request::new(stream::iter([1, 2]).chain(rest));
    tokio::select! {
        biased;
        step = timeout(PATIENCE, steps.recv()) => assert_eq!(step, Some(Some(Step::Started))),
        reply = client.client_streaming(rows, "/import".try_into().unwrap(), Number) => panic!("{reply:?}"),
    }
    if method == Method::ReadsLate {
        let is_moved = |it: &tests::events::Event| it.field("outcome") == "request_moved";
        recorder.wait_for(is_moved).await;
    }
    client_is_present.release().await;
    timeout(PATIENCE, steps.recv()).await.unwrap()
}

/// The plain layer is the control, whose method is dropped. The layer without `grpc` shows what
/// tonic does with the stream of a method that continues.
#[tokio::test]
async fn cancelled_upload_is_not_stored() {
    for host in [Host::Tonic, Host::AxumRouter] {
        for method in [Method::LocksThenReads, Method::ReadsThenLocks] {
            for (layer, expected) in [
                (Layer::Plain, None),
                (Layer::FinishOnCancel, Some(Step::Stored(vec![1, 2]))),
                (Layer::Grpc, Some(Step::Failed(Code::Aborted))),
            ] {
                let step = cancel_upload(host, layer, method, false).await;
                assert_eq!(step, expected, "{host:?}, {method:?}, {layer:?}");
            }
        }
    }
}

#[tokio::test]
async fn documented_server_does_not_store_a_cancelled_upload() {
    let step = cancel_upload(
        Host::Tonic,
        Layer::Documented,
        Method::LocksThenReads,
        false,
    )
    .await;
    assert_eq!(step, Some(Step::Failed(Code::Aborted)));
}

/// tonic responds at the deadline, while the method continues. A client such as grpcio then resets
/// its stream with `NO_ERROR`, which hyper before 1.13.1 reports as the end of the body.
#[tokio::test]
async fn documented_server_does_not_store_an_upload_that_has_timed_out() {
    const DEADLINE: Duration = Duration::from_secs(30);
    let locks = LockManager::in_memory();
    let (routes, mut steps) = routes(Method::LocksThenReads);
    let address = serve(Host::Tonic, Layer::Documented, &locks, routes).await;
    let socket = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);

    let request = hyper::Request::post(format!("http://{address}/import"))
        .header("content-type", "application/grpc")
        .header("grpc-timeout", format!("{}S", DEADLINE.as_secs()));
    let request = request.body(()).unwrap();
    let (response, mut upload) = client.send_request(request, false).unwrap();
    // A message starts with its compression flag and its length.
    let row = [&[0, 0, 0, 0, 8], &1_u64.to_be_bytes()[..]].concat();
    upload.send_data(row.into(), false).unwrap();
    let step = timeout(PATIENCE, steps.recv()).await;
    assert_eq!(step, Some(Some(Step::Started)));

    tokio::time::pause();
    tokio::time::advance(DEADLINE).await;
    tokio::time::resume();
    let response = timeout(PATIENCE, response).await.unwrap().unwrap();
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::Cancelled, "{status}");

    upload.send_reset(h2::Reason::NO_ERROR);
    let step = timeout(PATIENCE, steps.recv()).await.unwrap();
    assert_eq!(step, Some(Step::Failed(Code::Internal)));
}

#[tokio::test]
async fn moved_method_stores_only_a_complete_upload() {
    for host in [Host::Tonic, Host::AxumRouter] {
        for (is_complete, expected) in [
            (true, Step::Stored(vec![1, 2])),
            (false, Step::Failed(Code::Aborted)),
        ] {
            let step = cancel_upload(host, Layer::Grpc, Method::ReadsLate, is_complete).await;
            assert_eq!(step, Some(expected), "{host:?}");
        }
    }
}

/// The usual bidirectional method returns first, and reads its request while it responds.
#[tokio::test]
async fn cancelled_stream_that_outlives_its_method_ends_normally() {
    let method = tower::service_fn(async |request: hyper::Request<tonic::body::Body>| {
        Ok::<_, Status>(Streaming::new_request(
            Number,
            request.into_body(),
            None,
            None,
        ))
    });
    let layer = LockManager::in_memory().layer().finish_on_cancel().grpc();
    let cancelled = stream::iter([Err::<Vec<u8>, _>(Status::cancelled("reset"))]);
    let request = hyper::Request::new(axum::body::Body::from_stream(cancelled));
    let mut upload = layer.layer(method).oneshot(request).await.unwrap();
    assert_eq!(upload.message().await.unwrap(), None);
}
