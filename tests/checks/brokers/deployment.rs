//! Runs the workers of one service, and compares their ledger with the published orders.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use tests::process::Process;
use tests::server::RedisServer;
use tests::{TempDir, eventually, temp_dir};
use tokio::time::sleep;

use crate::broker::Broker;

/// Covers the last message, the longest sleep in `redeliver_later` and the leader's step of 1 s.
pub const GRACE_PERIOD: Duration = Duration::from_secs(40);

/// Polls slowly, because all tests share the machine. The timeout allows for several redeliveries.
pub async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    eventually(what, Duration::from_secs(180), async || {
        sleep(Duration::from_millis(50)).await;
        condition().await
    })
    .await;
}

pub struct Entry {
    pub order: u64,
    /// The worker's process id.
    pub worker: u32,
}

pub struct Deployment<B> {
    pub workers: Vec<Process>,
    pub broker: B,
    pub redis: RedisServer,
    program: &'static str,
    orders: BTreeSet<u64>,
    folder: TempDir,
}

impl<B: Broker> Deployment<B> {
    /// Starts Redis, but no worker.
    pub async fn new(program: &'static str, broker: B) -> Self {
        let folder = temp_dir();
        for name in ["ledger", "log"] {
            File::create(folder.path().join(name)).unwrap();
        }
        Self {
            workers: Vec::new(),
            broker,
            redis: RedisServer::start_aof().await,
            program,
            orders: BTreeSet::new(),
            folder,
        }
    }

    pub async fn publish(&mut self, orders: impl IntoIterator<Item = u64>) {
        for order in orders {
            self.broker.publish(&order.to_string()).await;
            self.orders.insert(order);
        }
    }

    pub fn spawn_worker(&self) -> Process {
        let log = || File::options().append(true).open(self.path("log")).unwrap();
        let mut command = Command::new(self.program);
        command
            .current_dir(&self.folder)
            .env("REDIS_URL", self.redis.url())
            .env("BROKER_URL", self.broker.url())
            .env("QUEUE", self.broker.queue());
        Process::spawn(command.stdout(log()).stderr(log())).unwrap()
    }

    pub async fn add_workers(&mut self, count: usize) {
        for _ in 0..count {
            let worker = self.spawn_worker();
            wait_until("the worker consumes", async || {
                assert_eq!(worker.exit_status(), None);
                let waiting = self.entries("waiting");
                waiting.iter().any(|entry| entry.worker == worker.id())
            })
            .await;
            self.workers.push(worker);
        }
    }

    /// Waits until a worker has started to ship this order, and removes it from `workers`.
    pub async fn take_worker_of(&mut self, order: u64) -> Process {
        let find = || {
            self.entries("started")
                .into_iter()
                .rfind(|it| it.order == order)
        };
        wait_until("the shipment starts", async || find().is_some()).await;
        let id = find().unwrap().worker;
        let index = self.workers.iter().position(|worker| worker.id() == id);
        self.workers.remove(index.unwrap())
    }

    pub async fn wait_until_drained(&self) {
        wait_until("the queue is drained", async || {
            self.broker.is_drained().await
        })
        .await;
    }

    pub async fn wait_until_shipped(&self) {
        wait_until("every order ships", async || self.unshipped().is_empty()).await;
        self.wait_until_drained().await;
    }

    pub async fn assert_each_order_ships_once(mut self) {
        self.wait_until_shipped().await;
        self.stop_workers().await;
        assert_eq!(self.shipped(), Vec::from_iter(self.orders.clone()));
    }

    /// Asserts that the broker will never deliver some unshipped orders, although a later one ships.
    pub async fn assert_orders_are_lost(mut self) {
        let (total, later) = (self.orders.len(), u64::MAX);
        self.publish([later]).await;
        wait_until("a later order ships", async || {
            self.shipped().contains(&later)
        })
        .await;
        self.wait_until_drained().await;
        self.stop_workers().await;
        let lost = self.unshipped().len();
        println!("{lost} of {total} orders were lost");
        assert!(lost > 0, "the negative control lost no order");
    }

    async fn stop_workers(&mut self) {
        self.workers.iter().for_each(Process::terminate);
        for worker in self.workers.drain(..) {
            assert!(worker.wait(GRACE_PERIOD).await.success());
        }
    }
}

impl<B> Deployment<B> {
    /// Keeps `ship` from finishing this order until [`resume`](Self::resume).
    pub fn stall(&self, order: u64) {
        File::create(self.path(&format!("stall-{order}"))).unwrap();
    }

    pub fn resume(&self, order: u64) {
        fs::remove_file(self.path(&format!("stall-{order}"))).unwrap();
    }

    pub async fn wait_for_log(&self, text: &str) {
        wait_until(text, async || self.read("log").contains(text)).await;
    }

    /// Returns the ledger's entries for one of the events that `shop.rs` records.
    pub fn entries(&self, event: &str) -> Vec<Entry> {
        let parse = |line: &str| {
            let fields = line.strip_prefix(event)?.strip_suffix('\n')?;
            let (order, worker) = fields.trim().split_once(' ').unwrap();
            Some(Entry {
                order: order.parse().unwrap(),
                worker: worker.parse().unwrap(),
            })
        };
        let ledger = self.read("ledger");
        ledger.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Returns the order of each shipment, sorted.
    pub fn shipped(&self) -> Vec<u64> {
        let mut orders = Vec::from_iter(self.entries("shipped").iter().map(|entry| entry.order));
        orders.sort_unstable();
        orders
    }

    fn unshipped(&self) -> BTreeSet<u64> {
        &self.orders - &BTreeSet::from_iter(self.shipped())
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

impl<B> Drop for Deployment<B> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("not shipped: {:?}\n{}", self.unshipped(), self.read("log"));
        }
    }
}
