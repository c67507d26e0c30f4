use axum::{Router, extract::Request, http::StatusCode, middleware, response::Response};
use lock_runtime::LockManager;
use tokio::sync::RwLock;

static RUNNING: RwLock<()> = RwLock::const_new(());

async fn run_to_completion(request: Request, next: middleware::Next) -> Result<Response, StatusCode> {
    let running = RUNNING.read().await;
    let task = tokio::spawn(async move {
        let _running = running;
        next.run(request).await
    });
    task.await.map_err(|_panic| StatusCode::INTERNAL_SERVER_ERROR)
}

fn with_layers(routes: Router, locks: &LockManager) -> Router {
    // A spawned task does not inherit the manager, so spawn in the outermost layer, which is the last.
    routes.layer(locks.layer()).layer(middleware::from_fn(run_to_completion))
}

/// Call this after the server has stopped, and before `LockManager::shutdown`.
async fn wait_for_requests() {
    drop(RUNNING.write().await);
}
