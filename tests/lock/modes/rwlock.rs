//! Reader-writer locks: any number of `shared` holders, or one exclusive holder (guarantee 1).

use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::locks::hold;
use tests::locks::{
    TTL, backends, behind_a_proxy, expect_busy, lock_exclusive, lock_permit, lock_shared,
    without_long_timers,
};
use tests::managers::patient;
use tests::monitor::Monitor;
use tests::process::one_at_a_time;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

#[redis_lock(key = "doc:<id>", ttl = "10s", shared, manager = locks, lease = lock)]
pub(crate) async fn read(locks: &LockManager, id: u64) -> Result<bool, LockError> {
    tokio::time::sleep(Duration::from_millis(50)).await;
    Ok(lock.is_lost())
}

#[tokio::test]
async fn lock_admits_many_readers_or_one_writer() {
    for backend in backends().await {
        let (one, other) = tokio::join!(read(&backend.locks, 1), read(&backend.other_process, 1));
        assert!(
            !one.unwrap() && !other.unwrap(),
            "a concurrent reader lost its lease"
        );
        let reader = lock_shared(&backend.locks, "doc:1").await.unwrap();
        let another = lock_shared(&backend.locks, "doc:1").await.unwrap();
        expect_busy(lock_exclusive(&backend.other_process, "doc:1").await);
        expect_busy(lock_exclusive(&backend.locks, "doc:1").await);
        assert_eq!(reader.release().await, ReleaseOutcome::Released);
        expect_busy(lock_exclusive(&backend.other_process, "doc:1").await);
        assert_eq!(another.release().await, ReleaseOutcome::Released);
        let writer = lock_exclusive(&backend.other_process, "doc:1")
            .await
            .expect("all readers have released the lock");
        expect_busy(lock_shared(&backend.locks, "doc:1").await);
        assert_eq!(writer.release().await, ReleaseOutcome::Released);
        lock_shared(&backend.locks, "doc:1")
            .await
            .unwrap()
            .release()
            .await;
    }
}

/// Read locks interoperate with clients that lock with a plain `SET NX`.
#[tokio::test]
async fn readers_and_set_nx_clients_exclude_each_other() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let reader = lock_shared(&backend.locks, "doc").await.unwrap();
    let set: Option<String> = server
        .call(&["SET", "lock:doc", "other", "NX", "PX", "1000"])
        .await;
    assert_eq!(set, None);
    let kind: String = server.call(&["TYPE", "lock:doc"]).await;
    assert_eq!(kind, "zset");
    reader.release().await;
    assert_eq!(server.keys("*").await, Vec::<String>::new());
    server.set_px("lock:doc", "other", 60_000).await;
    expect_busy(lock_shared(&backend.locks, "doc").await);
    expect_busy(lock_permit(&backend.locks, "doc", 9).await);
    assert_eq!(server.get("lock:doc").await.as_deref(), Some("other"));
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn release_by_a_writer_that_lost_its_lock_does_not_remove_readers() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let writer = lock_exclusive(&backend.locks, "doc").await.unwrap();
    server.del("lock:doc").await;
    let reader = lock_shared(&backend.other_process, "doc").await.unwrap();
    assert_eq!(writer.release().await, ReleaseOutcome::NotHeld);
    assert_eq!(
        reader.release().await,
        ReleaseOutcome::Released,
        "the writer removed the reader"
    );
}

/// Within one process, readers that arrive after a waiting writer queue behind it (guarantee 10).
#[tokio::test]
async fn local_readers_do_not_starve_a_waiting_writer() {
    for backend in backends().await {
        let first = lock_shared(&backend.locks, "doc").await.unwrap();
        let order = Arc::new(std::sync::Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        for role in ["writer", "reader", "reader"] {
            let locks = backend.locks.clone();
            let order = Arc::clone(&order);
            tasks.push(tokio::spawn(async move {
                let request = locks.lock("doc", TTL).wait(PATIENCE);
                let request = if role == "reader" {
                    request.shared()
                } else {
                    request
                };
                let guard = hold(request).await;
                order.lock().unwrap().push(role);
                guard.release().await;
            }));
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(
            order.lock().unwrap().is_empty(),
            "a reader overtook the waiting writer"
        );
        first.release().await;
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(order.lock().unwrap()[0], "writer");
    }
}

#[tokio::test]
async fn read_lock_is_renewed_and_its_holder_detects_a_deleted_key() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let renewed = async |ttl| hold(backend.locks.lock("doc", ttl).shared().renew()).await;
    let reader = renewed(Duration::from_secs(3)).await;
    tokio::time::sleep(Duration::from_millis(3_500)).await;
    assert!(!reader.is_lost());
    expect_busy(lock_exclusive(&backend.other_process, "doc").await);
    assert_eq!(reader.release().await, ReleaseOutcome::Released);

    let reader = renewed(TTL * 10).await;
    let monitor = Monitor::attach(server);
    let mut lost = Box::pin(reader.lost());
    tokio::select! {
        () = &mut lost => panic!("lost() completed while the read lock was held"),
        _ = monitor.wait_for(|command| command.is_script_on("lock:doc")) => {}
    }
    assert!(
        tokio::time::timeout(Duration::from_millis(50), &mut lost)
            .await
            .is_err()
    );
    server.del("lock:doc").await;
    // The next renewal is 100 s away, so the deletion must be detected through a notification.
    without_long_timers(lost).await;
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn concurrent_readers_never_get_busy_if_there_is_no_writer() {
    let (_server, proxy, locks, _) = behind_a_proxy().await;
    proxy.requests(tests::proxy::Flow::Delay(Duration::from_millis(20)));
    let readers: Vec<_> = (0..100)
        .map(|_| {
            let locks = locks.clone();
            tokio::spawn(async move { lock_shared(&locks, "doc").await })
        })
        .collect();
    let mut held = Vec::new();
    for reader in readers {
        held.push(reader.await.unwrap().expect("no writer holds the lock"));
    }
}

/// Covers guarantee 2 (ownership).
#[tokio::test]
async fn readers_and_permits_do_not_modify_a_sorted_set_that_is_not_a_lock() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    let _: i64 = server
        .call(&["ZADD", "lock:board", "10", "alice", "20", "bob"])
        .await;
    expect_busy(lock_shared(&backend.locks, "board").await);
    expect_busy(lock_permit(&backend.locks, "board", 9).await);
    let count: i64 = server.call(&["ZCARD", "lock:board"]).await;
    assert_eq!((count, server.pttl("lock:board").await), (2, -1));
}

/// A script that fails midway, because the ACL user lacks a command, leaves no key (guarantee 3).
#[tokio::test]
async fn script_denied_midway_by_acl_leaves_no_key() {
    let server = RedisServer::start().await;
    for missing in ["-time", "-pexpireat"] {
        let user = [
            "ACL", "SETUSER", missing, "on", ">pw", "~*", "+@all", missing,
        ];
        let _: String = server.call(&user).await;
        let locks = patient()
            .connect(&server.url_with(missing, "pw"))
            .await
            .unwrap();
        let attempt = match missing {
            "-time" => locks.lock("x", TTL).fenced().acquire(OnDrop::Release).await,
            _ => lock_shared(&locks, "x").await,
        };
        assert!(attempt.unwrap_err().is_unavailable());
        eventually("all lock keys are deleted", PATIENCE, async || {
            server.keys("lock:*").await.is_empty()
        })
        .await;
    }
}

/// A writer in another process holds the lock. A reader without the `wait` option gets `Busy`
/// immediately, even while another reader in its own process is waiting (guarantee 5).
#[tokio::test]
async fn non_waiting_reader_gets_busy_immediately_while_another_reader_waits() {
    let (server, _proxy, locks, _) = behind_a_proxy().await;
    server.set_px("lock:doc", "a writer", 60_000).await;
    let waiter = tokio::spawn({
        let locks = locks.clone();
        async move {
            locks
                .lock("doc", TTL)
                .shared()
                .wait(PATIENCE)
                .acquire(OnDrop::Release)
                .await
        }
    });
    without_long_timers(async {
        for _ in 0..20 {
            expect_busy(lock_shared(&locks, "doc").await);
        }
    })
    .await;
    server.del("lock:doc").await;
    drop(waiter.await.unwrap().unwrap());
}

/// Guarantee 4: no writer holds the lock or waits for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn readers_are_not_rejected_beside_a_writer_that_only_tries() {
    let _busy = one_at_a_time().await;
    let server = RedisServer::start().await;
    let on_redis = patient().connect(&server.url()).await.unwrap();
    for manager in [on_redis, patient().build_in_memory()] {
        let holder = hold(manager.lock("prices", TTL * 10).shared()).await;
        let locks = manager.clone();
        let writer = tokio::spawn(async move {
            loop {
                expect_busy(lock_exclusive(&locks, "prices").await);
            }
        });
        let readers = [(); 3].map(|()| {
            let locks = manager.clone();
            tokio::spawn(async move {
                for _ in 0..2_000 {
                    lock_shared(&locks, "prices").await.unwrap().release().await;
                }
            })
        });
        for reader in readers {
            reader.await.unwrap();
        }
        writer.abort();
        assert!(writer.await.unwrap_err().is_cancelled());
        holder.release().await;
    }
}
