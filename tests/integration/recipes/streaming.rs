use axum::{body::Body, extract::Path, extract::State};
use futures_util::StreamExt;
use lock_runtime::{LockError, LockManager, OnDrop, lock_key};
use std::time::Duration;

async fn export(State(locks): State<LockManager>, Path(id): Path<u64>) -> Result<Body, LockError> {
    let lock = locks.lock(lock_key!("export:<id>"), Duration::from_secs(30));
    let guard = lock
        .max_hold(Duration::from_hours(1))
        .acquire(OnDrop::Release)
        .await?;
    // The closure owns the guard, so the lock is held until the body is dropped.
    let rows = read_rows(id).map(move |row| {
        if guard.is_lost() {
            Err("lock lost")
        } else {
            Ok(row)
        }
    });
    Ok(Body::from_stream(rows))
}
