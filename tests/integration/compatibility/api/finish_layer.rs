//! The middleware that finishes a request after its client has left.

use std::fmt::Debug;
use std::future::{Future, Ready};
use std::time::Duration;

use lock_runtime::{FinishOnCancel, FinishOnCancelFuture, FinishOnCancelLayer, ScopeLayer};
use tower::{Layer, Service};

const _: () = {
    const fn is_plain_value<T: Clone + Debug + Send + Sync + Unpin + 'static>() {}
    const fn is_future<T: Future<Output = u8> + Debug + Send + Unpin>() {}
    is_plain_value::<FinishOnCancelLayer>();
    is_plain_value::<FinishOnCancel<()>>();
    is_future::<FinishOnCancelFuture<Ready<u8>>>();
};

const _: fn(ScopeLayer) -> FinishOnCancelLayer = ScopeLayer::finish_on_cancel;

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

const _: fn(FinishOnCancelLayer, Duration) -> FinishOnCancelLayer =
    FinishOnCancelLayer::give_up_after;

/// The result does not borrow the layer.
fn protect_api<F: Future + Send + 'static>(
    layer: FinishOnCancelLayer,
    future: F,
) -> FinishOnCancelFuture<F> {
    layer.protect(future)
}
