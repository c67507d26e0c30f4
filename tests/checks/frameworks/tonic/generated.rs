//! A minimal version of the code that tonic generates for a service with two methods, so that the
//! check needs no `protoc`.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::tokio_stream::{self, StreamExt};
use tonic::codegen::{Body, BoxFuture, Service, StdError, http};
use tonic::server::{ClientStreamingService, Grpc, NamedService, UnaryService};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

#[cfg(feature = "tonic-0_12")]
type ResponseBody = tonic::body::BoxBody;
#[cfg(feature = "tonic-0_13")]
type ResponseBody = tonic::body::Body;

#[tonic::async_trait]
pub trait Orders: Send + Sync + 'static {
    async fn pay(&self, request: Request<String>) -> Result<Response<String>, Status>;
    async fn upload(&self, request: Request<Streaming<String>>)
    -> Result<Response<String>, Status>;
}

const UPLOAD: &str = "/shop.Orders/Upload";

/// Sends one message, and keeps the stream open.
pub async fn upload_first_part(channel: Channel) -> Result<String, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let parts = tokio_stream::once("first".to_owned()).chain(tokio_stream::pending());
    let path = http::uri::PathAndQuery::from_static(UPLOAD);
    let reply = client.client_streaming(Request::new(parts), path, Text);
    Ok(reply.await?.into_inner())
}

pub async fn pay(channel: Channel, order: &str) -> Result<String, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static("/shop.Orders/Pay");
    let reply = client.unary(Request::new(order.to_owned()), path, Text);
    Ok(reply.await?.into_inner())
}

#[derive(Clone)]
pub struct OrdersServer(pub Arc<dyn Orders>);

impl NamedService for OrdersServer {
    const NAME: &'static str = "shop.Orders";
}

impl<B> Service<http::Request<B>> for OrdersServer
where
    B: Body + Send + 'static,
    B::Error: Into<StdError> + Send,
{
    type Response = http::Response<ResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let (orders, mut grpc) = (Arc::clone(&self.0), Grpc::new(Text));
        Box::pin(async move {
            Ok(if request.uri().path() == UPLOAD {
                grpc.client_streaming(Upload(orders), request).await
            } else {
                grpc.unary(Pay(orders), request).await
            })
        })
    }
}

struct Pay(Arc<dyn Orders>);

impl UnaryService<String> for Pay {
    type Response = String;
    type Future = BoxFuture<Response<String>, Status>;

    fn call(&mut self, request: Request<String>) -> Self::Future {
        let orders = Arc::clone(&self.0);
        Box::pin(async move { orders.pay(request).await })
    }
}

struct Upload(Arc<dyn Orders>);

impl ClientStreamingService<String> for Upload {
    type Response = String;
    type Future = BoxFuture<Response<String>, Status>;

    fn call(&mut self, request: Request<Streaming<String>>) -> Self::Future {
        let orders = Arc::clone(&self.0);
        Box::pin(async move { orders.upload(request).await })
    }
}

/// A codec whose messages are plain text.
struct Text;

impl Codec for Text {
    type Encode = String;
    type Decode = String;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Text {
    type Item = String;
    type Error = Status;

    fn encode(&mut self, text: String, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(text.as_bytes());
        Ok(())
    }
}

impl Decoder for Text {
    type Item = String;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<String>, Status> {
        let bytes = from.copy_to_bytes(from.remaining());
        Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
    }
}
