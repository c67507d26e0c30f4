//! The layers as tower middleware, for axum and tonic.

use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::task::futures::TaskLocalFuture;
use tower_service::Service;

use super::finish::Task;
use super::{FinishOnCancel, FinishOnCancelFuture, FinishOnCancelLayer, ScopeLayer, Scoped};
use crate::api::manager::LockManager;
use crate::lock::web_request::WebRequest;

impl<S> tower_layer::Layer<S> for ScopeLayer {
    type Service = Scoped<S>;

    fn layer(&self, service: S) -> Scoped<S> {
        self.around(service)
    }
}

impl<S: Service<R>, R> Service<R> for Scoped<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<LockManager, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.locks.scope_made(|| self.service.call(request))
    }
}

impl<S> tower_layer::Layer<S> for FinishOnCancelLayer {
    type Service = FinishOnCancel<S>;

    fn layer(&self, service: S) -> FinishOnCancel<S> {
        self.around(service)
    }
}

impl<S: Service<R, Future: Send + 'static>, R> Service<R> for FinishOnCancel<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = FinishOnCancelFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.scoped.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.call_within(self.web_request(), request)
    }
}

impl<S> FinishOnCancel<S> {
    /// Calls the service as part of `web_request`.
    pub(super) fn call_within<R>(
        &mut self,
        web_request: Arc<WebRequest>,
        request: R,
    ) -> FinishOnCancelFuture<S::Future>
    where
        S: Service<R, Future: Send + 'static>,
    {
        FinishOnCancelFuture::new(
            web_request,
            self.limit,
            || self.scoped.call(request),
            Task::spawn,
        )
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Pending, pending};
    use std::task::Waker;

    use super::*;

    struct Overloaded;

    impl Service<()> for Overloaded {
        type Response = ();
        type Error = ();
        type Future = Pending<Result<(), ()>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ()>> {
            Poll::Pending
        }

        fn call(&mut self, (): ()) -> Self::Future {
            pending()
        }
    }

    #[test]
    fn the_layer_is_not_ready_before_its_service() {
        let mut scoped = LockManager::in_memory().layer().around(Overloaded);
        assert!(
            scoped
                .poll_ready(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
    }
}
