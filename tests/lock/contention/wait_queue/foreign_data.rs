//! The application has its own data under the name of a wait queue. That data keeps its contents and
//! its expiry, and callers wait without the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use lock_runtime::LockRequest;
use tests::proxy::Command;

use super::*;

const JOBS: &str = "queue:{emails}";
/// The start of the year 2100, in milliseconds.
const FUTURE: &str = "4102444800000";

type Mode = fn(&LockManager) -> LockRequest;

const WRITER: Mode = |locks| locks.lock("emails", TTL);
const FENCED: Mode = |locks| WRITER(locks).fenced();
const READER: Mode = |locks| WRITER(locks).shared();
const PERMIT: Mode = |locks| WRITER(locks).permits(2);
const SEVERAL: Mode = |locks| locks.lock_all(["a", "emails", "z"], TTL);

async fn connect(url: &str) -> LockManager {
    patient().prefix("").connect(url).await.unwrap()
}

async fn jobs(server: &RedisServer) -> Vec<String> {
    server.call(&["LRANGE", JOBS, "0", "-1"]).await
}

/// Lets one call time out, cancels another while its request is in flight, and grants a third.
async fn wait_in_every_way(server: &RedisServer, blocker: Mode, mode: Mode) {
    let proxy = Proxy::start(server.port());
    let (holder, locks) = (connect(&server.url()).await, connect(&proxy.url()).await);
    let held = hold(blocker(&holder)).await;
    let impatient = mode(&locks).wait(Duration::from_millis(600));
    let error = impatient.acquire(OnDrop::Release).await.unwrap_err();
    assert!(error.is_busy(), "{error}");
    let found = locks.inspect("emails").await.unwrap().unwrap();
    assert!(
        locks
            .remove("emails", found.holders[0].token())
            .await
            .unwrap()
    );
    assert_eq!(held.release().await, ReleaseOutcome::NotHeld);

    let held = hold(blocker(&holder)).await;
    #[expect(
        clippy::async_yields_async,
        reason = "the caller awaits the task later"
    )]
    let spawn_until_in_flight = async |locks: &LockManager| {
        let is_queue_script = |command: &Command| command.is_script_on(JOBS);
        proxy.take_commands();
        proxy.next_where(is_queue_script, Fault::HoldReply);
        let waiter = tokio::spawn(hold(mode(locks).wait(PATIENCE)));
        proxy.wait_for_where(is_queue_script).await;
        waiter
    };
    let leaving = connect(&proxy.url()).await;
    let cancelled = spawn_until_in_flight(&leaving).await;
    cancelled.abort();
    cancelled.await.unwrap_err();
    proxy.pass();
    leaving.shutdown(PATIENCE).await.unwrap();

    let waiter = spawn_until_in_flight(&connect(&proxy.url()).await).await;
    proxy.pass();
    release(held).await;
    release(waiter.await.unwrap()).await;
}

#[tokio::test]
async fn data_under_the_name_of_a_queue_is_unchanged() {
    let check = async |create: &[&str], expires: bool| {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        server.call::<()>(create).await;
        if expires {
            server.call::<()>(&["PEXPIREAT", JOBS, FUTURE]).await;
        }
        let dump = async || server.call::<Option<Vec<u8>>>(&["DUMP", JOBS]).await;
        let before = dump().await;
        // An overdue call does not queue behind a long exclusive holder, so a reader blocks it.
        for (blocker, mode) in [
            (WRITER, WRITER),
            (READER, FENCED),
            (WRITER, READER),
            (WRITER, PERMIT),
            (READER, SEVERAL),
        ] {
            wait_in_every_way(&server, blocker, mode).await;
            assert_eq!(dump().await, before, "{create:?}");
            let left = server.pttl(JOBS).await;
            assert!(if expires { left > 1 << 32 } else { left == -1 }, "{left}");
        }
    };
    tokio::join!(
        check(&["RPUSH", JOBS, "welcome ann", "welcome bob"], false),
        check(&["RPUSH", JOBS, "queue:emails 7 ann"], true),
        check(&["SET", JOBS, "paused"], false),
        check(&["ZADD", JOBS, "1", "ann"], true),
    );
}

/// The list did not exist when the waiter joined.
#[tokio::test]
async fn items_that_are_added_to_a_queue_are_not_removed() {
    for push in ["LPUSH", "RPUSH"] {
        let server = RedisServer::start().await;
        let (holder, locks) = (connect(&server.url()).await, connect(&server.url()).await);
        let held = hold(WRITER(&holder)).await;
        let monitor = Monitor::attach(&server);
        let waiter = tokio::spawn(hold(WRITER(&locks).wait(PATIENCE)));
        monitor.wait_for(|command| command.is("RPUSH")).await;
        let add = "redis.call(ARGV[1], KEYS[1], 'job') redis.call('DEL', KEYS[2]) redis.call('PERSIST', KEYS[1])";
        server
            .call::<()>(&["EVAL", add, "2", JOBS, "emails", push])
            .await;
        release(waiter.await.unwrap()).await;
        held.release().await;
        assert_eq!(jobs(&server).await, ["job"], "{push}");
    }
}

/// Guarantee 10: a process whose callers keep the lock busy yields, as it does without the queue.
#[tokio::test]
async fn busy_process_yields_to_a_waiter_that_cannot_queue() {
    let server = RedisServer::start().await;
    server.call::<()>(&["RPUSH", JOBS, "job"]).await;
    let (busy, other) = (connect(&server.url()).await, connect(&server.url()).await);
    let (stop, calls) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
    );
    let callers = [(); 4].map(|()| {
        let (busy, stop, calls) = (busy.clone(), Arc::clone(&stop), Arc::clone(&calls));
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let guard = hold(WRITER(&busy).wait(PATIENCE)).await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                release(guard).await;
                calls.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    for _ in 0..5 {
        let before = calls.load(Ordering::Relaxed);
        eventually("the process is busy", PATIENCE, async || {
            calls.load(Ordering::Relaxed) > before + 20
        })
        .await;
        release(hold(WRITER(&other).wait(PATIENCE)).await).await;
    }
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.unwrap();
    }
    assert_eq!(jobs(&server).await, ["job"]);
}

/// Only the lock whose queue has a taken name loses its order.
#[tokio::test]
async fn other_locks_keep_their_queues() {
    let server = RedisServer::start().await;
    server.call::<()>(&["RPUSH", JOBS, "job"]).await;
    server.set_px("emails", "someone else", 600_000).await;
    server.set_px("order:1", "someone else", 600_000).await;
    let locks = connect(&server.url()).await;
    let impatient = WRITER(&locks).wait(Duration::from_millis(100));
    impatient.acquire(OnDrop::Release).await.unwrap_err();
    let monitor = Monitor::attach(&server);
    let _waiter = tokio::spawn(
        locks
            .lock("order:1", TTL)
            .wait(Duration::from_secs(5))
            .acquire(OnDrop::Release),
    );
    monitor.wait_for(|command| command.is("RPUSH")).await;
    assert_eq!(jobs(&server).await, ["job"]);
}

/// Reading a long list to its end would block the server's other clients.
#[tokio::test]
async fn long_list_is_not_read_whole() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    server.call::<()>(&["RPUSH", JOBS, "job"]).await;
    let monitor = Monitor::attach(&server);
    for (blocker, mode) in [(WRITER, WRITER), (READER, SEVERAL)] {
        wait_in_every_way(&server, blocker, mode).await;
    }
    let mut reads = monitor.settled().await;
    reads.retain(|command| command.is("LRANGE") && command.args[1] == JOBS);
    assert_ne!(reads.len(), 0);
    assert!(reads.iter().all(|read| read.args[2..] != ["0", "-1"]));
}
