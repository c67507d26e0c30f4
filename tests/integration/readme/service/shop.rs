//! The names that the recipes leave open. They print their progress, and wait for the test on
//! standard input.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
pub use attributes::transactional;
use tokio::time::sleep;

/// Long enough that a process which exits without waiting cuts the step off.
const STEP: Duration = Duration::from_millis(100);
/// The order that is being shipped when the signal arrives.
const LAST_ORDER: u64 = 3;
static HAS_CONSUMER_FINISHED: AtomicBool = AtomicBool::new(false);

async fn next_line() -> Result<String> {
    Ok(tokio::task::spawn_blocking(|| std::io::stdin().lines().next().unwrap()).await??)
}

pub async fn charge(_customer: u64, request_id: &str) -> Result<()> {
    println!("charging {request_id}");
    ensure!(request_id != "declined", "the card was declined");
    if request_id == "slow" {
        while !HAS_CONSUMER_FINISHED.load(Ordering::SeqCst) {
            sleep(STEP).await;
        }
        sleep(STEP).await;
    }
    println!("charged {request_id}");
    Ok(())
}

pub async fn ship(order_id: u64) -> Result<()> {
    println!("shipping {order_id}");
    ensure!(order_id != 1, "the carrier is closed");
    assert_ne!(order_id, 5, "the order has no address");
    if order_id == LAST_ORDER {
        next_line().await?;
    }
    Ok(())
}

#[derive(Default)]
pub struct Queue {
    delivered: usize,
}

impl Queue {
    pub async fn receive(&mut self) -> Result<Message> {
        let Some(&order_id) = [1, 5, 2, 2, LAST_ORDER, 4].get(self.delivered) else {
            return std::future::pending().await;
        };
        if order_id == LAST_ORDER {
            println!("waiting for a message");
            let line = next_line().await?;
            assert_ne!(line, "garble", "the message cannot be decoded");
            ensure!(line == "deliver", "the broker has gone");
        }
        self.delivered += 1;
        Ok(Message { order_id })
    }
}

pub struct Message {
    pub order_id: u64,
}

impl Message {
    pub async fn acknowledge(self) -> Result<()> {
        sleep(STEP).await;
        println!("acknowledged {}", self.order_id);
        HAS_CONSUMER_FINISHED.store(self.order_id >= LAST_ORDER, Ordering::SeqCst);
        Ok(())
    }

    pub async fn redeliver_later(self) -> Result<()> {
        println!("returned {}", self.order_id);
        Ok(())
    }
}

#[derive(Default)]
pub struct Node {
    steps: AtomicU32,
}

impl Node {
    pub async fn do_one_step(&self) -> Result<()> {
        let step = self.steps.fetch_add(1, Ordering::SeqCst);
        ensure!(step != 0, "the first step failed");
        assert_ne!(step, 1, "the second step has a bug");
        println!("leading");
        sleep(Duration::from_secs(5)).await;
        Ok(())
    }
}

/// The ids of the recorded requests.
#[derive(Clone, Default)]
pub struct Pool(Arc<Mutex<HashSet<String>>>);

pub fn run_transaction(pool: &Pool, request: &str, _id: i64, cents: i64) -> Result<i64> {
    let is_new = pool.0.lock().unwrap().insert(request.to_owned());
    ensure!(is_new, "duplicate request");
    Ok(100 - cents)
}

// The remaining names always succeed. Other tests inject faults into their recipes.

pub async fn build_report() -> Result<()> {
    Ok(())
}

pub async fn in_transaction(body: impl std::future::Future<Output = Result<()>>) -> Result<()> {
    body.await
}

pub async fn take_one_from_stock(_sku: i64) -> Result<()> {
    Ok(())
}

pub async fn send_invoice(_id: u64) -> Result<()> {
    Ok(())
}

pub async fn build_day(_day: &str) -> Result<()> {
    Ok(())
}

pub async fn render(_id: u64) -> Result<String> {
    Ok("report".to_owned())
}

pub async fn refresh(_id: u64) -> Result<u64> {
    Ok(42)
}

pub async fn execute(_sql: &str, _fence: Option<u64>, _id: u64) -> Result<u64> {
    Ok(1)
}

pub fn read_rows(_id: u64) -> impl futures_util::Stream<Item = &'static str> {
    futures_util::stream::iter(["row"])
}

#[derive(Clone)]
pub struct Cache;

impl Cache {
    pub async fn get(&self, _id: u64) -> Result<Option<String>> {
        Ok(None)
    }

    pub async fn set(&self, _id: u64, _report: &str) -> Result<()> {
        Ok(())
    }
}

pub struct Database;

impl Database {
    pub async fn apply_migrations(&self) -> Result<()> {
        Ok(())
    }
}

pub struct Index;

impl Index {
    pub fn compact(&self) {}
}

pub struct Site {
    pub id: u64,
}

impl Site {
    pub async fn increment_version(&self) -> Result<u64> {
        Ok(1)
    }

    pub async fn version(&self) -> Result<u64> {
        Ok(1)
    }

    pub async fn built_version(&self) -> Result<u64> {
        Ok(0)
    }

    pub async fn rebuild(&self) -> Result<()> {
        Ok(())
    }

    pub async fn set_built_version(&self, _version: u64) -> Result<()> {
        Ok(())
    }
}

#[derive(Clone)]
pub struct Identity {
    pub user: &'static str,
}

pub struct Token {
    pub secret: &'static str,
    pub expires_at: SystemTime,
}

impl Identity {
    pub async fn fetch_token(&self) -> std::io::Result<Token> {
        Ok(Token {
            secret: "token",
            expires_at: SystemTime::now(),
        })
    }
}
