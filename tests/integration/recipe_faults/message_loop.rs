//! The example of `Lease::lost` that handles messages until the lease is lost.

use std::cell::Cell;
use std::error::Error;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use lock_runtime::{LockGuard, LockManager, OnDrop};
use tests::managers::patient_behind_a_proxy;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, clock};
use tokio::sync::mpsc::{self, Receiver};

use super::assert_documented;

include!("../recipes/message_loop.rs");

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

const TTL: Duration = Duration::from_mins(10);
const BACKLOG: usize = 200;
/// Noticing a loss takes up to four round trips, and a message takes at least one. The rest is a
/// margin.
const A_FEW: usize = 20;

/// A process whose Redis is 4 ms away.
struct Service {
    server: RedisServer,
    proxy: Proxy,
    locks: LockManager,
    handled: Cell<usize>,
}

tokio::task_local! {
    static SERVICE: Rc<Service>;
}

/// Does what the message says. Work is measured in round trips, so that a busy machine slows it
/// down as much as the check of the lease.
async fn handle(message: String) {
    let service = SERVICE.get();
    let Service { server, locks, .. } = &*service;
    match &*message {
        "work" => drop(locks.inspect("order").await.unwrap()),
        "work without suspending" => {
            let client = redis::Client::open(service.proxy.url()).unwrap();
            let ping = redis::cmd("PING").exec(&mut client.get_connection().unwrap());
            ping.unwrap();
        }
        "wait for a lock" => {
            server.set_px("lock:order", "another client", 200).await;
            drop(
                locks
                    .lock("order", TTL)
                    .wait(PATIENCE)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap(),
            );
        }
        "delete the key" => assert!(server.del("lock:session").await),
        "delete the key and hang" => {
            server.del("lock:session").await;
            pending::<()>().await;
        }
        other => panic!("unknown message: {other}"),
    }
    service.handled.set(service.handled.get() + 1);
}

/// Runs a loop on a backlog. Returns its outcome, and the number of messages that it has finished.
async fn run(
    serve: impl AsyncFnOnce(&LockGuard, &mut Receiver<String>) -> Outcome,
    backlog: &[&str],
) -> (Outcome, usize) {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.requests(Flow::Delay(Duration::from_millis(2)));
    proxy.replies(Flow::Delay(Duration::from_millis(2)));
    let guard = locks
        .lock("session", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    let (sender, mut inbox) = mpsc::channel(backlog.len());
    for message in backlog {
        sender.try_send((*message).to_owned()).unwrap();
    }
    drop(sender);
    let service = Rc::new(Service {
        server,
        proxy,
        locks,
        handled: Cell::new(0),
    });
    let running = SERVICE.scope(Rc::clone(&service), serve(&guard, &mut inbox));
    let outcome = clock::timeout(PATIENCE * 6, running).await;
    (outcome.expect("the loop hangs"), service.handled.get())
}

/// Returns a backlog in which the key is deleted after `before` messages.
fn deletion_after(before: usize, work: &str) -> Vec<&str> {
    let mut backlog = vec![work; BACKLOG];
    backlog[before] = "delete the key";
    backlog
}

#[test]
fn example_is_documented() {
    let source = include_str!("../../../lock-runtime/src/lock/lease.rs");
    let example = include_str!("../recipes/message_loop.rs");
    assert_documented(&source.replace("    ///", ""), example);
}

async fn assert_stops_within_a_few_messages() {
    for work in ["work", "work without suspending"] {
        for before in [0, 10] {
            let (outcome, handled) = run(serve, &deletion_after(before, work)).await;
            assert!(outcome.is_err(), "{work}");
            let expected = before..=before + A_FEW;
            assert!(expected.contains(&handled), "{work}: {handled}");
        }
    }
}

#[tokio::test]
async fn loop_stops_within_a_few_messages_of_a_deletion() {
    assert_stops_within_a_few_messages().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loop_stops_within_a_few_messages_on_several_threads() {
    assert_stops_within_a_few_messages().await;
}

/// The message itself deletes the key, so the loop cannot stop before that message has started.
#[tokio::test]
async fn loop_stops_while_a_message_hangs() {
    let (outcome, handled) = run(serve, &["work", "delete the key and hang"]).await;
    assert_eq!((outcome.is_err(), handled), (true, 1));
}

/// With a pinned `lost()` beside `inbox.recv()`, the first message would never get its lock.
#[tokio::test]
async fn loop_handles_every_message_even_if_one_waits_for_a_lock() {
    let (outcome, handled) = run(serve, &["wait for a lock", "work", "work"]).await;
    assert_eq!((outcome.is_ok(), handled), (true, 3));
}

/// The negative control.
#[tokio::test]
async fn loop_that_recreates_the_future_misses_the_deletion() {
    let serve = async |guard: &LockGuard, inbox: &mut Receiver<String>| -> Outcome {
        loop {
            tokio::select! {
                biased;
                () = guard.lost() => return Err("the lock was lost".into()),
                message = inbox.recv() => match message {
                    Some(message) => handle(message).await,
                    None => return Ok(()),
                },
            }
        }
    };
    let (_, handled) = run(serve, &deletion_after(0, "work")).await;
    assert!(handled > A_FEW, "{handled}");
}
