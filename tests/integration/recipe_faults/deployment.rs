//! A deployment stops the leader during a write, while another process waits to take over.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use lock_runtime::LockManager;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// A counter in a database, which executes a write even if its client has left.
#[derive(Default)]
struct Database {
    value: AtomicU32,
    reads: AtomicU32,
    writes: AtomicU32,
}

struct Node {
    database: Arc<Database>,
    /// Each write waits for a permit.
    gate: Arc<Semaphore>,
}

impl Node {
    async fn do_one_step(&self) -> anyhow::Result<()> {
        let (database, gate) = (Arc::clone(&self.database), Arc::clone(&self.gate));
        let value = database.value.load(SeqCst);
        database.reads.fetch_add(1, SeqCst);
        let write = tokio::spawn(async move {
            gate.acquire().await.unwrap().forget();
            database.value.store(value + 1, SeqCst);
            database.writes.fetch_add(1, SeqCst);
        });
        Ok(write.await?)
    }
}

/// Stops both nodes in turn, each during its first step. Returns the number of lost updates.
async fn lost_updates(run_node: impl AsyncFn(Arc<Node>, CancellationToken)) -> u32 {
    let (server, database) = (RedisServer::start().await, Arc::<Database>::default());
    let [old, new] = [(); 2].map(|()| {
        Arc::new(Node {
            database: Arc::clone(&database),
            gate: Arc::new(Semaphore::new(0)),
        })
    });
    let [stop_old, stop_new] = [(); 2].map(|()| CancellationToken::new());
    // Shorter than the time for which a key that is not released would stay.
    let within = Duration::from_secs(6);
    let has_read = async |count| {
        let is_reached = async || database.reads.load(SeqCst) == count;
        eventually("a leader begins a step", within, is_reached).await;
    };
    let process = async |node: Arc<Node>, stop: CancellationToken| {
        let locks = patient().connect(&server.url()).await.unwrap();
        locks.scope(run_node(node, stop)).await;
        locks.shutdown(PATIENCE).await.unwrap();
    };
    let successor = async {
        has_read(1).await;
        process(new.clone(), stop_new.clone()).await;
    };
    let deploy = async {
        let is_queued = async || server.exists("queue:{lock:leader}").await;
        eventually("the successor waits", PATIENCE, is_queued).await;
        stop_old.cancel();
        // A leader that releases its lock now does so long before this.
        clock::timeout(within / 6, has_read(2)).await;
        old.gate.add_permits(1);
        has_read(2).await;
        stop_new.cancel();
        new.gate.add_permits(1);
    };
    tokio::join!(process(old.clone(), stop_old.clone()), successor, deploy);
    let is_written = async || database.writes.load(SeqCst) == 2;
    eventually("both writes land", PATIENCE, is_written).await;
    assert!(!server.exists("lock:leader").await);
    2 - database.value.load(SeqCst)
}

mod recipe {
    use super::Node;

    include!("../recipes/leader.rs");

    /// Guarantee 1.
    #[tokio::test]
    async fn leader_finishes_its_write_and_hands_over_immediately() {
        assert_eq!(super::lost_updates(run_node).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_stops_immediately() {
        let locks = super::LockManager::in_memory();
        let hour = Duration::from_hours(1);
        locks.faults().unwrap().give_to("leader", "another", hour);
        let node = Node {
            database: Arc::default(),
            gate: super::Semaphore::new(0).into(),
        };
        let stop = CancellationToken::new();
        let signal = async {
            sleep(hour / 4).await;
            stop.cancel();
        };
        let stopped = timeout(
            hour / 4 + Duration::from_millis(1),
            locks.scope(run_node(Arc::new(node), stop.clone())),
        );
        let (stopped, ()) = tokio::join!(stopped, signal);
        stopped.unwrap();
    }
}

mod control {
    use super::Node;

    include!("controls/aborted_leader.rs");

    #[tokio::test]
    async fn leader_that_is_dropped_with_on_cancel_release_loses_an_update() {
        assert_eq!(super::lost_updates(run_node).await, 1);
    }
}
