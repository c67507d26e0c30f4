//! Runs the manual's queue recipe with each file in `clients/`. `brokers.sh` builds the services.
//!
//! The tests named `…_loses_orders` are negative controls, whose service ignores one instruction.

mod broker;
mod deployment;
mod rabbitmq_server;
mod scenarios;

use std::time::Duration;

use broker::{Kafka, Nats, RabbitMq};
use deployment::{Deployment, GRACE_PERIOD};
use rabbitmq_server::RabbitMqServer;
use scenarios::hang_broker_during_a_message;

macro_rules! deploy {
    ($service:literal, $broker:expr) => {
        Deployment::new(env!(concat!("CARGO_BIN_EXE_", $service)), $broker).await
    };
}

/// Defines a test for each scenario that applies to every broker.
macro_rules! each_order_ships_once {
    ($shop:expr) => {
        mod each_order_ships_once {
            use super::*;

            each_order_ships_once!($shop, duplicates);
            each_order_ships_once!($shop, killed_worker);
            each_order_ships_once!($shop, malformed_message);
            each_order_ships_once!($shop, redis_outage);
            each_order_ships_once!($shop, sigterm_during_a_hung_message);
            each_order_ships_once!($shop, sigterm_during_a_message);
            each_order_ships_once!($shop, sigterm_while_subscribing);
        }
    };
    ($shop:expr, $scenario:ident) => {
        #[tokio::test]
        async fn $scenario() {
            let mut shop = $shop;
            scenarios::$scenario(&mut shop).await;
            shop.assert_each_order_ships_once().await;
        }
    };
}

mod kafka {
    use super::*;

    each_order_ships_once!(deploy!("kafka", Kafka::start()));

    #[tokio::test]
    async fn hung_broker_does_not_block_the_exit() {
        let mut shop = deploy!("kafka", Kafka::start());
        let worker = hang_broker_during_a_message(&mut shop, Kafka::hang).await;
        worker.terminate();
        worker.wait(GRACE_PERIOD).await;
    }

    #[tokio::test]
    async fn redelivery_without_seek_loses_orders() {
        let mut shop = deploy!("kafka-without-seek", Kafka::start());
        scenarios::redis_outage(&mut shop).await;
        shop.assert_orders_are_lost().await;
    }

    /// The message hangs for longer than the auto-commit interval. After a message that succeeds,
    /// the loss depends on a race in the closing consumer.
    #[tokio::test]
    async fn auto_commit_loses_orders() {
        let mut shop = deploy!("kafka-with-auto-commit", Kafka::start());
        scenarios::sigterm_during_a_hung_message(&mut shop).await;
        shop.assert_orders_are_lost().await;
    }
}

mod nats {
    use super::*;

    /// Scaled down, so that the backlog outlasts five deadlines.
    const SHORT_DEADLINE: Duration = Duration::from_secs(1);

    each_order_ships_once!(deploy!("nats", Nats::start().await));

    #[tokio::test]
    async fn backlog_survives_a_rolling_restart() {
        let mut shop = deploy!("nats", Nats::with_deadline(SHORT_DEADLINE).await);
        scenarios::rolling_restart_with_a_backlog(&mut shop).await;
        shop.assert_each_order_ships_once().await;
    }

    #[tokio::test]
    async fn default_batch_loses_orders() {
        let broker = Nats::with_deadline(SHORT_DEADLINE).await;
        let mut shop = deploy!("nats-with-default-batch", broker);
        scenarios::rolling_restart_with_a_backlog(&mut shop).await;
        shop.assert_orders_are_lost().await;
    }

    #[tokio::test]
    async fn hung_broker_does_not_block_the_exit() {
        let mut shop = deploy!("nats", Nats::start().await);
        let worker = hang_broker_during_a_message(&mut shop, |nats| nats.server.pause()).await;
        worker.terminate();
        worker.wait(GRACE_PERIOD).await;
    }

    #[tokio::test]
    async fn worker_reports_a_hung_broker_and_continues_after_it() {
        let mut shop = deploy!("nats", Nats::start().await);
        let worker = hang_broker_during_a_message(&mut shop, |nats| nats.server.pause()).await;
        shop.workers.push(worker);
        shop.wait_for_log("did not confirm").await;
        shop.wait_for_log("cannot receive").await;
        shop.broker.server.resume();
        shop.publish(2..=5).await;
        shop.assert_each_order_ships_once().await;
    }
}

mod rabbitmq {
    use super::*;

    each_order_ships_once!(deploy!("rabbitmq", RabbitMq::start().await));

    /// When the broker stops, one worker is shipping an order. Another exits during the outage.
    #[tokio::test]
    async fn workers_continue_after_a_broker_restart() {
        let mut server = RabbitMqServer::stopped();
        server.start().await;
        let mut shop = deploy!("rabbitmq", RabbitMq::connect(server.url()).await);
        shop.stall(8);
        shop.add_workers(3).await;
        shop.publish(1..=30).await;
        let busy = shop.take_worker_of(8).await;
        server.stop().await;
        shop.resume(8);
        shop.wait_for_log("cannot reply").await;
        shop.wait_for_log("Connection refused").await;

        let leaving = shop.workers.pop().unwrap();
        leaving.terminate();
        assert!(leaving.wait(GRACE_PERIOD).await.success());
        shop.workers.push(busy);

        server.start().await;
        shop.broker = RabbitMq::connect(server.url()).await;
        shop.publish(31..=40).await;
        shop.assert_each_order_ships_once().await;
    }

    #[tokio::test]
    async fn orders_survive_failed_starts() {
        let mut shop = deploy!("rabbitmq", RabbitMq::start().await);
        scenarios::failed_starts(&mut shop).await;
        shop.assert_each_order_ships_once().await;
    }

    #[tokio::test]
    async fn subscribing_first_loses_orders() {
        let mut shop = deploy!("rabbitmq-subscribing-first", RabbitMq::start().await);
        scenarios::failed_starts(&mut shop).await;
        shop.assert_orders_are_lost().await;
    }
}
