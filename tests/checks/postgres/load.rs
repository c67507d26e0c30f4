//! The benchmark's clients, and a provider that replies immediately.
//!
//! Without arguments, it serves the provider on `ADDRESS`. With the arguments `SERVICE SECONDS`,
//! each client places, pays and cancels one order after another. It then prints how many requests
//! got 200, and how many did not.

use std::collections::HashMap;
use std::env;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use axum::{Json, Router, routing::post};
use tokio::{net::TcpListener, task::JoinSet};

const CLIENTS: u64 = 64;
const PRODUCTS: u64 = 10_000;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let [_, service, seconds] = &Vec::from_iter(env::args())[..] else {
        return serve_provider().await;
    };
    let end = Instant::now() + Duration::from_secs_f64(seconds.parse()?);
    let clients = JoinSet::from_iter((0..CLIENTS).map(|_| shop_until(service.clone(), end)));
    let replies = clients.join_all().await.concat();
    let completed = replies.iter().filter(|is_ok| **is_ok).count();
    println!("{completed} {}", replies.len() - completed);
    Ok(())
}

async fn serve_provider() -> anyhow::Result<()> {
    let stock = post(async |Json(cart): Json<Vec<i64>>| {
        Json(HashMap::<_, _>::from_iter(
            cart.into_iter().map(|sku| (sku, 1000)),
        ))
    });
    let app = Router::new().route("/stock", stock);
    let app = app.fallback(async |_cart: String| "ok");
    Ok(axum::serve(TcpListener::bind(env::var("ADDRESS")?).await?, app).await?)
}

/// Returns whether each request that ended before `end` got 200.
async fn shop_until(service: String, end: Instant) -> Vec<bool> {
    let (client, mut replies) = (reqwest::Client::new(), Vec::new());
    let random = || RandomState::new().hash_one(());
    loop {
        let (id, cart) = (random() >> 1, [random() % PRODUCTS, random() % PRODUCTS]);
        let url = |action| format!("http://{service}/orders/{id}{action}");
        for request in [
            client.post(url("")).json(&cart),
            client.post(url("/pay")),
            client.post(url("/cancel")),
        ] {
            let reply = async { request.send().await?.error_for_status()?.text().await };
            let is_ok = reply.await.is_ok();
            if Instant::now() > end {
                return replies;
            }
            replies.push(is_ok);
        }
    }
}
