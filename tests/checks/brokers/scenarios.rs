//! What happens to a deployment. Each scenario leaves workers running, and its test checks the orders.

use std::collections::HashSet;
use std::time::Duration;

use tests::process::Process;
use tokio::time::sleep;

use crate::broker::Broker;
use crate::deployment::{Deployment, GRACE_PERIOD, wait_until};

/// Stalling this order stalls `Queue::subscribe` in `shop.rs`.
const SUBSCRIPTION: u64 = 0;

/// Publishes three copies of each order, until those of ten orders have reached different workers.
/// Kafka can take a while to give each worker a partition.
pub async fn duplicates(shop: &mut Deployment<impl Broker>) {
    shop.add_workers(3).await;
    let mut contended = 0;
    for order in 1..=200 {
        shop.publish([order; 3]).await;
        let copies = || {
            shop.entries("received")
                .into_iter()
                .filter(|it| it.order == order)
        };
        wait_until("every copy arrives", async || copies().count() >= 3).await;
        let workers: HashSet<_> = copies().map(|copy| copy.worker).collect();
        contended += u32::from(workers.len() > 1);
        if contended == 10 {
            return;
        }
    }
    panic!("only {contended} orders reached different workers");
}

pub async fn malformed_message(shop: &mut Deployment<impl Broker>) {
    shop.broker.publish("not an order").await;
    shop.publish(1..=6).await;
    shop.add_workers(1).await;
    shop.wait_for_log("not an order").await;
}

/// The dead worker's lock remains for its whole ttl.
pub async fn killed_worker(shop: &mut Deployment<impl Broker>) {
    shop.stall(8);
    shop.add_workers(3).await;
    shop.publish(1..=30).await;
    shop.take_worker_of(8).await.kill();
    shop.resume(8);
}

pub async fn sigterm_during_a_message(shop: &mut Deployment<impl Broker>) {
    shop.stall(8);
    shop.publish(1..=30).await;
    shop.add_workers(3).await;
    let worker = shop.take_worker_of(8).await;
    worker.terminate();
    shop.resume(8);
    assert!(worker.wait(GRACE_PERIOD).await.success());
    assert!(shop.shipped().contains(&8));
}

/// The shipment times out, so the worker must leave its message to a successor.
pub async fn sigterm_during_a_hung_message(shop: &mut Deployment<impl Broker>) {
    shop.stall(8);
    shop.publish(1..=30).await;
    shop.add_workers(1).await;
    let worker = shop.take_worker_of(8).await;
    worker.terminate();
    assert!(worker.wait(GRACE_PERIOD).await.success());
    shop.resume(8);
    shop.add_workers(1).await;
}

/// The signal arrives before `consume` starts.
pub async fn sigterm_while_subscribing(shop: &mut Deployment<impl Broker>) {
    shop.stall(SUBSCRIPTION);
    shop.publish(1..=6).await;
    let worker = shop.spawn_worker();
    wait_until("the worker subscribes", async || {
        !shop.entries("subscribing").is_empty()
    })
    .await;
    worker.terminate();
    shop.resume(SUBSCRIPTION);
    assert!(worker.wait(GRACE_PERIOD).await.success());
    assert!(shop.entries("received").is_empty());
    shop.add_workers(1).await;
}

/// Returns the only worker, which is about to acknowledge order 1.
pub async fn hang_broker_during_a_message<B: Broker>(
    shop: &mut Deployment<B>,
    hang: impl FnOnce(&B),
) -> Process {
    shop.stall(1);
    shop.publish([1]).await;
    shop.add_workers(1).await;
    let worker = shop.take_worker_of(1).await;
    hang(&shop.broker);
    shop.resume(1);
    worker
}

/// 12 of 30 orders arrive while Redis is down for 6 s.
pub async fn redis_outage(shop: &mut Deployment<impl Broker>) {
    shop.add_workers(3).await;
    shop.publish(1..=9).await;
    shop.wait_until_shipped().await;
    shop.redis.kill().await;
    shop.publish(10..=21).await;
    shop.wait_for_log("may not have been shipped").await;
    sleep(Duration::from_secs(6)).await;
    shop.redis.restart().await;
    shop.publish(22..=30).await;
}

/// A supervisor starts the service 25 times while Redis is down.
pub async fn failed_starts(shop: &mut Deployment<impl Broker>) {
    shop.redis.kill().await;
    shop.publish(1..=30).await;
    for _ in 0..25 {
        assert_eq!(shop.spawn_worker().wait(GRACE_PERIOD).await.code(), Some(1));
    }
    shop.redis.restart().await;
    shop.add_workers(3).await;
}

/// Three workers are replaced one by one, when they have shipped most of 100 orders.
///
/// The default batches of three NATS workers have room for five deliveries of each order.
pub async fn rolling_restart_with_a_backlog(shop: &mut Deployment<impl Broker>) {
    shop.add_workers(3).await;
    shop.publish(1..=100).await;
    wait_until("70 orders ship", async || shop.shipped().len() >= 70).await;
    for _ in 0..3 {
        shop.add_workers(1).await;
        let old = shop.workers.remove(0);
        old.terminate();
        assert!(old.wait(GRACE_PERIOD).await.success());
    }
}
