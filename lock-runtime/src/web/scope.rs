//! A manager in scope for all requests of a service.

#[cfg(any(feature = "axum", feature = "tonic"))]
use std::task::{Context, Poll};

#[cfg(any(feature = "axum", feature = "tonic"))]
use tokio::task::futures::TaskLocalFuture;
#[cfg(any(feature = "axum", feature = "tonic"))]
use tower_service::Service;

use crate::manager::LockManager;

impl LockManager {
    /// A layer in which this manager is the [global](crate::set_global_manager) one for every request, also where the server
    /// spawns a task for each: for `Router::layer` of axum, `Server::layer` of tonic and `App::wrap` of actix-web.
    ///
    /// With the feature `axum`, `actix` or `tonic`. It is [`scope`](Self::scope) around each request, to the moment when the response is there. A body that is streamed after
    /// that, and tasks that a handler spawns, are outside.
    ///
    /// # Examples
    ///
    /// A test that calls a service as it is, with locks of its own:
    ///
    /// ```
    /// use axum::{Router, extract::Path, routing::post};
    /// use lock_runtime::{LockError, LockManager, redis_lock};
    ///
    /// #[redis_lock(key = "order:<order_id>", ttl = "30s")]
    /// async fn pay(Path(order_id): Path<u64>) -> Result<String, LockError> {
    ///     Ok(format!("paid {order_id}"))
    /// }
    ///
    /// fn routes() -> Router {
    ///     Router::new().route("/orders/{order_id}/pay", post(pay))
    /// }
    ///
    /// let locks = LockManager::in_memory();
    /// let service = routes().layer(locks.layer());
    /// # drop(service);
    /// ```
    #[must_use]
    pub fn layer(&self) -> ScopeLayer {
        ScopeLayer(self.clone())
    }
}

/// Puts a manager into scope for every request: [`LockManager::layer`].
#[derive(Debug, Clone)]
pub struct ScopeLayer(LockManager);

/// A service with a manager in scope: what [`ScopeLayer`] makes of one.
#[derive(Debug, Clone)]
pub struct Scoped<S> {
    pub(super) locks: LockManager,
    pub(super) service: S,
}

impl ScopeLayer {
    pub(super) fn around<S>(&self, service: S) -> Scoped<S> {
        Scoped { locks: self.0.clone(), service }
    }
}

#[cfg(any(feature = "axum", feature = "tonic"))]
impl<S> tower_layer::Layer<S> for ScopeLayer {
    type Service = Scoped<S>;

    fn layer(&self, service: S) -> Scoped<S> {
        self.around(service)
    }
}

#[cfg(any(feature = "axum", feature = "tonic"))]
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

#[cfg(test)]
#[cfg(any(feature = "axum", feature = "tonic"))]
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

    /// Promise 6.
    #[test]
    fn the_layer_is_not_ready_before_its_service() {
        let mut scoped = LockManager::in_memory().layer().around(Overloaded);
        assert!(scoped.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}
