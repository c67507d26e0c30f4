//! Middleware that scopes a manager to each request.

#[cfg(any(feature = "axum", feature = "tonic"))]
use std::task::{Context, Poll};

#[cfg(any(feature = "axum", feature = "tonic"))]
use tokio::task::futures::TaskLocalFuture;
#[cfg(any(feature = "axum", feature = "tonic"))]
use tower_service::Service;

use crate::api::manager::LockManager;

impl LockManager {
    /// Returns middleware that makes every request use this manager instead of the
    /// [global](crate::set_global_manager) one.
    ///
    /// Pass it to axum's `Router::layer`, tonic's `Server::layer` or actix-web's `App::wrap`. It
    /// requires the `axum`, `tonic` or `actix` feature. Add
    /// [`finish_on_cancel`](ScopeLayer::finish_on_cancel), so that a client that disconnects cannot
    /// interrupt a locked handler.
    ///
    /// The middleware wraps each request in [`scope`](Self::scope), even if the server spawns a
    /// task per request. The scope ends when the handler returns its response. It does not cover a
    /// streamed response body, a WebSocket or tasks that the handler spawns.
    ///
    /// # Examples
    ///
    /// A test can give an unmodified service its own in-memory locks:
    ///
    /// ```
    /// use axum::{Router, extract::Path, routing::post};
    /// use lock_runtime::{LockError, LockManager, redis_lock};
    /// use std::time::Duration;
    ///
    /// #[redis_lock(key = "report:<id>", ttl = "30s")]
    /// async fn rebuild(Path(id): Path<u64>) -> Result<String, LockError> {
    ///     Ok(format!("rebuilt report {id}"))
    /// }
    ///
    /// fn routes() -> Router {
    ///     Router::new().route("/reports/{id}/rebuild", post(rebuild))
    /// }
    ///
    /// let locks = LockManager::in_memory();
    /// let layer = locks.layer().finish_on_cancel().give_up_after(Duration::from_secs(60));
    /// let service = routes().layer(layer);
    /// # drop(service);
    /// ```
    #[must_use]
    pub fn layer(&self) -> ScopeLayer {
        ScopeLayer(self.clone())
    }
}

/// Middleware that scopes a manager to each request. Created by [`LockManager::layer`].
#[derive(Debug, Clone)]
pub struct ScopeLayer(LockManager);

/// A service whose requests run with a manager in scope. Created by [`ScopeLayer`].
#[derive(Debug, Clone)]
pub struct Scoped<S> {
    pub(super) locks: LockManager,
    pub(super) service: S,
}

impl ScopeLayer {
    pub(super) fn around<S>(&self, service: S) -> Scoped<S> {
        Scoped {
            locks: self.0.clone(),
            service,
        }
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
