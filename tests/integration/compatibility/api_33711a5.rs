//! Uses the API that 33711a5 added. If this file stops compiling, so does a user's program. Nothing
//! here runs.
#![allow(dead_code, deprecated, clippy::all, clippy::pedantic)]

use std::fmt::Debug;
use std::future::Ready;

use lock_runtime::{
    FinishOnCancel, FinishOnCancelFuture, FinishOnCancelLayer, LockRequest, ScopeLayer, Unfinished,
};
use tower::{Layer, Service};

const _: () = {
    const fn is_plain_value<T: Clone + Debug + Send + Sync + Unpin + 'static>() {}
    const fn is_future<T: Future<Output = u8> + Debug + Send + Unpin>() {}
    is_plain_value::<FinishOnCancelLayer>();
    is_plain_value::<FinishOnCancel<()>>();
    is_future::<FinishOnCancelFuture<Ready<u8>>>();
};

const _: fn(ScopeLayer) -> FinishOnCancelLayer = ScopeLayer::finish_on_cancel;
const _: fn(LockRequest) -> LockRequest = LockRequest::release_on_cancel;
const _: fn(&Unfinished) -> usize = |unfinished| unfinished.requests;

/// The layer accepts a service for any type of request.
fn tower_api<S, R>(layer: FinishOnCancelLayer, service: S, request: R)
where
    S: Service<R, Future: Send + 'static>,
{
    let mut service: FinishOnCancel<S> = layer.layer(service);
    let _: FinishOnCancelFuture<S::Future> = service.call(request);
}

fn framework_api(layer: FinishOnCancelLayer, routes: tonic::service::Routes) {
    let _: axum::Router = axum::Router::new().layer(layer.clone());
    let _ = actix_web::App::new().wrap(layer.clone());
    let mut server = tonic::transport::Server::builder().layer(layer);
    drop(server.add_routes(routes).serve(([127, 0, 0, 1], 0).into()));
}
