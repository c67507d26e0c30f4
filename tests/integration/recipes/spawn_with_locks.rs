fn spawn_with_locks<T: Send + 'static>(
    task: impl std::future::Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    match lock_runtime::LockManager::current() {
        Some(locks) => tokio::spawn(async move { locks.scope(task).await }),
        None => tokio::spawn(task),
    }
}
