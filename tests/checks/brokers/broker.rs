//! Gives each test a queue on one of the brokers, and publishes to it.

use std::cell::Cell;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use async_nats::jetstream::{self, consumer::PullConsumer, consumer::pull};
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{DefaultProducerContext, FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, TopicPartitionList};
use tests::process::Process;
use tests::{PATIENCE, TempDir, eventually, free_port, temp_dir};

pub trait Broker {
    fn url(&self) -> String;

    fn queue(&self) -> &str {
        ORDERS
    }

    /// Publishes a message, and waits for the broker's confirmation.
    async fn publish(&self, body: &str);

    /// Returns `true` if the broker has nothing more to deliver.
    async fn is_drained(&self) -> bool;
}

const ORDERS: &str = "orders";
/// The consumer group or durable consumer that the clients use.
const GROUP: &str = "shipping";
const PARTITIONS: i32 = 3;

/// A topic on librdkafka's mock cluster, which runs in this process and listens on loopback.
pub struct Kafka {
    producer: FutureProducer,
    observer: BaseConsumer,
    published: Cell<i32>,
    cluster: MockCluster<'static, DefaultProducerContext>,
}

impl Kafka {
    pub fn start() -> Self {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic(ORDERS, PARTITIONS, 1).unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", cluster.bootstrap_servers());
        Self {
            producer: config.create().unwrap(),
            observer: config.set("group.id", GROUP).create().unwrap(),
            published: Cell::new(0),
            cluster,
        }
    }

    pub fn hang(&self) {
        let hour = Duration::from_hours(1);
        self.cluster.broker_round_trip_time(1, hour).unwrap();
    }
}

impl Broker for Kafka {
    fn url(&self) -> String {
        self.cluster.bootstrap_servers()
    }

    /// Rotates through the partitions, so that duplicates reach different workers.
    async fn publish(&self, body: &str) {
        let partition = self.published.replace(self.published.get() + 1) % PARTITIONS;
        let record = FutureRecord::<(), _>::to(ORDERS)
            .partition(partition)
            .payload(body);
        self.producer.send(record, PATIENCE).await.unwrap();
    }

    async fn is_drained(&self) -> bool {
        let mut all = TopicPartitionList::new();
        all.add_partition_range(ORDERS, 0, PARTITIONS - 1);
        let committed = self.observer.committed_offsets(all, PATIENCE).unwrap();
        let offsets = committed.to_topic_map().into_values();
        let count: i64 = offsets.map(|it| it.to_raw().unwrap().max(0)).sum();
        count == i64::from(self.published.get())
    }
}

/// A NATS server with a stream whose consumer allows five deliveries.
pub struct Nats {
    url: String,
    context: jetstream::Context,
    consumer: PullConsumer,
    pub server: Process,
    _data: TempDir,
}

impl Nats {
    pub async fn start() -> Self {
        Self::with_deadline(Duration::from_secs(30)).await
    }

    pub async fn with_deadline(ack_wait: Duration) -> Self {
        let (port, data) = (free_port().to_string(), temp_dir());
        let mut command = Command::new("nats-server");
        command.args(["--addr", "127.0.0.1", "--port", &port, "--jetstream"]);
        command.arg("--store_dir").arg(data.path());
        let server = Process::spawn(command.stderr(Stdio::null())).unwrap();
        let url = format!("nats://127.0.0.1:{port}");
        let is_ready = async || async_nats::connect(&url).await.is_ok();
        eventually("NATS accepts connections", PATIENCE * 3, is_ready).await;

        let context = jetstream::new(async_nats::connect(&url).await.unwrap());
        let stream = context.create_stream(ORDERS).await.unwrap();
        let config = pull::Config {
            durable_name: Some(GROUP.to_owned()),
            max_deliver: 5,
            ack_wait,
            ..Default::default()
        };
        let consumer = stream.create_consumer(config).await.unwrap();
        Self {
            url,
            context,
            consumer,
            server,
            _data: data,
        }
    }
}

impl Broker for Nats {
    fn url(&self) -> String {
        self.url.clone()
    }

    async fn publish(&self, body: &str) {
        let sent = self.context.publish(ORDERS, body.to_owned().into());
        sent.await.unwrap().await.unwrap();
    }

    async fn is_drained(&self) -> bool {
        let info = self.consumer.get_info().await.unwrap();
        info.num_pending == 0 && info.num_ack_pending == 0
    }
}

/// A quorum queue with the default settings.
pub struct RabbitMq {
    url: String,
    queue: String,
    channel: lapin::Channel,
}

impl RabbitMq {
    /// Uses the shared server that `brokers.sh` has started.
    pub async fn start() -> Self {
        Self::connect(env::var("AMQP_URL").expect("brokers.sh sets AMQP_URL")).await
    }

    pub async fn connect(url: String) -> Self {
        let connection = lapin::Connection::connect(&url, Default::default()).await;
        let channel = connection.unwrap().create_channel().await.unwrap();
        channel.confirm_select(Default::default()).await.unwrap();
        // The thread has the name of its test.
        let queue = thread::current().name().unwrap().to_owned();
        let broker = Self {
            url,
            queue,
            channel,
        };
        broker.declare().await;
        broker
    }

    async fn declare(&self) -> lapin::Queue {
        let mut arguments = FieldTable::default();
        let quorum = AMQPValue::LongString("quorum".into());
        arguments.insert("x-queue-type".into(), quorum);
        let (name, options) = (self.queue().into(), QueueDeclareOptions::durable());
        let declared = self.channel.queue_declare(name, options, arguments);
        declared.await.unwrap()
    }
}

impl Broker for RabbitMq {
    fn url(&self) -> String {
        self.url.clone()
    }

    fn queue(&self) -> &str {
        &self.queue
    }

    async fn publish(&self, body: &str) {
        let (exchange, options, properties) = Default::default();
        let (channel, queue) = (&self.channel, self.queue().into());
        let sent = channel.basic_publish(exchange, queue, options, body.as_bytes(), properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    /// RabbitMQ does not count the messages that workers are handling.
    async fn is_drained(&self) -> bool {
        self.declare().await.message_count() == 0
    }
}
