//! `Server::timeout` cuts an upload, and the client then ends its stream normally. `grpc()` cannot
//! tell that from a whole upload, so the method needs one of the manual's two remedies.

use tokio::task::JoinHandle;

use super::*;

const SERVER_TIMEOUT: Duration = Duration::from_mins(1);

/// A call by tonic's client, whose method has read the first row.
struct Upload {
    /// Dropping this ends the stream normally.
    rows: UnboundedSender<u64>,
    reply: JoinHandle<Result<Response<u64>, Status>>,
    steps: UnboundedReceiver<Step>,
}

impl Upload {
    async fn start(method: Method) -> Self {
        let (routes, mut steps) = routes(method);
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let endpoint = Endpoint::new(format!("http://{}", incoming.local_addr().unwrap())).unwrap();
        let layer = LockManager::in_memory().layer().finish_on_cancel();
        let server = Server::builder()
            .timeout(SERVER_TIMEOUT)
            .layer(layer.give_up_after(SERVER_TIMEOUT).grpc())
            .add_routes(routes.into());
        tokio::spawn(server.serve_with_incoming(incoming));

        let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
        let (rows, mut receiver) = unbounded_channel();
        let request = Request::new(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        let reply = tokio::spawn(async move {
            client.ready().await.unwrap();
            let path = "/import".try_into().unwrap();
            client.client_streaming(request, path, Number).await
        });
        rows.send(1).unwrap();
        let step = timeout(PATIENCE, steps.recv()).await;
        assert_eq!(step, Some(Some(Step::Started)));
        Self { rows, reply, steps }
    }
}

/// Returns the method's last step, or `None` if the server has dropped the method.
async fn end_stream_after_the_timeout(method: Method) -> Option<Step> {
    let mut upload = Upload::start(method).await;
    tokio::time::pause();
    tokio::time::advance(SERVER_TIMEOUT).await;
    tokio::time::resume();
    let reply = timeout(PATIENCE, upload.reply).await.unwrap().unwrap();
    assert_eq!(reply.unwrap_err().code(), Code::Cancelled);
    drop(upload.rows);
    timeout(PATIENCE, upload.steps.recv()).await.unwrap()
}

/// Negative control for both remedies.
#[tokio::test]
async fn method_that_commits_at_the_end_of_the_stream_stores_a_partial_upload() {
    let step = end_stream_after_the_timeout(Method::LocksThenReads).await;
    assert_eq!(step, Some(Step::Stored(vec![1])));
}

#[tokio::test]
async fn method_that_requires_a_last_message_stores_no_partial_upload() {
    let step = end_stream_after_the_timeout(Method::RequiresLastMessage).await;
    assert_eq!(step, Some(Step::Failed(Code::DataLoss)));
}

#[tokio::test]
async fn method_that_reads_before_it_locks_stores_no_partial_upload() {
    let step = end_stream_after_the_timeout(Method::ReadsThenLocks).await;
    assert_eq!(step, None);
}

#[tokio::test]
async fn both_remedies_store_a_whole_upload_that_arrives_in_time() {
    for (method, rest) in [
        (Method::RequiresLastMessage, &[2, 3, END][..]),
        (Method::ReadsThenLocks, &[2, 3]),
    ] {
        let mut upload = Upload::start(method).await;
        for &row in rest {
            upload.rows.send(row).unwrap();
        }
        drop(upload.rows);
        let reply = timeout(PATIENCE, upload.reply).await.unwrap().unwrap();
        assert!(reply.is_ok(), "{method:?}: {reply:?}");
        let step = upload.steps.recv().await;
        assert_eq!(step, Some(Step::Stored(vec![1, 2, 3])), "{method:?}");
    }
}
