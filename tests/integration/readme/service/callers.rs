//! Calls the recipes from handlers and from a spawned task.

use std::fmt::Debug;

use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, http::StatusCode, routing::post};
use lock_runtime::{LockError, LockManager, redis_lock};

use crate::serializable::ApiError;
use crate::shop::{Cache, Database, Identity, Index, Pool, Site};
use crate::{
    at_most_once, best_effort, blocking, cache, cloud_tokens, duplicates, fencing, middleware,
    migration, readiness, rebuild, retry, sale, signals, streaming, takeover, transaction,
};

pub fn routes(locks: &LockManager) -> Router {
    let pool = Pool::default();
    let payment =
        async |Path(id)| StatusCode::from_u16(duplicates::status_of_payment(1, id).await).unwrap();
    let withdrawal = async move |Path(id)| {
        respond(transaction::withdraw(pool, format!("request {id}"), id, 30).await)
    };
    let sale = async |Path(sku)| respond(sale::sell(sku).await);
    let approval = async |Path(id)| respond(fencing::approve(id).await);
    let report = async |Path(id)| respond(cache::report(&Cache, id).await);
    let refresh = async |Path(id)| respond(best_effort::refresh_best_effort(id).await);
    let rebuild = async |Path(id)| respond(rebuild::request_rebuild(&Site { id }).await);
    let invoice = async |Path(id)| respond(retry::send_with_retries(id).await);
    let ready = async |State(locks)| respond(Ok(readiness::is_ready(&locks, "web-1").await));
    let recipes = Router::new()
        .route("/readiness/{id}", post(ready))
        .route("/payment/{id}", post(payment))
        .route("/withdrawal/{id}", post(withdrawal))
        .route("/sale/{sku}", post(sale))
        .route("/approval/{id}", post(approval))
        .route("/report/{id}", post(report))
        .route("/refresh/{id}", post(refresh))
        .route("/rebuild/{id}", post(rebuild))
        .route("/invoice/{id}", post(invoice))
        .route("/coupon/{code}", post(redeem))
        .route("/export/{id}", post(streaming::export))
        .with_state(locks.clone());
    let locked = recipes.clone().layer(from_fn(outer_lock));
    Router::new()
        .nest("/alone", recipes)
        .nest("/locked", middleware::with_layers(locked, locks))
}

#[redis_lock(key = "customer", ttl = "30s")]
async fn outer_lock(request: Request, next: Next) -> Result<Response, LockError> {
    Ok(next.run(request).await)
}

#[redis_lock(key = "coupon:<code>", ttl = "30s", hold_after_ok = "10m")]
async fn redeem(Path(code): Path<String>) -> Result<(), ApiError> {
    Ok(())
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self::Lock { status, .. } = self;
        (StatusCode::from_u16(status).unwrap(), Json(self)).into_response()
    }
}

fn respond(result: anyhow::Result<impl Debug>) -> (StatusCode, String) {
    match result {
        Ok(value) => (StatusCode::OK, format!("{value:?}")),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

pub async fn run_jobs(locks: LockManager) {
    let terminated = signals::terminated();
    println!("jobs: {:?}", jobs(locks).await);
    terminated.await;
    println!("terminated");
}

async fn jobs(locks: LockManager) -> anyhow::Result<()> {
    migration::migrate(&Database).await?;
    // Each scheduled job starts separately, so that neither delays the other.
    let first = tokio::spawn(at_most_once::nightly_report());
    let second = tokio::spawn(takeover::nightly_report("2030-01-31"));
    first.await?.and(second.await?)?;
    drop(cloud_tokens::builder(Identity { user: "shop" }));
    let runtime = tokio::runtime::Handle::current();
    Ok(tokio::task::spawn_blocking(move || blocking::compact(&runtime, &locks, &Index)).await??)
}
