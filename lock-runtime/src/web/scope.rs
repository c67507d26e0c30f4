//! Middleware that scopes a manager to each request.

use crate::api::manager::LockManager;

impl LockManager {
    /// Returns middleware that makes every request use this manager instead of the
    /// [global](crate::set_global_manager) one.
    ///
    /// Pass it to axum's `Router::layer`, tonic's `Server::layer` or actix-web's `App::wrap`, with
    /// the Cargo feature `axum`, `tonic` or `actix`. Add
    /// [`finish_on_cancel`](ScopeLayer::finish_on_cancel), so that a client that disconnects cannot
    /// interrupt a locked handler. Any other framework can then use
    /// [`protect`](crate::FinishOnCancelLayer::protect), which needs no feature.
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
    /// # #[cfg(feature = "axum")] {
    /// use axum::{Router, extract::Path, routing::post};
    /// use lock_runtime::{LockError, LockManager, redis_lock};
    ///
    /// #[redis_lock(key = "report:<id>", ttl = "30s")]
    /// async fn rebuild(Path(id): Path<u64>) -> Result<String, LockError> {
    ///     Ok(format!("rebuilt report {id}")) // must be safe to repeat
    /// }
    ///
    /// fn routes() -> Router {
    ///     Router::new().route("/reports/{id}/rebuild", post(rebuild))
    /// }
    ///
    /// let locks = LockManager::in_memory();
    /// let service = routes().layer(locks.layer().finish_on_cancel());
    /// # drop(service);
    /// # }
    /// ```
    #[must_use]
    pub fn layer(&self) -> ScopeLayer {
        ScopeLayer(self.clone())
    }
}

/// Middleware that scopes a manager to each request. Created by [`LockManager::layer`].
#[derive(Debug, Clone)]
pub struct ScopeLayer(pub(super) LockManager);
